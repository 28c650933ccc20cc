"""The bucket `HW_owners`, which holds the cluster membership and the acquisitions of shared subscriptions.

Each node caches all values, and the servers republish each change. A cached value may be stale. That is safe, because
every update is a compare-and-set on the key's revision.

Bucket keys allow only a few characters, so each key is stored under its hash. The stored message consists of the key
length (u32), the key and the value. A deleted key keeps an empty value for an hour, so that all nodes see the deletion.
"""

import asyncio
import struct
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress

from highway.errors import StorageError

from .bucket import Bucket, hashed
from .errors import ConflictError, MissingStreamError, RefusedError
from .follower import REPUBLISHED_S
from .format import Stored
from .node import Node

_REPUBLISHED = "hw.owners"
_LENGTH = struct.Struct(">I")
_DELETED_S = 3600
_RETRY_S = 0.5
_MISSING = 0, b""


class Owners:
    """One node's cache of the bucket; implements `storage.interface.RevisedValues`.

    Call `open` first, and `refresh` periodically to find missed changes.
    """

    def __init__(self, node: Node, state_stored: Callable[[int], Awaitable[None]]) -> None:
        """`state_stored(number)` must wait until the state changes up to that append number are stored."""
        self.unstored: set[int] = set()  # the append numbers of the updates in flight
        self._node = node
        self._state_stored = state_stored
        self._bucket = Bucket(node.link, "HW_owners")
        self._values: dict[bytes, tuple[int, bytes]] = {}  # (revision, value) by key
        self._deleted: deque[tuple[int, bytes, int]] = deque()  # (time in ms, key, revision) of each recent deletion
        self._changed = asyncio.Event()
        self._sequence = 0  # the cache includes all changes up to this sequence number

    async def open(self) -> None:
        """Create the bucket if it is missing, and follow it."""
        await self._create()
        await self._node.link.follow(_REPUBLISHED, self._follow)
        await self.refresh()

    async def _create(self) -> None:
        await self._bucket.create(self._node.replicas, republish=_REPUBLISHED)

    # Reading.

    def get(self, key: bytes) -> bytes | None:
        return self._values.get(key, _MISSING)[1] or None

    def revision(self, key: bytes) -> int:
        return self._values.get(key, _MISSING)[0]

    def items(self, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        return iter([(key, value) for key, (_, value) in self._values.items() if value and key.startswith(prefix)])

    def assume(self, key: bytes, value: bytes) -> None:
        """Set a value in the local cache, without storing it. Do nothing if the key is already cached."""
        self._values.setdefault(key, (0, value))

    def _follow(self, _subject: str, message: Stored) -> None:
        if message.sequence == self._sequence + 1:
            self._sequence += 1
        self._take(message)

    def _take(self, message: Stored) -> None:
        if not message.data:
            return
        value_at = _LENGTH.size + _LENGTH.unpack_from(message.data)[0]
        key, value = message.data[_LENGTH.size : value_at], message.data[value_at:]
        if message.sequence <= self.revision(key):
            return
        self._values[key] = message.sequence, value
        self._changed.set()
        if not value:
            self._deleted.append((self._node.time.now_ms(), key, message.sequence))
        if self._node.on_changes is not None:
            self._node.on_changes([(key, value or None)])

    async def refresh(self) -> None:
        """Read the changes that this node has missed."""
        known = self._sequence
        try:
            last = await self._bucket.last_revision()
        except MissingStreamError:
            if not self._node.has_started:
                return
            await self._create()
            raise
        if last < known and await self._bucket.ends_at(last):
            self._node.expelled("the bucket HW_owners was deleted, or has lost its last changes")
        while self._sequence < last:
            messages = await self._bucket.changes_after(self._sequence)
            for message in messages:
                self._take(message)
            self._sequence = max(self._sequence, messages[-1].sequence if messages else last)
        while self._deleted and self._node.time.age_ms(self._deleted[0][0]) > _DELETED_S * 1000:
            _, key, revision = self._deleted.popleft()
            if self.revision(key) == revision:
                del self._values[key]

    # Changing.

    async def put(self, key: bytes, value: bytes | None, revision: int) -> bool:
        """Compare-and-set a key. On a conflict, cache the current value and return False. Raises StorageError."""
        name, data = hashed(key), _LENGTH.pack(len(key)) + key + (value or b"")
        while self.revision(key) == revision:
            with suppress(ConflictError):
                stored = await self._bucket.put(name, data, revision, ttl_s=0 if value else _DELETED_S)
                self._take(Stored(stored, 0, data))
                return True
            if await self._is_republished(key, revision):
                break
            if (found := await self._bucket.get(name)) is not None:
                self._take(found)
            elif self.revision(key) == revision:
                self._values.pop(key, None)
        return False

    async def _is_republished(self, key: bytes, revision: int) -> bool:
        """After a write conflict, wait briefly for the other node's value of `key`. Return whether it has arrived."""
        with suppress(TimeoutError):
            async with asyncio.timeout(REPUBLISHED_S):
                while self.revision(key) == revision:
                    self._changed.clear()
                    await self._changed.wait()
        return self.revision(key) != revision

    def change(self, key: bytes, value: bytes | None, done: Callable[[bool], None]) -> None:
        node = self._node
        if node.is_closed:
            return
        node.number += 1
        self.unstored.add(node.number)
        node.start(self._change(node.number, key, value, self.revision(key), done))

    async def _change(
        self, number: int, key: bytes, value: bytes | None, revision: int, done: Callable[[bool], None]
    ) -> None:
        await self._state_stored(number)
        is_changed = False
        while True:
            try:
                is_changed = await self.put(key, value, revision)
                break
            except RefusedError:
                # The NATS servers are full. Stop counting this update as pending, so that it doesn't hold up
                # acknowledgements to clients. The loop still retries the update.
                self._end(number)
            except StorageError as error:
                self._node.unavailable(error)
            await asyncio.sleep(_RETRY_S)
        try:
            done(is_changed)
        finally:
            self._end(number)

    def _end(self, number: int) -> None:
        self.unstored.discard(number)
        self._node.stored()
