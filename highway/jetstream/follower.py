"""Follow what all nodes append to one stream.

The servers republish each stored message to all nodes. A node that misses a message reads it from the stream. If
retention has already deleted the message, the node may have missed state changes, and must restart from the checkpoint.
"""

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from highway.errors import StorageError
from highway.storage import UNCLEAN_STOP, Gap
from highway.storage.gaps import add_gap

from .errors import ConflictError, UnavailableError
from .format import (
    MAX_RECORDS,
    Position,
    Stored,
    encode_mark,
)
from .link import READ_MESSAGES
from .node import Node
from .servers import holders_of, replicas_of
from .start_offsets import position_before

REPUBLISHED_S = 0.02  # how long to wait for a stored message to be republished, before reading it from the stream

_logger = logging.getLogger(__name__)


def _highest_end(known: Position, sequence: int) -> Position:
    """Return an upper bound for the log's end position after stream message `sequence`.

    The bound assumes that each stream message after `known` holds `MAX_RECORDS` records.
    """
    return Position(sequence, known.offset + (sequence - known.sequence) * MAX_RECORDS)


class FollowedStream(ABC):
    """Passes a stream's messages to the subclass's `_take`, in order.

    The caller must pass republished messages to `follow`, and call `refresh` periodically to find missed ones.
    """

    def __init__(self, node: Node, stream: str, position: Position) -> None:
        """`position` is where to start following: the end of the last message that is already applied."""
        self.stream = stream  # the stream's name without the prefix `HW_`
        self.position = position
        self.gaps: list[Gap] = []
        self.holders: dict[str, float] = {}  # the running servers that have a replica; see `holders_of`
        self.absent: set[str] = set()  # the servers that should have a replica, but don't respond
        self._node = node
        # `_read_missed` reads the stream up to this sequence number. `position` may be higher, because messages that
        # arrive in order don't change this value.
        self._end = position.sequence
        self._deleted = 0  # the stream messages up to this sequence number are known to be deleted
        self._refreshed_at = 0.0  # this node has every message that was stored before this monotonic time
        # True until the first refresh after this node has opened or recreated the stream. Until then, the node may skip
        # deleted messages without rejoining the cluster.
        self._is_new = True
        self._reading = asyncio.Lock()

    def follow(self, message: Stored) -> None:
        """Apply a republished message. If earlier messages were missed, start reading them from the stream."""
        if message.sequence == self.position.sequence + 1:
            self._take([message])
        elif message.sequence > self._end:
            self._end = message.sequence
            if not self._reading.locked():
                self._node.start(self._read_missed())

    async def _read_missed(self) -> None:
        with suppress(StorageError):  # `refresh` tries again
            while self.position.sequence < self._end:
                await self.read_to(self._end)

    async def refresh(self) -> None:
        """Fetch the stream's current state, and read any messages that this node has missed."""
        asked_at, known = time.monotonic(), self.position
        found = await self._node.link.describe(f"HW_{self.stream}")
        state, self.holders = found["state"], holders_of(found, asked_at)
        self.absent = replicas_of(found) - self.holders.keys()
        if state["last_seq"] < known.sequence:
            await self._replace_lost_end(state["last_seq"], known)
        await self.read_to(state["last_seq"])
        self._deleted, self._refreshed_at, self._is_new = state["first_seq"] - 1, asked_at, False
        await self._describe(state)

    async def _describe(self, state: dict[str, Any]) -> None:  # noqa: B027  only logs need it
        """Hook for subclasses, called with the stream's `state` from STREAM.INFO after each refresh."""

    async def read_to(self, sequence: int) -> None:
        """Read and apply all messages up to `sequence`."""
        self._end = max(self._end, sequence)
        if self.position.sequence >= sequence:
            return
        async with self._reading:
            while self.position.sequence < sequence:
                before = self.position
                missing = min(self._end - before.sequence, READ_MESSAGES)
                messages = await self._node.link.read(f"HW_{self.stream}", missing, seq=before.sequence + 1)
                if messages and messages[0].sequence <= self.position.sequence + 1:
                    self._take(messages)
                    if self.position == before:  # a fenced node doesn't pass its marker
                        self._node.check()
                    continue
                await asyncio.sleep(REPUBLISHED_S)
                if self.position == before:
                    await self._pass_deleted(messages[0].sequence if messages else 0)

    async def _pass_deleted(self, found: int) -> None:
        """Handle stream messages that were deleted before this node could read them.

        A node that is just opening the stream skips them. A node that was already using the stream must rejoin the
        cluster, because it may have missed state changes.

        `found` is the sequence number of the next existing stream message, or 0.
        """
        node, name, before = self._node, f"HW_{self.stream}", self.position
        state = (await node.link.describe(name))["state"]
        first, last = max(found, state["first_seq"]), state["last_seq"]
        if first <= self.position.sequence + 1:
            raise UnavailableError(f"stream {name}: the NATS servers can't read message {before.sequence + 1} now")
        if node.has_started and not self._is_new:
            node.expelled(f"the NATS servers have deleted messages of stream {name} before this node saw them")
            node.check()
        await self._recover(range(before.sequence + 1, first))
        start = await position_before(node.link, name, first, (), self.gaps)
        if start is None:
            # The log's end offset was lost with the deleted messages. Continue above the highest offset that they could
            # have used. Store that offset in a marker, so that all nodes agree.
            end = _highest_end(before, last)
            await self._mark(end)
            start = await position_before(node.link, name, first, [end], self.gaps) or end
        # If `start` equals the upper bound, some node has skipped offsets by storing a marker.
        if start == _highest_end(before, start.sequence):
            # The number of lost records is unknown, so assume one per deleted stream message. For example, 3 deleted
            # stream messages count as 3 lost records. The other skipped offsets become a gap.
            counted_end = before.offset + start.sequence - before.sequence
            self.gaps = add_gap(self.gaps, Gap(counted_end, start.offset, UNCLEAN_STOP, node.time.now_ms()))
        self.position = max(self.position, start)

    async def _mark(self, end: Position) -> None:
        """Store the log's end offset in a marker, unless the engine is read-only.

        Raises UnavailableError if another node has appended meanwhile.
        """
        if not self._node.replicas:
            return
        try:
            await self._node.link.store(f"hw.append.{self.stream}.mark", encode_mark(end), after=end.sequence)
        except ConflictError as error:
            raise UnavailableError(f"stream HW_{self.stream} has changed meanwhile") from error

    async def _replace_lost_end(self, last: int, known: Position) -> None:
        """Repair a stream that has lost its newest messages, so that the log never reuses an offset.

        For example, this node has read up to sequence number 100, but the stream now ends at 97 (`last`). Three markers
        then take the place of the lost messages.

        `last` may be merely a stale report. In that case, the servers reject the first marker, and nothing changes.
        """
        for sequence in range(last, known.sequence):
            await self._mark(Position(sequence, known.offset))
        why = f"stream HW_{self.stream} has lost its last {known.sequence - last} messages"
        _logger.error("%s: it was restored from a backup, or NATS servers that don't sync have lost power", why)
        if self._node.has_started:
            self._node.expelled(why)

    @abstractmethod
    def _take(self, messages: Sequence[Stored]) -> None:
        """Apply consecutive stream messages. The first few may already have been applied, and must then be ignored."""

    @abstractmethod
    async def _recover(self, sequences: range) -> None:
        """Hook for subclasses: recover the retained messages and commands that retention has deleted from this stream.

        `sequences` identifies the deleted stream messages. `HW_retained` has a copy of their changes to both.
        """
