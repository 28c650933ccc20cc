"""Hosts in network namespaces, and a network between them that delays, loses and cuts off packets. It needs root.

Each host has one TUN device, and a thread carries the packets between the devices. The namespaces have no names and no link
to the machine's network. So the kernel removes them, with their addresses and rules, when their last process ends.
"""

import fcntl
import os
import random
import select
import socket
import struct
import subprocess
import threading
import time
from collections import Counter, deque
from contextlib import contextmanager, suppress

_TUNSETIFF, _IFF_TUN, _IFF_NO_PI = 0x4004_54CA, 0x0001, 0x1000
_SOURCE, _DESTINATION = slice(12, 16), slice(16, 20)  # in the header of IPv4
_MAX_PACKET_BYTES = 1500
_IDLE_S = 0.1


def _open_namespace():
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


@contextmanager
def _returning():
    """Bring the calling thread back to its namespace after the block."""
    before = _open_namespace()
    try:
        yield
    finally:
        os.setns(before, os.CLONE_NEWNET)
        os.close(before)


class Host:
    """A network namespace with one address."""

    def __init__(self, address):
        self.address = address
        with _returning():
            os.unshare(os.CLONE_NEWNET)
            self._namespace = _open_namespace()
            self.device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            fcntl.ioctl(self.device, _TUNSETIFF, struct.pack("16sH22x", b"tun0", _IFF_TUN | _IFF_NO_PI))
            commands = f"link set lo up\naddress add {address}/24 dev tun0\nlink set tun0 up\n"
            subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)

    @contextmanager
    def entered(self):
        """Put the sockets, threads and processes that the calling thread creates in the block on this host."""
        with _returning():
            os.setns(self._namespace, os.CLONE_NEWNET)
            yield

    def close(self):
        os.close(self.device)
        os.close(self._namespace)


class Network:
    """A context manager for hosts with these addresses. Any thread may set `delay_s`, `loss` and `cut`."""

    def __init__(self, addresses, seed):
        self.hosts = {address: Host(address) for address in addresses}
        self.delay_s = 0.0  # of each packet, so a round trip takes twice as long
        self.loss = 0.0  # the share of the packets that is dropped
        self.cut = frozenset()  # pairs of addresses: no packet gets from the first to the second
        self.packets = Counter()  # how many were "carried", "lost" and "cut"
        self._random = random.Random(seed)
        self._travelling = deque()  # (monotonic time of arrival, device, packet)
        self._has_ended = False
        self._relay = threading.Thread(target=self._carry, name="network", daemon=True)

    def __enter__(self):
        self._relay.start()
        return self

    def __exit__(self, *_):
        self._has_ended = True
        self._relay.join()
        for host in self.hosts.values():
            host.close()

    def _carry(self):
        devices = select.poll()
        for host in self.hosts.values():
            devices.register(host.device, select.POLLIN)
        while not self._has_ended:
            wait_s = self._travelling[0][0] - time.monotonic() if self._travelling else _IDLE_S
            for device, _ in devices.poll(max(wait_s, 0) * 1000):
                with suppress(BlockingIOError):
                    while True:
                        self._send(os.read(device, _MAX_PACKET_BYTES))
            while self._travelling and self._travelling[0][0] <= time.monotonic():
                _, device, packet = self._travelling.popleft()
                os.write(device, packet)
            time.sleep(self.delay_s / 10)  # waking for each packet would cost more than a server does

    def _send(self, packet):
        source, destination = socket.inet_ntoa(packet[_SOURCE]), socket.inet_ntoa(packet[_DESTINATION])
        is_ipv4 = packet[0] >> 4 == 4
        if not is_ipv4 or destination not in self.hosts:
            return
        if (source, destination) in self.cut:
            self.packets["cut"] += 1
        elif self._random.random() < self.loss:
            self.packets["lost"] += 1
        else:
            self.packets["carried"] += 1
            self._travelling.append((time.monotonic() + self.delay_s, self.hosts[destination].device, packet))
