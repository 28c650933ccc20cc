"""When each topic last had a message, how often it has one, and why clients were refused.

A sensor behind a gateway has no connection of its own, so a device is known by its topic. Only messages of clients count:
a will is no sign of life. `server/devices.py` stores these tables, and looks for silent topics.

Times are Unix milliseconds. Owner: the event loop.
"""

import struct
from array import array
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from highway.storage import FLAG_RETAIN

from .extensions.bridging import original_time_ms

# Clients choose the names, so the tables have limits. A topic takes about 300 bytes.
MAX_TOPICS = 200_000
MAX_TOPIC_BYTES = 256
MAX_REFUSALS = 10_000
_MAX_TEXT_CHARS = 512
# Messages within this time make one sample of the interval, so that a burst has little weight.
_SAMPLE_MS = 5000
SAMPLES = 5
_INTERVAL = struct.Struct("q")
_BACKLOG_MS = 10_000
MAX_BUNDLED_BYTES = 32 * 1024 * 1024  # of the topics and properties that wait to be noted
_WAITING_BYTES = 200  # of each such topic, in addition
_SAME_MESSAGE_MS = 1000  # between the arrival of a message and its commit


def is_sign_of_life(flags: int, payload: bytes) -> bool:
    """Return False for a message that deletes a retained one: operators send those on the topics of dead sensors."""
    return bool(payload) or not flags & FLAG_RETAIN


def _dated(
    last_blocks: dict[bytes, bytes], counts: Counter[bytes], client_id: str, now_ms: int
) -> Iterator[tuple[bytes, str, int, int]]:
    for topic_name, block in last_blocks.items():
        yield topic_name, client_id, min(original_time_ms(0, block) or now_ms, now_ms), counts[topic_name]


@dataclass(slots=True, eq=False)
class Device:
    """The messages of one topic."""

    topic_name: bytes
    last_ms: int = 0
    client_id: str = ""  # of the last publisher; "" if it isn't known
    sample_ms: int = 0  # when the current sample began
    count: int = 0  # messages since then
    packed_intervals: bytes = b""  # a third of the memory of a tuple
    user: str | None = None  # of the last publisher, if a login has checked it; its client id may be used only once

    def take(self, other: "Device") -> None:
        """Copy what another record of the topic knows about its messages."""
        self.last_ms, self.client_id, self.sample_ms = other.last_ms, other.client_id, other.sample_ms
        self.count, self.packed_intervals = other.count, other.packed_intervals
        self.user = other.user

    @property
    def intervals_ms(self) -> tuple[int, ...]:
        """The mean interval in each of the last samples."""
        return tuple(memoryview(self.packed_intervals).cast("q"))

    @intervals_ms.setter
    def intervals_ms(self, intervals_ms: Iterable[int]) -> None:
        self.packed_intervals = array("q", intervals_ms).tobytes()

    @property
    def samples_ms(self) -> tuple[int, ...]:
        """The last samples; the current one if it is the first."""
        if self.packed_intervals or not self.count:
            return self.intervals_ms
        return (max(0, self.last_ms - self.sample_ms) // self.count,)

    @property
    def interval_ms(self) -> int | None:
        """The usual time between two messages: a median, which an outage doesn't change. None after one message."""
        samples = self.samples_ms
        return sorted(samples)[(len(samples) - 1) // 2] if samples else None


class Refusal(NamedTuple):
    """The last thing that the broker refused a client. The client may only have claimed its id."""

    when_ms: int
    reason: str
    peer: str


class Devices:
    """The topics and the refusals of a broker."""

    def __init__(self) -> None:
        self.topics: dict[bytes, Device] = {}  # with the router's record of each topic that it has seen
        self.refusals: OrderedDict[str, Refusal] = OrderedDict()  # by client id or address, the oldest first
        self.has_changed = False  # since they were stored
        # Routes whose plain messages aren't noted again within `resolution_s`. Noting all would slow them by an eighth.
        self.just_noted: set[object] = set()
        # (gateway, whether it is a backlog) -> the last properties and the number of messages, by topic
        self._bundles: dict[tuple[str, bool], tuple[dict[bytes, bytes], Counter[bytes]]] = {}
        self._bundles_ms = 0  # when the last one arrived
        self._bundled_bytes = 0
        self._taken_bytes = 0  # of those that `take_bundles` has not yielded completely

    @property
    def resolution_s(self) -> float:
        """The precision of times and intervals. It grows with the topics, so that the work per second doesn't."""
        return 0.1 + len(self.topics) / 20_000

    @property
    def is_full(self) -> bool:
        return len(self.topics) >= MAX_TOPICS

    def note_messages(self, devices: Iterable[Device], client_id: str, time_ms: int, user: str | None = None) -> None:
        """Note a message in each of these records, which stand for their topics in the list from now on."""
        topics = self.topics
        self.has_changed = True
        for device in devices:
            if topics.get(device.topic_name) is not device and not self._take_over(device):
                self._begin(device, client_id, time_ms)
                device.user = user
                continue
            device.count += 1
            device.client_id = client_id
            device.user = user
            device.last_ms = time_ms
            elapsed_ms = time_ms - device.sample_ms
            if elapsed_ms >= _SAMPLE_MS:
                earlier = device.packed_intervals[(1 - SAMPLES) * _INTERVAL.size :]
                device.packed_intervals = earlier + _INTERVAL.pack(elapsed_ms // device.count)
                device.sample_ms, device.count = time_ms, 0
            elif elapsed_ms < 0:  # the clock was set back
                device.sample_ms, device.count = time_ms, 0

    def _take_over(self, device: Device) -> bool:
        """Put a record in the place of another one of its topic; return False if there is none."""
        known = self.topics.pop(device.topic_name, None)
        if known is None:
            return False
        self.topics[device.topic_name] = device
        device.take(known)
        return True

    def _begin(self, device: Device, client_id: str, time_ms: int) -> None:
        if len(device.topic_name) <= MAX_TOPIC_BYTES and not self.is_full:
            self.topics[device.topic_name] = device
            device.last_ms = device.sample_ms = time_ms
            device.client_id, device.count, device.packed_intervals = client_id, 0, b""

    def note_dated(
        self, topic_name: bytes, client_id: str, time_ms: int, count: int = 1, user: str | None = None
    ) -> None:
        """Note `count` messages up to a time, unless a newer one is known: a gateway may send its backlog last."""
        known = self.topics.get(topic_name)
        if known is not None:
            if known.last_ms > time_ms:
                return
            known.count += count - 1
        self.note_messages((known or Device(topic_name),), client_id, time_ms, user)

    @property
    def has_bundles(self) -> bool:
        return bool(self._bundles)

    def add_bundle(
        self, topic_names: Sequence[bytes], properties: Sequence[bytes], client_id: str, now_ms: int
    ) -> None:
        """Collect the messages of a gateway's bundle for `take_bundles`, without a Python call for each.

        If bundles arrive faster than they are taken, their messages are noted at once.
        """
        if self.waiting_bytes > MAX_BUNDLED_BYTES:
            for found in _dated(
                dict(zip(topic_names, properties, strict=True)), Counter(topic_names), client_id, now_ms
            ):
                self.note_dated(*found)
            return
        # A backlog is kept apart, or it would replace the live messages that were sent before it.
        is_backlog = (original_time_ms(0, properties[-1]) or now_ms) < now_ms - _BACKLOG_MS
        last_blocks, counts = self._bundles.setdefault((client_id, is_backlog), ({}, Counter()))
        known = len(counts)
        last_blocks.update(zip(topic_names, properties, strict=True))
        counts.update(topic_names)
        self._bundles_ms = now_ms
        self._bundled_bytes += sum(map(len, topic_names)) + sum(map(len, properties))
        self._bundled_bytes += (len(counts) - known) * _WAITING_BYTES

    @property
    def waiting_bytes(self) -> int:
        """The memory of the bundled messages that are not noted yet, at most."""
        return self._bundled_bytes + self._taken_bytes

    @property
    def has_many_bundles(self) -> bool:
        return self._bundled_bytes > MAX_BUNDLED_BYTES // 2

    def take_bundles(self) -> Iterator[tuple[bytes, str, int, int]]:
        """Yield the arguments of `note_dated` for each collected topic, with its time at the gateway."""
        bundles, now_ms, size = self._bundles, self._bundles_ms, self._bundled_bytes
        self._bundles, self._bundled_bytes = {}, 0
        self._taken_bytes += size
        try:
            for (client_id, _), (last_blocks, counts) in bundles.items():
                yield from _dated(last_blocks, counts, client_id, now_ms)
        finally:
            self._taken_bytes -= size

    def merge(self, other: Device) -> None:
        """Add what is known of a topic from another period."""
        topic_name = other.topic_name
        known = self.topics.get(topic_name)
        if known is None:
            if len(topic_name) <= MAX_TOPIC_BYTES and not self.is_full:
                self.topics[topic_name] = other
            return
        older, newer = (known, other) if known.last_ms < other.last_ms else (other, known)
        gap_ms = newer.last_ms - older.last_ms
        latest = newer.samples_ms or ((gap_ms,) if gap_ms >= _SAME_MESSAGE_MS else ())
        newer.intervals_ms = (*older.samples_ms, *latest)[-SAMPLES:]
        if not newer.client_id:
            newer.client_id, newer.user = older.client_id, older.user
        known.take(newer)

    def note_refusal(self, client_id: str, refusal: Refusal) -> None:
        """Note why a client was refused. Without an id, such as in a TLS handshake, its address stands for it."""
        name = client_id[:_MAX_TEXT_CHARS] or refusal.peer.rpartition(":")[0] or refusal.peer
        self.refusals[name] = refusal._replace(reason=refusal.reason[:_MAX_TEXT_CHARS])
        self.refusals.move_to_end(name)
        if len(self.refusals) > MAX_REFUSALS:
            self.refusals.popitem(last=False)
        self.has_changed = True
