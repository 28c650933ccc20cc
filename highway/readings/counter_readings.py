"""Collect the readings of a counter, within a queried range and on both sides of it."""

from array import array
from collections.abc import Iterable, Sequence
from itertools import compress, islice
from operator import itemgetter, ne
from typing import Any, NamedTuple

from .selection import NO_END

type Reading = tuple[int, float]  # Unix time in ms, value


class Reach(NamedTuple):
    """How much of a counter's past and future is kept beside a range.

    The nearest reading is always kept. After the range, the distance counts from the counter's first change, because
    only that change tells an idle counter from one in a long dropout.
    """

    distance_ms: int
    readings: int


NEAR = Reach(86_400_000, 8)  # enough to recognise most dropouts, and to suspect the others
FAR = Reach(NO_END, 512)  # enough for an idle counter that has had a dropout every night for four months


class PackedReadings:
    """Readings in arrays, in the order in which they were added."""

    __slots__ = ("_is_sorted", "newest_ms", "times", "values")

    def __init__(self) -> None:
        self.newest_ms = 0
        self.times = array("q")
        self.values: array[Any] = array("q")
        self._is_sorted = True

    @property
    def has_floats(self) -> bool:
        return self.values.typecode == "d"

    def add(self, times: Sequence[int], values: Sequence[float]) -> None:
        """Add a non-empty run that is sorted by time."""
        self._is_sorted &= times[0] >= self.newest_ms
        self.newest_ms = max(self.newest_ms, times[-1])
        self.times.extend(times)
        count = len(self.values)
        try:
            self.values.extend(values)
        # Switch from exact integers to floats at the first value that isn't a 64-bit integer.
        except TypeError, OverflowError:
            self.values = array("d", [*self.values[:count], *values])

    def use_floats(self) -> None:
        """Convert the values now. Adding an array of the same type is then a quick copy."""
        if not self.has_floats:
            self.values = array("d", self.values)

    def sort(self) -> None:
        """Sort by time. Readings with the same time keep their order."""
        if self._is_sorted:
            return
        order = sorted(range(len(self.times)), key=self.times.__getitem__)
        self.times = array("q", map(self.times.__getitem__, order))
        self.values = array(self.values.typecode, map(self.values.__getitem__, order))
        self._is_sorted = True


class OutsideReadings:
    """The nearest readings on one side of a range. Of a repeated value, only the first and the last reading are kept."""

    def __init__(self, edge_ms: int, reach: Reach, *, is_earlier: bool) -> None:
        self._edge_ms = edge_ms
        self._reach = reach
        self._direction = -1 if is_earlier else 1
        self._nearest_first: list[Reading] = []

    def __len__(self) -> int:
        return len(self._nearest_first)

    @property
    def nearest_ms(self) -> int | None:
        return self._nearest_first[0][0] if self._nearest_first else None

    @property
    def limit_ms(self) -> int | None:
        """The time beyond which no reading is needed; None until that is known. It only moves towards the range."""
        if not self._nearest_first:
            return None
        nearest = self._nearest_first[0]
        if self._direction < 0:
            distance_ms = max(self._distance_ms(nearest), self._reach.distance_ms)
        elif change := next((one for one in self._nearest_first if one[1] != nearest[1]), None):
            distance_ms = self._distance_ms(change) + self._reach.distance_ms
        else:
            return None
        if len(self._nearest_first) == self._reach.readings:
            distance_ms = min(distance_ms, self._distance_ms(self._nearest_first[-1]))
        return self._edge_ms + self._direction * distance_ms

    def add(self, times: Sequence[int], values: Sequence[float]) -> None:
        """Add a non-empty run that is sorted by time."""
        direction = self._direction
        added = self._nearest_of(times[::direction], values[::direction])
        by_time = sorted(self._nearest_first[::direction] + added[::direction], key=itemgetter(0))
        self._nearest_first = self._nearest_of(*zip(*by_time[::direction], strict=True))

    def packed(self) -> PackedReadings:
        """Return the readings up to `limit_ms`. Beyond that time, the search may have skipped some."""
        packed = PackedReadings()
        kept = self._nearest_first
        if (limit_ms := self.limit_ms) is not None:
            kept = [one for one in kept if self._distance_ms(one) <= abs(limit_ms - self._edge_ms)]
        if kept:
            packed.add(*zip(*kept[:: self._direction], strict=True))
        return packed

    def _distance_ms(self, reading: Reading) -> int:
        return abs(reading[0] - self._edge_ms)

    def _nearest_of(self, times: Sequence[int], values: Sequence[float]) -> list[Reading]:
        """Return the readings to keep, out of some that are sorted by their distance from the range."""
        changes: Iterable[int] = compress(range(1, len(values)), map(ne, values, values[1:]))
        rows = {0, len(values) - 1}
        for row in islice(changes, self._reach.readings):
            rows.update((row - 1, row))
        return [(times[row], values[row]) for row in sorted(rows)[: self._reach.readings]]
