"""The stream `HW_retained`, which protects retained messages and waiting commands until the next checkpoint.

A change to a retained message is stored in the topic's log. Retention could delete the change before a checkpoint
includes it, for example while all nodes are down. A node therefore also stores the change in `HW_retained`, before
acknowledging the PUBLISH. A starting node reads this stream only if retention has deleted a part of the log that the
node needs. The same applies to the copy of a mailbox's command, and to its deletion, which is stored with the receipt.

Each stream message here is an `Entry` with state changes, but no records. Its `after` field is the log position just
after the original changes. Each change is stored with its rank (see `state.py`) in place of the append number.
"""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress

from highway.errors import StorageError

from .errors import MissingStreamError, RefusedError
from .format import Entry, Position, Put, decode_entry, decode_puts, encode_entry, encode_puts
from .node import Node
from .state import Rank

_STREAM = "HW_retained"
_RETRY_S = 0.5


async def create_retained_stream(node: Node) -> None:
    """Create `HW_retained`, which all logs share, if it is missing."""
    config = {"name": _STREAM, "subjects": ["hw.retained.*"], "storage": "file", "allow_direct": True}
    await node.link.create_stream({**config, "num_replicas": node.replicas})


class RetainedChanges:
    """Copies a log's retained-message changes to the stream `HW_retained`, where retention can't delete them.

    After `add`, the caller must await `store` before acknowledging the PUBLISH.
    """

    def __init__(self, node: Node, stream: str) -> None:
        self.last = 0  # the sequence number of this node's last write to `HW_retained`; 0 once that is purged
        self._node = node
        self._subject = f"hw.retained.{stream}"
        self._puts: list[bytes] = []
        self._end = Position(0, 0)

    def add(self, rank: int, puts: Sequence[Put], end: Position) -> None:
        """Queue changes to retained messages or commands for the next call of `store`.

        The changes are already in the log, just before position `end`.
        """
        self._puts.append(encode_puts(rank, puts))
        self._end = end

    async def store(self) -> None:
        """Store the queued changes, retrying until the servers answer. Duplicates are harmless."""
        if not self._puts:
            return
        node = self._node
        data = encode_entry(Entry(node.writer, 0, self._end, 0, 0, 0, 0, b"".join(self._puts), b""))
        self._puts = []
        while True:
            try:
                self.last = await node.link.store(self._subject, data)
            except RefusedError:  # the NATS servers are full; give up, since the log still has the changes
                return
            except StorageError as error:
                node.unavailable(error)
            else:
                return
            await asyncio.sleep(_RETRY_S)
            with suppress(StorageError):
                await create_retained_stream(node)  # the stream may have been deleted

    async def read(self, sequences: range) -> AsyncIterator[tuple[Rank, list[Put]]]:
        """Yield the retained-message changes that the log had at the sequence numbers `sequences`.

        Each item is (rank, changes). The changes come from `HW_retained`, because the log no longer has them.
        """
        link, start = self._node.link, 1
        try:
            await link.describe(_STREAM)
        except MissingStreamError:  # streams without a format number may lack this one
            return
        while messages := await link.read(_STREAM, seq=start, next_by_subj=self._subject):
            start = messages[-1].sequence + 1
            for message in messages:
                entry = decode_entry(message.data, f"{_STREAM}, message {message.sequence}")
                if entry.after.sequence in sequences:
                    for number, puts in decode_puts(entry.puts):
                        yield (number, entry.writer), puts

    async def delete_to(self, last: int) -> None:
        """Delete this log's changes from `HW_retained` up to sequence number `last`, whichever node wrote them."""
        await self._node.link.purge(_STREAM, below=last + 1, subject=self._subject)
        if self.last == last:
            self.last = 0
