"""How much time passes for the timers of one field, whatever the clock of its device does.

Timers use their own time scale, whose values are called *moments*. Moments follow the device's timestamps while these
advance, so a backlog fires the same alarms as live readings would. Moments follow the arrival times instead for a will,
for a reading without a timestamp, and when the device's clock stops, resets or jumps by years. Only differences between
moments have a meaning.
"""

from dataclasses import dataclass
from typing import NamedTuple

from highway.readings.state import DATED, FOLLOWED, TICK_MS, UNSET_CLOCK_MS, Sample, Stamp


class Timer(NamedTuple):
    """Measures how long an alarm condition has lasted. Stored as a list, so don't reorder the fields."""

    first_ms: int  # the moment of its first reading
    start_ms: int  # the moment from which it counts; each outage postpones it
    readings: int = 1


def continued(timer: Timer | None, moment_ms: int) -> Timer:
    """Return a timer with one more reading; a new one if none runs, or if the broker's clock was set back."""
    if timer is None or moment_ms < timer.first_ms:
        return Timer(moment_ms, moment_ms)
    return Timer(timer.first_ms, timer.start_ms, timer.readings + 1)


def postponed(timer: Timer | None, outage_ms: int) -> Timer | None:
    """Return the timer with its start moved later by `outage_ms`, so that the outage doesn't count."""
    return None if timer is None else timer._replace(start_ms=timer.start_ms + outage_ms)


@dataclass(slots=True)
class Timeline:
    """The offsets between a field's timer time (moments) and the real clocks. Stored with its fields in this order."""

    from_arrival_ms: int = 0  # an arrival plus this is a moment
    from_timestamp_ms: int = 0  # a timestamp plus this is a moment
    to_time_ms: int = 0  # a moment plus this is the time reported in an alarm
    timestamp_ms: int = 0  # the last device timestamp that determined a moment; 0 if there was none

    def advance(self, stamp: Stamp, replaced: Sample | None) -> int:
        """Return the moment of a reading. `replaced` is the sample that it replaces, if there is one."""
        time_ms, arrival_ms, _, origin = stamp
        if not origin & DATED:
            self.to_time_ms = time_ms - arrival_ms - self.from_arrival_ms
            return arrival_ms + self.from_arrival_ms

        previous_ms = self.timestamp_ms if replaced is None else replaced.timestamp_ms
        has_advanced = time_ms > previous_ms and time_ms > self.timestamp_ms > 0
        is_years_apart = abs(time_ms - self.timestamp_ms) > UNSET_CLOCK_MS
        if is_years_apart or not has_advanced:
            if self._stands_still(time_ms, origin, replaced):
                return self._advance_by_arrival(time_ms, arrival_ms)
            is_another_clock = is_years_apart or not self.timestamp_ms or time_ms < previous_ms
            if is_another_clock:
                self.from_timestamp_ms = arrival_ms + self.from_arrival_ms - time_ms

        moment_ms = time_ms + self.from_timestamp_ms
        self.from_arrival_ms = moment_ms - arrival_ms
        self.to_time_ms = -self.from_timestamp_ms
        self.timestamp_ms = time_ms
        return moment_ms

    def pass_other_field(self, stamp: Stamp) -> int:
        """Return the moment of a reading that omits this field while the field's sample is held.

        The arrival time is the upper bound, because the reading's timestamp may come from a different clock. An
        advancing timestamp is used if it gives an earlier moment: the reading may be part of a backlog that still
        contains the field's next change.
        """
        time_ms, arrival_ms, _, origin = stamp
        by_arrival_ms = arrival_ms + self.from_arrival_ms
        by_timestamp_ms = time_ms + self.from_timestamp_ms
        has_advanced = origin & DATED and time_ms > self.timestamp_ms > 0
        if not has_advanced or by_timestamp_ms > by_arrival_ms:
            return by_arrival_ms
        self.from_arrival_ms = by_timestamp_ms - arrival_ms
        self.timestamp_ms = time_ms
        return by_timestamp_ms

    def _stands_still(self, time_ms: int, origin: int, replaced: Sample | None) -> bool:
        if replaced is None:
            return time_ms <= self.timestamp_ms
        # A batch may start by repeating the previous batch's last reading. That doesn't mean the clock has stopped.
        return time_ms in (self.timestamp_ms, replaced.timestamp_ms) and not origin & FOLLOWED

    def _advance_by_arrival(self, time_ms: int, arrival_ms: int) -> int:
        by_arrival_ms = arrival_ms + self.from_arrival_ms
        by_timestamp_ms = time_ms + self.from_timestamp_ms
        if abs(by_arrival_ms - by_timestamp_ms) < TICK_MS:  # the clock may just be coarse
            self.to_time_ms = -self.from_timestamp_ms
            return by_timestamp_ms
        self.to_time_ms = -self.from_arrival_ms
        return by_arrival_ms
