"""The checkpoint of the shared state, in the stream `HW_keys`.

A checkpoint consists of messages with changed values, followed by a JSON message with the stream positions that it
covers. A starting node loads the checkpoint, and replays the streams from those positions.

    value: rank (number and writer, u64 each), key length u32, value length i32 (-1: deleted), key, value

Any node may write a checkpoint. Writes are conditional, so only one of several concurrent writers succeeds. A node that
lags behind the last checkpoint writes nothing, because its values may be stale.

Once most stored values are outdated, a node writes the full state, and purges everything before it.
"""

import json
import struct
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import Any

from .errors import ConflictError, MissingStreamError
from .link import Link
from .state import State, Value
from .versions import MARK

_STREAM = "HW_keys"
_VALUE = struct.Struct(">QQIi")
_MESSAGE_BYTES = 256 * 1024  # target size of a checkpoint message; a larger value gets its own message
# A node writes a new full checkpoint when the size of `HW_keys` exceeds 2 * (size of the state) + _SMALL_BYTES.
_SMALL_BYTES = 4 << 20


def _encode(values: Iterable[tuple[bytes, Value]], max_bytes: int) -> Iterator[tuple[dict[bytes, Value], bytes]]:
    """Split values into checkpoint messages, and yield (values, encoded message) for each."""
    chunk: dict[bytes, Value] = {}
    parts: list[bytes] = []
    size = 0
    for key, (rank, value) in values:
        length = _VALUE.size + len(key) + len(value or b"")
        if chunk and size + length > min(_MESSAGE_BYTES, max_bytes):
            yield chunk, b"".join(parts)
            chunk, parts, size = {}, [], 0
        head = _VALUE.pack(*rank, len(key), -1 if value is None else len(value))
        parts += (head, key, value or b"")
        chunk[key] = rank, value
        size += length
    if chunk:
        yield chunk, b"".join(parts)


def _decode(data: bytes) -> Iterator[tuple[bytes, Value]]:
    position = 0
    while position < len(data):
        number, writer, key_length, length = _VALUE.unpack_from(data, position)
        start = position + _VALUE.size
        middle = start + key_length
        position = middle + max(length, 0)
        yield data[start:middle], ((number, writer), None if length < 0 else data[middle:position])


class StateCopy:
    """Reads and writes the checkpoint. Call `open` first, and never run two calls of `update` concurrently."""

    def __init__(self, link: Link, state: State, replicas: int) -> None:
        # How far each stream was read at the last complete checkpoint. See `Streams.positions`.
        self.positions: dict[str, Any] = {}
        self._link = link
        self._state = state
        self.replicas = replicas
        self._sequence = 0  # the last sequence number of `HW_keys` that this node has read or written
        self._is_complete = True  # False if `HW_keys` ended in the middle of a checkpoint when last seen
        self._state_bytes = 0  # the estimated size of the whole state, as of `open` or this node's last full checkpoint

    async def open(self, *, create: bool = True) -> str:
        """Load the checkpoint into the state, and return the creation time of `HW_keys`.

        Raises MissingStreamError if the stream is missing and `create` is False.
        """
        config: dict[str, Any] = {"name": _STREAM, **MARK, "storage": "file", "compression": "none"}
        config |= {"num_replicas": self.replicas, "allow_direct": True}
        found = await (self._link.create_stream(config) if create else self._link.request(f"STREAM.INFO.{_STREAM}"))
        if create:
            self.replicas = found["config"]["num_replicas"]
        await self._read(self._state.put_copied)
        self._state_bytes = self._state.size()
        return str(found["created"])

    async def _read(self, take: Callable[[Iterable[tuple[bytes, Value]]], None]) -> None:
        """Read the new checkpoint messages, and call `take` with their values."""
        while messages := await self._link.read(_STREAM, seq=self._sequence + 1):
            self._sequence = messages[-1].sequence
            for _, _, data in messages:
                self._is_complete = data.startswith(b"{")  # a message with values always starts with a zero byte
                if self._is_complete:
                    self.positions = json.loads(data)
                else:
                    take(_decode(data))

    async def update(self, followed: Callable[[], Mapping[str, Any]], settle: Callable[[], Awaitable[None]]) -> None:
        """Checkpoint the changed values, unless another node is doing so or the last checkpoint is ahead of this node.

        `followed` must return this node's stream positions. `settle` must wait until this node's appends are stored.
        """
        known, state = self._sequence, self._state
        try:
            found = (await self._link.describe(_STREAM))["state"]
        except MissingStreamError:
            await self.open()
            found = {"last_seq": 0, "bytes": 0}
        is_new = found["last_seq"] < known  # the stream was deleted
        if is_new:
            self._sequence = 0
        await self._read(state.note_copied)
        if self._sequence > known and not self._is_complete:
            return  # another node is writing a checkpoint
        # The last checkpoint may include new logs that this node doesn't know yet. Keep their positions.
        positions = {**self.positions, **followed()}
        if any(positions[name][0] < copied[0] for name, copied in self.positions.items() if name in positions):
            return
        try:
            for chunk, data in _encode(list(state.uncopied.items()), self._link.max_message_bytes):
                await self._append(data)
                state.note_copied(chunk.items())
            if positions != self.positions:
                await self._end(positions)
            if is_new or found["bytes"] > 2 * self._state_bytes + _SMALL_BYTES:
                await self._renew(settle)
        except ConflictError:
            return  # another node is writing a checkpoint

    async def _append(self, data: bytes) -> None:
        self._sequence = await self._link.store("hw.keys", data, after=self._sequence)
        self._is_complete = False

    async def _end(self, positions: Mapping[str, Any]) -> None:
        """Complete a checkpoint by storing the stream positions that it covers."""
        await self._append(json.dumps(positions).encode())
        self.positions, self._is_complete = dict(positions), True

    async def _renew(self, settle: Callable[[], Awaitable[None]]) -> None:
        """Write a full checkpoint, and purge the earlier ones."""
        self._state_bytes = self._state.size()
        first = self._sequence + 1
        for _, data in _encode(self._state.values(), self._link.max_message_bytes):
            await settle()  # wait until the changes are stored, so that the checkpoint has only durable values
            await self._append(data)
        await settle()  # pending deletions must be stored too, before the old values are purged
        await self._end(self.positions)
        await self._link.purge(_STREAM, below=first)
