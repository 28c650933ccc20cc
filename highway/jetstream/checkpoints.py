"""Checkpoint the state every few seconds, so that a starting node needn't replay whole streams.

Any node may checkpoint the shared state; the first to try wins (`state_copy.py`). Each node checkpoints the keys of its
own clients (`client_copy.py`). Changes that the checkpoints include can then be deleted from the streams. In this
package's names, `copy` means a checkpoint.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from highway.errors import StorageError

from .client_copy import ClientCopy
from .node import Node
from .state_copy import StateCopy
from .streams import STATE, Streams

# How long `HW_state` keeps changes after they are checkpointed, so that a disconnected node can catch up.
_FOLLOWED_S = 3600


class Checkpoints:
    """Writes this node's checkpoints, and deletes the data that they replace. The engine calls `make` periodically."""

    def __init__(self, node: Node, streams: Streams, ask_each: Callable[[str, object], Awaitable[list[Any]]]) -> None:
        """`ask_each` must call a handler at every node, and return the results."""
        self.shared = StateCopy(node.link, node.meta, node.replicas)
        self.clients = ClientCopy(node, streams)
        self._node = node
        self._streams = streams
        self._ask_each = ask_each
        self._copying = asyncio.Lock()
        # One pair per checkpoint: (monotonic time, last sequence number of `HW_state` in that checkpoint).
        self._copied: deque[tuple[float, int]] = deque()

    async def make(self) -> None:
        """Checkpoint the shared state, and delete what the checkpoint makes unnecessary.

        The checkpoint replaces the older part of the stream `HW_retained`, and the tombstones of deleted keys.
        """
        copied = []
        for log in list(self._streams.logs.values()):
            if last := log.retained_changes.last:
                with suppress(StorageError):
                    await log.refresh()  # the checkpoint must include the log's `retained_changes`, so catch up
                    copied.append((log, last, log.position.sequence))
        await self.copy_shared()
        for log, last, sequence in copied:
            if self.shared.positions.get(log.name, (0,))[0] >= sequence:
                await log.retained_changes.delete_to(last)
        await self._forget_deleted()

    async def copy_shared(self) -> None:
        """Checkpoint the shared state, and purge old changes from `HW_state`."""
        async with self._copying:
            await self.shared.update(self._streams.positions, self._node.settle_all)
        sequence = self.shared.positions.get("", (0,))[0]
        self._copied.append((time.monotonic(), sequence))
        if self._copied[0][0] < time.monotonic() - _FOLLOWED_S:
            needed = await self.clients.first_needed()
            await self._node.link.purge(f"HW_{STATE}", below=min(self._copied[0][1] + 1, needed))
            self._copied.popleft()

    async def _forget_deleted(self) -> None:
        """Drop the tombstones of deleted keys, once no older value can still arrive and bring a key back."""
        meta = self._node.meta
        deleted = dict(meta.deleted)
        if len(deleted) <= 1:
            return
        # A node may still be trying to store an older value of a deleted key, for example because a log is full. Keep
        # the tombstones of such keys.
        last_number, _ = max(deleted.values())
        for keys in await self._ask_each("unstored", last_number):
            for key in keys:
                deleted.pop(bytes.fromhex(key), None)
        await self._node.read_streams()
        async with self._copying:  # wait for a checkpoint in progress, which may still need the tombstones
            meta.forget(deleted)

    async def unstored_keys(self, last_number: int) -> list[str]:
        """Return the shared keys for which this node has changes that aren't stored yet.

        Appends with a number above `last_number` are ignored. The keys are in hexadecimal.
        """
        appends = (append for stream in self._streams.values() for append in stream.unstored)
        return list({key.hex() for append in appends if append.number <= last_number for key, _ in append.changes})
