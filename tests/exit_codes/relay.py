"""A relay between a program and its broker. It records the program's packets, and can hold a connection at a message.

It has no thread: data moves only while the test calls `pump`.
"""

import select
import socket
from collections import Counter, deque
from contextlib import suppress

from tests.harness.broker_process import free_port

CONNECT, CONNACK, PUBLISH, SUBSCRIBE, SUBACK = 0x10, 0x20, 0x30, 0x80, 0x90
PINGREQ, PINGRESP, DISCONNECT = 0xC0, 0xD0, 0xE0
TO_BROKER, TO_PROGRAM = "to the broker", "to the program"
_END = None, b""  # in a queue of (kind, bytes): the sender has closed its socket


def mqtt_packet(data):
    """Return the kind and size of the first packet, or None if it is incomplete."""
    length = 0
    for index, byte in enumerate(data[1:5]):
        length |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            size = index + 2 + length
            return (data[0] & 0xF0, size) if size <= len(data) else None
    return None


def http_line(data):
    """Like `mqtt_packet`, for a line of HTTP. A line of JSON counts as a message."""
    size = data.find(b"\n") + 1
    return (PUBLISH if data.startswith(b'{"offset"') else 0, size) if size else None


class Direction:
    """One direction of one connection."""

    def __init__(self, name, source, target):
        self.name, self.source, self.target = name, source, target
        self.incomplete = b""
        self.queue = deque()
        self.is_open = True

    def send(self, item):
        with suppress(OSError):  # the other direction notices that the receiver has left
            if item is _END:
                self.target.shutdown(socket.SHUT_WR)
            else:
                self.target.sendall(item[1])


class Relay:
    """Listens on `port`, and forwards to the port `target`. `split` finds the packets."""

    def __init__(self, target, split):
        self.port = free_port()
        self.seen = Counter()  # packets that have arrived, by direction and kind
        self.versions = set()  # the protocol levels in CONNECT packets
        self.held = None  # the Direction that is held
        self._target, self._split = target, split
        self._hold_at = None
        self._directions = []
        self._listener = None
        self.listen()

    def listen(self):
        self._listener = socket.create_server(("127.0.0.1", self.port))

    def stop_listening(self):
        """Refuse connections, like a broker that doesn't run."""
        self._listener.close()

    def hold_at(self, direction, number):
        """Hold the message with this number, counted from 1, and all that follows it on its connection except pings."""
        self._hold_at = direction, number

    def release(self):
        self.held = self._hold_at = None

    def lose_held(self):
        """Drop the held data, as if the broker had ended before it sent or read that data. Its farewell stays."""
        if self.held is not None:
            self.held.queue = deque(item for item in self.held.queue if item is _END or item[0] == DISCONNECT)
        self.release()

    def open_connections(self):
        """Return the number of connections that the broker hasn't closed."""
        return sum(one.is_open for one in self._directions if one.name == TO_PROGRAM)

    def pump(self, timeout):
        """Forward what has arrived, or what arrives within `timeout` seconds."""
        poller = select.poll()  # unlike select, it works with thousands of open files
        sources = {one.source.fileno(): one for one in self._directions if one.is_open}
        for descriptor in {*sources, self._listener.fileno()} - {-1}:
            poller.register(descriptor, select.POLLIN)
        for descriptor, _ in poller.poll(timeout * 1000):
            if descriptor in sources:
                self._receive(sources[descriptor])
            else:
                self._accept()
        for one in self._directions:
            while one.queue and one is not self.held:
                one.send(one.queue.popleft())

    def _accept(self):
        program, _ = self._listener.accept()
        broker = socket.create_connection(("127.0.0.1", self._target))
        for one in program, broker:
            one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._directions += [Direction(TO_BROKER, program, broker), Direction(TO_PROGRAM, broker, program)]

    def _receive(self, direction):
        data = b""
        with suppress(ConnectionError):
            data = direction.source.recv(1 << 16)
        direction.incomplete += data
        ready = []  # sent in one piece, so that the receiver gets a burst as a burst
        while direction.incomplete and (found := self._split(direction.incomplete)):
            kind, size = found
            packet, direction.incomplete = direction.incomplete[:size], direction.incomplete[size:]
            self._note(direction, kind, packet)
            if (direction is self.held or direction.queue) and kind not in (PINGREQ, PINGRESP):
                direction.queue.append((kind, packet))
            else:
                ready.append(packet)
        direction.send((0, b"".join(ready)))
        if not data:
            direction.is_open = False
            direction.queue += [(0, direction.incomplete), _END]

    def _note(self, direction, kind, packet):
        self.seen[direction.name, kind] += 1
        if kind == CONNECT:
            self.versions.add(packet[packet.index(b"MQTT") + 4])
        if kind == PUBLISH and self._hold_at == (direction.name, self.seen[direction.name, kind]):
            self.held = direction

    def close(self):
        self._listener.close()
        for one in self._directions:
            one.source.close()
