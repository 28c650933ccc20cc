"""Checkpoints: every few seconds a node copies the state, so that a start needn't read the whole streams.

The state that all nodes share is copied by the first node that tries (`state_copy.py`). The keys of clients are copied by the
node that has them (`client_copy.py`). Afterwards, the changes that the copies have can be deleted.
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

_FOLLOWED_S = 3600  # a node that was cut off from the servers for a shorter time misses no change of the state


class Checkpoints:
    """The copies that one node makes."""

    def __init__(self, node: Node, streams: Streams, ask_each: Callable[[str, object], Awaitable[list[Any]]]) -> None:
        """`ask_each` returns the results of a handler at all nodes."""
        self.shared = StateCopy(node.link, node.meta, node.replicas)
        self.clients = ClientCopy(node, streams)
        self._node = node
        self._streams = streams
        self._ask_each = ask_each
        self._copying = asyncio.Lock()
        # (monotonic time, message of the state stream) up to which the keys were copied
        self._copied: deque[tuple[float, int]] = deque()

    async def make(self) -> None:
        """Copy the shared state, and then delete the changes of retained messages that the copy has."""
        copied = []
        for log in list(self._streams.logs.values()):
            if last := log.retained_changes.last:
                with suppress(StorageError):
                    await log.refresh()  # now this node has the originals of all changes up to its last one
                    copied.append((log, last, log.position.sequence))
        await self.copy_shared()
        for log, last, sequence in copied:
            if self.shared.positions.get(log.name, (0,))[0] >= sequence:
                await log.retained_changes.delete_to(last)
        await self._forget_deleted()

    async def copy_shared(self) -> None:
        """Copy the changes of the shared state, and delete old changes from the stream of the state."""
        async with self._copying:
            await self.shared.update(self._streams.positions, self._node.settle_all)
        sequence = self.shared.positions.get("", (0,))[0]
        self._copied.append((time.monotonic(), sequence))
        if self._copied[0][0] < time.monotonic() - _FOLLOWED_S:
            needed = await self.clients.first_needed()
            await self._node.link.request(f"STREAM.PURGE.HW_{STATE}", {"seq": min(self._copied[0][1] + 1, needed)})
            self._copied.popleft()

    async def _forget_deleted(self) -> None:
        """Forget deleted keys when this node has their earlier values from all streams, or those would return."""
        meta = self._node.meta
        deleted = dict(meta.deleted)
        if len(deleted) <= 1:
            return
        # An earlier value may still wait at any node, for example for space in its log.
        last_number, _ = max(deleted.values())
        for keys in await self._ask_each("unstored", last_number):
            for key in keys:
                deleted.pop(bytes.fromhex(key), None)
        await self._node.read_streams()
        async with self._copying:  # a copy that has begun has earlier positions, so it needs the deletions
            meta.forget(deleted)

    async def unstored_keys(self, last_number: int) -> list[str]:
        """Return, in hexadecimal, the shared keys of the appends up to `last_number` that aren't stored yet."""
        appends = (append for stream in self._streams.values() for append in stream.unstored)
        return list({key.hex() for append in appends if append.number <= last_number for key, _ in append.changes})
