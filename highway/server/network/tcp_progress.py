"""Ask the kernel how far TCP has got with the bytes that were written to a socket. Only Linux is supported."""

import fcntl
import socket
import struct
import sys
import termios
from typing import NamedTuple

_TCP_INFO = struct.Struct("=120xQ20xi")  # `tcpi_bytes_acked`, and `tcpi_min_rtt` in microseconds or -1: linux/tcp.h
_INT = struct.Struct("i")


class TcpProgress(NamedTuple):
    """The sending side of a TCP connection. The byte counts include the overhead of TLS and WebSocket."""

    acknowledged_bytes: int  # since the connection was opened
    outstanding_bytes: int  # written and not acknowledged, whether they wait on this machine or in the network
    round_trip_s: float  # the minimum of the last few minutes


def read_tcp_progress(fd: int, buffered_bytes: int) -> TcpProgress | None:
    """Return a socket's TCP progress, or None if the kernel doesn't report it.

    `buffered_bytes` are still in the broker's write buffer, and count as outstanding.
    """
    if sys.platform != "linux":
        return None
    borrowed = socket.SocketType(socket.AF_INET, socket.SOCK_STREAM, 0, fd)
    try:
        info = borrowed.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        acknowledged, round_trip_us = _TCP_INFO.unpack(info)
        (in_kernel,) = _INT.unpack(fcntl.ioctl(fd, termios.TIOCOUTQ, bytes(_INT.size)))
    except OSError, struct.error:
        return None  # a Unix socket, or a kernel before 4.6
    finally:
        borrowed.detach()
    return TcpProgress(acknowledged, buffered_bytes + in_kernel, max(0, round_trip_us) / 1e6)
