"""Count the bytes of a bridge's connections as a carrier does: with TLS, TCP/IP headers and retransmissions.

Linux counts each socket's payload and packets, and the headers follow from the packets. The event loop closes a broken
socket before the bridge learns of the failure, so the meter reads a duplicate of the socket.

Owner: the event loop.
"""

import asyncio
import socket
import struct
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

_TCP_INFO = struct.Struct("5xB122xQII56xQ")  # the fields of `_Counts` in `struct tcp_info`, since Linux 4.19
_TCPI_OPT_TIMESTAMPS = 1
_HEADER_BYTES = {socket.AF_INET: 20 + 20, socket.AF_INET6: 40 + 20}  # IP and TCP
_TIMESTAMP_BYTES = 12
_SEGMENTS_WRAP = 1 << 32


class _Counts(NamedTuple):
    options: int = 0
    bytes_received: int = 0
    segs_out: int = 0
    segs_in: int = 0
    bytes_sent: int = 0


@dataclass(slots=True)
class _Attached:
    tcp: socket.socket  # a duplicate
    counted: _Counts  # the part of the connection that the meter's totals include


class Usage(NamedTuple):
    """The bytes of all connections since the bridge has started, and the time since then."""

    bytes_sent: int
    bytes_received: int
    counted_seconds: int


class Meter:
    """Adds up the bytes of one bridge's connections. Two can be open during a handshake."""

    def __init__(self) -> None:
        self._can_count = sys.platform == "linux"
        self._started_at = time.monotonic()
        self._sent = self._received = 0
        self._attached: dict[asyncio.StreamWriter, _Attached] = {}

    def attach(self, stream: asyncio.StreamWriter) -> None:
        """Count a new TCP connection, from its first packet. The connection stays open until `detach` is called."""
        tcp = stream.get_extra_info("socket")
        if self._can_count and tcp is not None:
            with suppress(OSError, ValueError):  # uvloop raises ValueError for a closed socket
                duplicate = socket.fromfd(tcp.fileno(), tcp.family, socket.SOCK_STREAM)
                self._attached[stream] = _Attached(duplicate, _Counts())

    def detach(self, keep: asyncio.StreamWriter | None = None) -> None:
        """Count the last bytes of all connections except `keep`, and let them close."""
        self.update()
        for stream in [one for one in self._attached if one is not keep]:
            self._attached.pop(stream).tcp.close()

    def update(self) -> None:
        """Count the bytes since the last call. Call this regularly, because the kernel's packet counters wrap."""
        for attached in self._attached.values():
            self._count(attached)

    def _count(self, attached: _Attached) -> None:
        counts = _read_counts(attached.tcp)
        if not (counts.segs_out or counts.bytes_sent):  # an old kernel, or a sandbox that leaves the counters at 0
            self._can_count = False
            return
        header_bytes = _HEADER_BYTES[attached.tcp.family]
        if counts.options & _TCPI_OPT_TIMESTAMPS:
            header_bytes += _TIMESTAMP_BYTES
        before = attached.counted
        packets_sent = (counts.segs_out - before.segs_out) % _SEGMENTS_WRAP
        packets_received = (counts.segs_in - before.segs_in) % _SEGMENTS_WRAP
        self._sent += counts.bytes_sent - before.bytes_sent + packets_sent * header_bytes
        self._received += counts.bytes_received - before.bytes_received + packets_received * header_bytes
        attached.counted = counts

    def usage(self) -> Usage | None:
        """Return the totals; None if this system can't count them."""
        self.update()
        if not self._can_count:
            return None
        return Usage(self._sent, self._received, round(time.monotonic() - self._started_at))


def _read_counts(tcp: socket.socket) -> _Counts:
    """Return a socket's counters; all 0 if the kernel doesn't have them."""
    if sys.platform == "linux":
        with suppress(OSError, struct.error):
            return _Counts(*_TCP_INFO.unpack(tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)))
    return _Counts()
