"""The PUBLISH packets of a connection that must wait, and all later ones, which may not overtake them.

A persistent session gets a QoS 2 message only when its packet id is stored. After a crash the same message must have the
same id. Otherwise the receiver takes a repetition for a new message.
"""

from dataclasses import dataclass

from highway.broker.sys_topics import Counters

from .link import Link


@dataclass(slots=True)
class Held:
    """Packets that are encoded and not written yet."""

    data: bytes
    count: int
    payload_bytes: int
    is_ready: bool


class Outbox:
    """Writes the PUBLISH packets of one connection in their order, and counts them."""

    __slots__ = ("_counters", "_held", "_link", "held_bytes")

    def __init__(self, link: Link, counters: Counters) -> None:
        self._link = link
        self._counters = counters
        self._held: list[Held] = []
        self.held_bytes = 0

    def send(self, data: bytes, count: int, payload_bytes: int) -> None:
        """Write `count` packets with `payload_bytes` bytes of payload, after those that are held."""
        if self._held:
            self.hold(data, count, payload_bytes).is_ready = True
        else:
            self._write(data, count, payload_bytes)

    def hold(self, data: bytes, count: int, payload_bytes: int) -> Held:
        """Keep packets until `release` is called with the result."""
        held = Held(data, count, payload_bytes, is_ready=False)
        self._held.append(held)
        self.held_bytes += len(data)
        return held

    def release(self, held: Held) -> None:
        held.is_ready = True
        while self._held and self._held[0].is_ready:
            first = self._held.pop(0)
            self.held_bytes -= len(first.data)
            if first.data:  # otherwise it has only held back the later ones
                self._write(first.data, first.count, first.payload_bytes)

    def _write(self, data: bytes, count: int, payload_bytes: int) -> None:
        self._link.write(data)
        self._counters.publish_sent += count
        self._counters.publish_bytes_sent += payload_bytes
