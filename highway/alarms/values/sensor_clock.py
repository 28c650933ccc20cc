"""How much time passes between the readings of a topic, whatever the clock of its sensor does.

`for` and `missing` are measured in moments. A moment is the time of a reading plus a skew, which is 0 for a sound sensor.
Two kinds of readings count at their arrival instead: a will, and a reading that repeats the time of the one before it.
The sensor's clock may differ from the arrival by hours or years. So across such a reading, the moments advance as the
arrivals do, and the skew takes up the difference.
"""

from dataclasses import dataclass
from statistics import median

from highway.readings.times import is_standing_still

from .readings import FOLLOWED, FORWARDED, WILL

# If there are only late readings for so long, the clock of the sensor was set back.
CLOCK_SET_BACK_MS = 600_000

# What a reading is. These are no enum, because looking up a member takes as long as placing a reading.
IN_ORDER = 0  # it counts at its own time
AT_ARRIVAL = 1
LATE = 2  # its time is older than that of another reading, which may have had other fields
OUTDATED = 3  # its gateway has stored it before the newest reading, and one of the two has no time that counts


@dataclass(slots=True)
class SensorClock:
    """The times of one topic. It is stored with its fields in this order."""

    # The newest reading.
    moment_ms: int = 0
    time_ms: int = 0  # at which it counts
    arrival_ms: int = 0
    origin: int = 0
    is_at_arrival: bool = False
    # The sensor's own clock.
    own_ms: int = 0  # the newest time that it has shown
    skew_ms: int = 0
    shown_ms: int = 0  # the last time that it has shown
    shown_at_ms: int = 0  # the arrival of the first reading with that time
    late_ms: int | None = None  # the commit time since which all readings were late
    # The last pauses between two readings, the newest first.
    pause_ms: int = 0
    second_pause_ms: int = 0
    third_pause_ms: int = 0

    @property
    def usual_pause_ms(self) -> int:
        """The usual time between two readings: a median, which one outage doesn't change."""
        return int(median((self.pause_ms, self.second_pause_ms, self.third_pause_ms)))

    def place(self, time_ms: int, arrival_ms: int, commit_ms: int, origin: int) -> int:
        """Take the next reading, and return what it is. Unless it is late or outdated, it is now the newest one."""
        if origin & WILL:
            is_at_arrival = True
        elif time_ms == self.shown_ms:
            # A list that begins with the last reading of the one before comes from a clock that runs.
            is_at_arrival = not origin & FOLLOWED and is_standing_still(self.shown_at_ms, arrival_ms)
        else:
            self.shown_ms, self.shown_at_ms = time_ms, arrival_ms
            # A reading that has no time but its commit time is never late, even if this broker's clock was set back.
            is_at_arrival = time_ms < self.own_ms and time_ms == arrival_ms and not origin

        if (is_at_arrival or self.is_at_arrival) and self._is_outdated(arrival_ms, commit_ms, origin):
            return OUTDATED
        if is_at_arrival:
            time_ms, moment_ms = arrival_ms, self.moment_at(arrival_ms)
        else:
            moment_ms = time_ms + self.skew_ms
            if time_ms < self.own_ms:
                if not self._is_set_back(commit_ms):
                    return LATE
                moment_ms = self.moment_ms
            elif self.is_at_arrival:
                moment_ms = self.moment_at(arrival_ms)
            self.own_ms, self.skew_ms, self.late_ms = time_ms, moment_ms - time_ms, None

        self.third_pause_ms, self.second_pause_ms = self.second_pause_ms, self.pause_ms
        self.pause_ms = moment_ms - self.moment_ms
        self.moment_ms, self.time_ms, self.arrival_ms = moment_ms, time_ms, arrival_ms
        self.origin, self.is_at_arrival = origin, is_at_arrival
        return AT_ARRIVAL if is_at_arrival else IN_ORDER

    def _is_outdated(self, arrival_ms: int, commit_ms: int, origin: int) -> bool:
        """Only a gateway changes the order of messages, when it sends its live ones first."""
        return bool(origin & FORWARDED) and arrival_ms < self.arrival_ms and not self._is_set_back(commit_ms)

    def _is_set_back(self, commit_ms: int) -> bool:
        if self.late_ms is None:
            self.late_ms = commit_ms
        return commit_ms - self.late_ms >= CLOCK_SET_BACK_MS

    def moment_at(self, arrival_ms: int) -> int:
        """Return the moment that the topic has reached at a later time of the broker's or the gateway's clock."""
        return self.moment_ms + max(0, arrival_ms - self.arrival_ms)
