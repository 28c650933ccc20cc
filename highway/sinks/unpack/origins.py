"""What a reading inherits from its source message: the QoS, the time, the hops, and whether it is a sign of life."""

from typing import NamedTuple

from highway.broker.core import Core
from highway.broker.devices import is_sign_of_life
from highway.broker.extensions.bridge_properties import FLAG_COPIED_TRAIL, FLAG_WILL, Trail, is_will, split_trail
from highway.broker.message import mark_no_publisher, split_publisher
from highway.storage import FLAG_QOS_MASK

from .readings import ArrivalTime, ReadingKind

_ANY_PAYLOAD = b"?"  # placeholder for `is_sign_of_life`; the sink has already skipped retained deletions
_FRESH_MS = 5000  # for a source message younger than this, the readings' own commit time is accurate enough


class Origin(NamedTuple):
    """How the readings of one message are stored."""

    flags: int
    properties: bytes
    time_ms: int | None  # when the source message was first stored; None means use the readings' commit time
    heard_ms: int | None  # when the sensor was last heard; None if the source message is no sign of life
    is_forwarded: bool

    def arrival(self, commit_ms: int) -> ArrivalTime:
        return ArrivalTime(commit_ms, self.time_ms if self.is_forwarded else None)

    def for_kind(self, kind: ReadingKind) -> "Origin":
        """Return the origin of one reading.

        An online or offline state has no sensor timestamp. It is flagged like a will, which is dated at its arrival and
        never makes other readings late, even if the sensor's clock is wrong.
        """
        if kind is ReadingKind.VALUES:
            return self
        state = self._replace(flags=self.flags | FLAG_WILL)
        return state if kind is ReadingKind.ONLINE else state.without_life()

    def without_life(self) -> "Origin":
        """Return a copy whose readings the silence check doesn't count as a sign of life."""
        if self.heard_ms is None:
            return self
        flags, properties = mark_no_publisher(self.flags, self.properties)
        return self._replace(flags=flags, properties=properties, heard_ms=None)


def origin_of(core: Core, flags: int, commit_ms: int, stored: bytes) -> Origin:
    """Return the origin of the readings in a record."""
    _, block = split_publisher(flags, stored)
    trail = Trail() if flags & FLAG_COPIED_TRAIL else split_trail(block)[1]
    time_ms: int | None = trail.original_ms or core.time.original_ms(commit_ms)
    if not trail.original_ms and core.time.doubt and core.time.age_ms(commit_ms) < _FRESH_MS:
        time_ms = None  # setting the clock corrects commit times, but not a time stored in the properties
    properties = b"" if time_ms is None else Trail(trail.hops, time_ms, trail.max_hops).encode()

    now_ms = core.clock.now_ms()
    will_flag = FLAG_WILL if is_will(flags, block) else 0
    origin = Origin(
        flags & FLAG_QOS_MASK | will_flag, properties, time_ms, min(time_ms or now_ms, now_ms), trail.hops > 0
    )
    return origin if is_sign_of_life(flags, stored, _ANY_PAYLOAD) else origin.without_life()
