"""Count the bytes that a connection has moved."""

import asyncio
import socket
import struct
import sys
from contextlib import suppress

_BYTES_ACKED = struct.Struct("120xQ")  # tcpi_bytes_acked in `struct tcp_info`, since Linux 4.1


class Traffic:
    """The byte counters of one connection."""

    def __init__(self, transport: asyncio.WriteTransport) -> None:
        self.written = 0
        self.received = 0  # excludes PINGRESP packets
        self._transport = transport
        self._delivered = 0
        self._acknowledged = self._acknowledged_by_tcp()

    def delivered(self) -> int:
        """Return how many of the written bytes have reached the other end or, if that is unknown, the kernel."""
        before, self._acknowledged = self._acknowledged, self._acknowledged_by_tcp()
        if before is None or self._acknowledged is None:
            return self.written - self._transport.get_write_buffer_size()
        # TCP also counts the overhead of TLS and WebSocket, so its count may exceed the bytes written.
        self._delivered = min(self.written, self._delivered + self._acknowledged - before)
        return self._delivered

    def _acknowledged_by_tcp(self) -> int | None:
        tcp = self._transport.get_extra_info("socket")
        if sys.platform == "linux" and tcp is not None:
            with suppress(OSError, ValueError, struct.error):  # uvloop raises ValueError for a closed socket
                info = tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BYTES_ACKED.size)
                return int(_BYTES_ACKED.unpack(info)[0]) or None  # some sandboxes leave it at 0; the SYN counts as 1
        return None
