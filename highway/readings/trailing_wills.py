"""Apply the rule of the module `wills` to a will at the end of a run, whose device returns in the next run.

The will's block may have been stored before the device returned, so this happens whenever held values are computed.
A block doesn't keep arrival times, which would tell a clock that is behind from backfill. A will therefore moves by
at most CLOCK_TOLERANCE_MS here.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field

from highway.descriptions import Description

from .decoding import COMMIT_TIME, location_of
from .held_events import Event, Events
from .runs import Run
from .times import CLOCK_TOLERANCE_MS, to_time_ms, zone_named
from .wills import ONLINE_PATH, is_death

type Place = tuple[int, ...]  # see `Run.place`


def count_trailing_wills(run: Run, description: Description) -> int:
    """Return how many of a run's last readings are wills. A block shows that only by their payloads."""
    keys = description.time_keys
    if keys.path is None or description.time_field == COMMIT_TIME:
        return 0
    timestamps, zone = run.values(location_of(keys.path)), zone_named(keys.time_zone)
    first = len(run.times)
    while first and run.times[first - 1] >= run.times[-1] - CLOCK_TOLERANCE_MS:
        time_ms = run.times[first - 1]
        if to_time_ms(timestamps[first - 1], keys.time_format, zone, time_ms) == time_ms:
            break
        first -= 1
    online = run.values(ONLINE_PATH) if first < len(run.times) else ()
    for row in reversed(range(first, len(run.times))):
        own_row = slice(run.first_row + row, run.first_row + row + 1)
        if not is_death(online[row], is_undated=bool(run.source.undated_among(own_row))):
            return len(run.times) - row - 1
    return len(run.times) - first


@dataclass(slots=True)
class _Edges:
    """The beginning and the end of the runs at one place."""

    first_ms: int | None = None  # the time of the first reading that isn't a will
    last_ms: int = 0  # the time of the last such reading
    wills: list[Event] = field(default_factory=list)  # those after that reading

    def take_wills(self, next_ms: int | None) -> Iterator[Events]:
        """Remove and yield each will. `next_ms` is the time of the next reading, if there is one."""
        wills, self.wills = self.wills, []
        for time_ms, flags, value in wills:
            if next_ms is not None and max(self.last_ms, time_ms - CLOCK_TOLERANCE_MS) <= next_ms < time_ms:
                yield Events.of_one(next_ms, flags, value)
            else:
                yield Events.of_one(time_ms, flags, value)


class TrailingWills:
    """Holds back the wills at the end of one topic's runs, until the reading that was stored next is known."""

    def __init__(self) -> None:
        self._edges: dict[Place, _Edges] = {}

    def add(self, events: Events, will_count: int, place: Place) -> Iterator[Events]:
        """Take a run that ends with `will_count` wills, and yield the events that are final, in their stored order."""
        edges = self._edges.setdefault(place, _Edges())
        readings, wills = events.split(len(events.times) - will_count)
        if readings.times:
            yield from edges.take_wills(readings.times[0])
            yield readings
            edges.first_ms = edges.first_ms or readings.times[0]
            edges.last_ms = readings.times[-1]
        elif edges.wills and edges.wills[0][0] < wills.times[0] - 2 * CLOCK_TOLERANCE_MS:
            yield from edges.take_wills(None)  # otherwise, a topic with nothing but wills would fill the memory
        edges.wills += wills.rows()

    def finish(self) -> Iterator[tuple[Events, Place]]:
        """Yield the remaining wills, after all runs were added."""
        next_ms = None
        for place in sorted(self._edges, reverse=True):
            edges = self._edges[place]
            for will in edges.take_wills(next_ms):
                yield will, place
            next_ms = edges.first_ms or next_ms
