"""The copy of the broker's state on the servers, so that a start needn't read all streams from their beginning.

Each message of the stream `HW_keys` has the last values of many keys. After them comes a message with the position of
each stream: the copy has all changes up to there. A start reads the copy, and then the streams from these positions on.

    value: rank (number and writer, u64 each), key length u32, value length i32 (-1: deleted), key, value

All nodes could copy a change, and the first one does. The servers refuse a message of a node that doesn't know the last
one. And a node that hasn't followed the streams as far as the last copy waits, because its values may be old.

When most of the copy is old, a node adds the whole state, and deletes what is before that.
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
_MESSAGE_BYTES = 256 * 1024  # of many small values; a large one has a message of its own
_SMALL_BYTES = 4 << 20  # a copy of this size is read so fast that old values in it don't matter


def _encode(values: Iterable[tuple[bytes, Value]], max_bytes: int) -> Iterator[tuple[dict[bytes, Value], bytes]]:
    """Yield some values at a time, and the message that has them."""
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
    """The copy, as far as this node knows it."""

    def __init__(self, link: Link, state: State, replicas: int) -> None:
        self.positions: dict[str, Any] = {}  # of each stream, in the last complete copy; see `JetStream._positions`
        self._link = link
        self._state = state
        self.replicas = replicas
        self._sequence = 0  # of the last known message
        self._is_complete = True  # whether it ended a copy
        self._state_bytes = 0  # about the size of a copy without old values, when this node last made or read one

    async def open(self, *, create: bool = True) -> str:
        """Read the state; return the time at which the stream was created.

        Without `create`, raise MissingStreamError if there is none.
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
        """Read the messages that this node doesn't know, and call `take` with their values."""
        while messages := await self._link.read(_STREAM, seq=self._sequence + 1):
            self._sequence = messages[-1].sequence
            for _, _, data in messages:
                self._is_complete = data.startswith(b"{")  # the first byte of a rank is always 0
                if self._is_complete:
                    self.positions = json.loads(data)
                else:
                    take(_decode(data))

    async def update(self, followed: Callable[[], Mapping[str, Any]], settle: Callable[[], Awaitable[None]]) -> None:
        """Copy what has changed, unless another node does that.

        `followed` returns the positions up to which this node has followed the streams. `settle` waits until everything
        that was appended is stored.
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
            return  # another node is copying
        positions = {**self.positions, **followed()}  # this node may not know a new log yet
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
            return  # another node is copying

    async def _append(self, data: bytes) -> None:
        self._sequence = await self._link.store("hw.keys", data, after=self._sequence)
        self._is_complete = False

    async def _end(self, positions: Mapping[str, Any]) -> None:
        """End a copy that has all changes up to `positions`."""
        await self._append(json.dumps(positions).encode())
        self.positions, self._is_complete = dict(positions), True

    async def _renew(self, settle: Callable[[], Awaitable[None]]) -> None:
        """Copy the whole state, and delete what was copied before."""
        self._state_bytes = self._state.size()
        first = self._sequence + 1
        for _, data in _encode(self._state.values(), self._link.max_message_bytes):
            await settle()  # a value of an append that is lost must not survive
            await self._append(data)
        await settle()  # nor must such an append delete a key
        await self._end(self.positions)
        await self._link.request(f"STREAM.PURGE.{_STREAM}", {"seq": first})
