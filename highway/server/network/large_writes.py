"""Send large messages in pieces, so that all their receivers share one copy of the payload.

A socket's write buffer and TLS both copy everything that they get. This layer therefore passes a piece on only when the
socket has taken the pieces before it. A TCP or TLS connection gets the layer with its first large message.

Owner: the event loop.
"""

import asyncio
from collections import deque
from typing import Any, Protocol

from highway.broker.large_payloads import SharedPayload

from .tls import RECORD_BYTES
from .transport import Transport

_PLAIN_PIECE_BYTES = 64 * 1024  # without TLS, smaller pieces would spend most of the time in system calls
_TURN_PIECES = 16  # a client that reads as fast as the broker writes must let the others have their turns


class Congestible(Protocol):
    """The connection above the layer."""

    congested: bool

    def set_congested(self, *, is_congested: bool) -> None:
        """Note that writes have begun to wait, or wait no longer."""


class PiecewiseTransport:
    """A `Transport` with a queue of shared payloads. Other writes wait behind them, and keep their boundaries."""

    __slots__ = (
        "_below",
        "_connection",
        "_is_below_full",
        "_is_closing",
        "_is_scheduled",
        "_loop",
        "_piece_bytes",
        "_position",
        "_queue",
        "_queued_bytes",
    )

    def __init__(self, loop: asyncio.AbstractEventLoop, below: Transport, connection: Congestible) -> None:
        self._loop = loop
        self._below = below
        self._connection = connection
        self._queue: deque[bytes | SharedPayload] = deque()
        self._piece_bytes = _PLAIN_PIECE_BYTES if below.get_extra_info("ssl_object") is None else RECORD_BYTES
        self._position = 0  # the bytes of the first payload in the queue that were passed on
        self._queued_bytes = 0
        self._is_below_full = connection.congested
        self._is_scheduled = False
        self._is_closing = False

    def write(self, data: bytes) -> None:
        if self._queue:
            self._queue.append(data)
            self._queued_bytes += len(data)
        else:
            self._below.write(data)

    def write_shared(self, payload: SharedPayload) -> None:
        """Like `write`, without copying the whole payload."""
        self._queue.append(payload)
        self._queued_bytes += len(payload.data)
        if len(self._queue) == 1:
            self._feed()

    def pause_writing(self) -> None:
        self._is_below_full = True
        self._connection.set_congested(is_congested=True)

    def resume_writing(self) -> None:
        self._is_below_full = False
        self._feed()

    def _feed(self) -> None:
        """Pass on pieces until the socket is full, or the connection has had its share of this turn."""
        for _ in range(_TURN_PIECES):
            if self._is_below_full or not self._queue:
                break
            self._pass_piece()
        if self._queue and not (self._is_below_full or self._is_scheduled):
            self._is_scheduled = True
            self._loop.call_soon(self._feed_more)
        if self._is_closing and not self._queue:
            self._below.close()
        is_congested = self._is_below_full or bool(self._queue)
        if is_congested != self._connection.congested:
            self._connection.set_congested(is_congested=is_congested)

    def _feed_more(self) -> None:
        self._is_scheduled = False
        if self._queue:  # otherwise the connection may have ended
            self._feed()

    def _pass_piece(self) -> None:
        first = self._queue[0]
        if isinstance(first, SharedPayload):
            piece = first.data[self._position : self._position + self._piece_bytes]
            self._position += len(piece)
            if self._position == len(first.data):
                self._position = 0
        else:
            piece = first
        if not self._position:
            self._queue.popleft()
        self._queued_bytes -= len(piece)
        self._below.write(piece)

    def pass_all(self) -> None:
        """Pass on the whole queue, because the layer below is about to close by itself."""
        while self._queue:
            self._pass_piece()

    def close(self) -> None:
        self._is_closing = True
        if self._queue:
            self._below.pause_reading()
            self._below.limit_closing()
        else:
            self._below.close()

    def abort(self) -> None:
        self._queue.clear()
        self._queued_bytes = self._position = 0
        self._below.abort()

    def limit_closing(self) -> None:
        self._below.limit_closing()

    def pause_reading(self) -> None:
        self._below.pause_reading()

    def resume_reading(self) -> None:
        self._below.resume_reading()

    def get_write_buffer_size(self) -> int:
        return self._queued_bytes + self._below.get_write_buffer_size()

    def set_write_buffer_limits(self, *, high: int) -> None:
        self._below.set_write_buffer_limits(high=high)

    def get_extra_info(self, name: str) -> Any:
        info = self._below.get_extra_info(name)
        if name == "tcp_progress" and info is not None:
            return info._replace(outstanding_bytes=info.outstanding_bytes + self._queued_bytes)
        return info
