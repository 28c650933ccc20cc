"""Skip a test of a bridge's meter where the kernel counts no packets."""

import socket
import sys

import pytest


def kernel_counts():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as tcp:
        info = tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 208) if sys.platform == "linux" else b""
    return len(info) == 208 and any(info[136:140])  # tcpi_segs_out


needs_counters = pytest.mark.skipif(not kernel_counts(), reason="needs the TCP counters of Linux 4.19")
