"""Emulate slow links packet by packet, so that the kernel's real TCP runs at both ends.

This adds a network device and a route. Use it only in a private network namespace.
"""

import asyncio
import fcntl
import os
import socket
import struct
import subprocess
import sys
from collections import Counter
from typing import NamedTuple

__all__ = ["Link", "Network", "in_private_network"]

TUNSETIFF, TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
IPV4_WITHOUT_OPTIONS = 0x45
MTU = 1400
SETUP = f"""\
link set lo up
address add 10.77.0.1/32 dev slow
link set slow mtu {MTU} txqueuelen 20000 up
route add 10.77.1.0/24 dev slow congctl cubic
"""


def in_private_network(program: str) -> list[str]:
    """Return the command that runs Python code in a private network namespace."""
    as_root = ["--map-root-user"] if os.geteuid() else []
    return ["unshare", "--net", *as_root, sys.executable, "-c", program]


class Link(NamedTuple):
    """A link with the same rate in each direction. It drops packets that don't fit into its queue."""

    name: str
    bytes_per_s: int
    round_trip_s: float
    queue_bytes: int


class Network:
    """Links that lead back to this machine. The running event loop forwards their packets."""

    def __init__(self) -> None:
        self.carried_bytes: Counter[str] = Counter()  # both directions, by the name of the link
        self._links: dict[bytes, Link] = {}
        self._busy_until: dict[tuple[Link, bool], float] = {}
        self._device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(self._device, TUNSETIFF, struct.pack("16sH22x", b"slow", TUN_WITHOUT_HEADER))
        subprocess.run(["ip", "-batch", "-"], input=SETUP, text=True, check=True)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._device, self._forward)

    def add(self, link: Link) -> str:
        """Return the address at which a client reaches this machine through `link`."""
        address = f"10.77.1.{len(self._links) + 1}"
        self._links[socket.inet_aton(address)] = link
        return address

    def _forward(self) -> None:
        packet, now = os.read(self._device, MTU), self._loop.time()
        if packet[0] != IPV4_WITHOUT_OPTIONS or packet[9] != socket.IPPROTO_TCP:
            return
        source, destination, source_port, destination_port = struct.unpack_from("!4s4sHH", packet, 12)
        link = self._links[destination]
        # Both directions have the same addresses, so the ports tell them apart.
        direction = link, source_port < destination_port
        sent_at = max(self._busy_until.get(direction, 0), now) + len(packet) / link.bytes_per_s
        if (sent_at - now) * link.bytes_per_s > link.queue_bytes:
            return
        self._busy_until[direction] = sent_at
        self.carried_bytes[link.name] += len(packet)
        # Swapping the addresses turns the packet into an incoming one, and keeps its checksums valid.
        incoming = packet[:12] + destination + source + packet[20:]
        self._loop.call_at(sent_at + link.round_trip_s / 2, os.write, self._device, incoming)
