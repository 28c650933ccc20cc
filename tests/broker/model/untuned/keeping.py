"""Judge what retention deletes and keeps on a single broker, by the manual's rule for limits that nobody wrote.

The broker shows only its segments, its free space, and the moments at which it deletes. Who waits for what comes from
the clients' side, as an upper bound. The checks are:

- Nothing is deleted within its limits.
- A deleted message is *displaced* only if the backlogs exceed the room. Its readers must get every other message.
- Beyond its limits, a log keeps only the segment of an awaited message and the later ones, and only within the room.
- The disk never fills up. Its size is enough for the limits alone: see `sizes.disk_bytes`.
"""

from collections import defaultdict
from itertools import pairwise
from typing import NamedTuple

from highway.storage.log.log import Log
from tests.broker.model.untuned import sizes
from tests.broker.model.untuned.layout import DAY_S, HOUR_S

OTHER_DAYS, ENTRY_DAYS = 90, 7  # the built-in retention times
SHARE_OF_FREE = 10
# Maintenance merges small frames, and tails are written, between a round's look at a log and its deletion.
_DRIFT = 0.02


def days_of(log):
    return OTHER_DAYS if log == "other" else ENTRY_DAYS


class Sealed(NamedTuple):
    offsets: range
    length: int
    age_s: float  # of its newest message
    fullness: float  # the size of this segment and the later ones, as a share of the log's size limit


class Excess(NamedTuple):
    """The segments of a log that are beyond its limits, from the first awaited one on."""

    segments: list
    pinned_bytes: int  # what a week of backups may hold of the rest of the log


class Keeping:
    """`awaited` returns the messages that a reader may still wait for.

    The harness must have a `SimulatedFileSystem`, the `scale` of its sizes, and its `most_room_bytes`.
    """

    def __init__(self, harness, awaited, patches):
        self._harness, self._awaited, self._scale = harness, awaited, harness.scale
        self._records = defaultdict(dict)  # by log and offset: the time, and the message if a reader may want it
        self._faults = []
        self.least_free_bytes = self._free_bytes
        self.most_spared_bytes = 0
        move_start = Log.move_start

        def judged(log, offset):
            if harness.storage.logs.get(log.name) is log:
                self._deleting(log, offset)
            return move_start(log, offset)

        patches.setattr(Log, "move_start", judged)

    def appended(self, log, offset, message):
        self._records[log][offset] = self._harness.clock.now_ms(), message
        if message is not None:
            message.place = log, offset

    def check(self):
        assert not self._faults, self._faults[0]
        self.least_free_bytes = min(self.least_free_bytes, self._free_bytes)
        is_writable = self.least_free_bytes and self._harness.storage.fault is None
        assert is_writable, "full disk: the limits alone would have left space"

    def check_kept(self):
        """Call this once retention has had some rounds without new messages."""
        first_awaited, spared = self._first_awaited(), {}
        for name, log in self._harness.storage.logs.items():
            if beyond := self._beyond_limits(log, margin=1):
                is_awaited = first_awaited[name] < beyond[0].offsets.stop
                assert is_awaited, f"kept too long: nobody waits for {beyond[0]} of the log {name}"
                spared[name] = self._excess(log, beyond)
        spared_bytes = sum(one.length for excess in spared.values() for one in excess.segments)
        self.most_spared_bytes = max(self.most_spared_bytes, spared_bytes)
        # The manual leaves open whether the spared segments themselves count as free space.
        room = self._room(spared.values(), self._free_bytes + spared_bytes) * (1 + _DRIFT)
        cost = sum(self._cost(excess.segments) for excess in spared.values())
        assert cost <= room, f"room exceeded: {list(spared)} keep {cost} bytes beyond their limits, not {room:.0f}"

    def _deleting(self, log, end):
        """Only note a fault, because the broker would catch an exception."""
        deleted = [one for one in self._sealed(log) if one.offsets.start < end]
        beyond = self._beyond_limits(log, margin=-1)
        if len(deleted) > len(beyond):
            self._faults.append(f"deleted early: {deleted[len(beyond)]} of the log {log.name}")
        backlogs = self._backlogs()
        room = self._room(backlogs.values(), self._free_bytes) * (1 - _DRIFT)
        for number, segment in enumerate(deleted):
            # The largest backlog loses first, so another one displaces this segment only up to the size of this one.
            own = self._cost(beyond[number:])
            others = sum(min(own, self._cost(one.segments)) for name, one in backlogs.items() if name != log.name)
            if own + others > room:
                for _, message in self._records_in(log, segment.offsets):
                    if message is not None:
                        message.is_displaced = True

    def _backlogs(self):
        """Return the most that each log may be sparing."""
        first_awaited, found = self._first_awaited(), {}
        for name, log in self._harness.storage.logs.items():
            beyond = self._beyond_limits(log, margin=-1)
            if awaited := [one for one in beyond if first_awaited[name] < one.offsets.stop]:
                found[name] = self._excess(log, beyond)._replace(segments=awaited)
        return found

    def _first_awaited(self):
        """Return the first awaited offset of each log, among the messages that its segments still have."""
        first, logs = defaultdict(lambda: float("inf")), self._harness.storage.logs
        for name, offset in (message.place for message in self._awaited() if message.place):
            if (segments := logs[name].writer.segments) and segments[0].base_offset <= offset:
                first[name] = min(first[name], offset)
        return first

    def _room(self, backlogs, free_bytes):
        free_bytes -= sum(one.pinned_bytes for one in backlogs)
        return max(0, min(self._harness.most_room_bytes, free_bytes / SHARE_OF_FREE))

    def _cost(self, segments):
        return sum(max(one.length, sizes.LEAST_SEGMENT_BYTES // self._scale) for one in segments)

    @property
    def _free_bytes(self):
        return self._harness.filesystem.free_bytes(self._harness.directory)

    # The limits alone.

    def _beyond_limits(self, log, margin):
        """Return the segments that are surely beyond the limits with a `margin` of 1, and possibly with one of -1."""
        limit_s, beyond = days_of(log.name) * DAY_S + max(0, margin) * HOUR_S, []
        for one in self._sealed(log):
            if one.age_s < limit_s and one.fullness <= 1 + margin * _DRIFT:
                break
            beyond.append(one)
        return beyond

    def _excess(self, log, beyond):
        rest_bytes = sum(segment.length for segment in log.writer.segments[len(beyond) :])
        is_at_size_limit = beyond[-1].age_s < days_of(log.name) * DAY_S
        return Excess(beyond, rest_bytes * (sizes.KEPT_BACKUPS + 1 if is_at_size_limit else 1))

    def _sealed(self, log):
        limit = sizes.OTHER_BYTES / self._scale if log.name == "other" else float("inf")
        left_bytes = sum(segment.length for segment in log.writer.segments)
        for segment, following in pairwise(log.writer.segments):
            offsets = range(segment.base_offset, following.base_offset)
            newest_ms, _ = next(self._records_in(log, reversed(offsets)), (0, None))
            yield Sealed(offsets, segment.length, (self._harness.clock.now_ms() - newest_ms) / 1000, left_bytes / limit)
            left_bytes -= segment.length

    def _records_in(self, log, offsets):
        return filter(None, map(self._records[log.name].get, offsets))
