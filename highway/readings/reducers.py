"""Reduce the numbers of a topic to the points of a chart: few points, however many readings there were.

Numbers come in runs. A run is sorted by time, so `bisect` finds the part of each interval, and `min`, `max` and `sum`
reduce it without a step of Python for each reading. Runs may come in any order, and overlap.
"""

import math
import sys
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, MutableSequence, Sequence
from contextlib import suppress
from datetime import UTC, tzinfo
from functools import partial
from itertools import compress
from operator import gt, itemgetter
from typing import NamedTuple, Protocol, TypeAlias

from .times import calendar_start_ms, step_start_ms

Point: TypeAlias = tuple[float, int]  # value, Unix time in ms

INCREASE = "increase"
AGGREGATES = ("mean", "min", "max", "last", "count", "sum", INCREASE)
_TIME_BITS = 64
_FEW_READINGS = 5  # of an interval; with fewer, it is quicker to sort a whole run than to cut it
# A counter that falls below this share of its value has begun again at 0. A smaller fall is a correction by the meter.
_RESET_SHARE = 0.9
_PACKED_PER_INTERVAL = 12  # so many readings in arrays take the memory of one interval


class Reducer(Protocol):
    """Makes the points of one series."""

    def __len__(self) -> int:
        """Return the memory in use, in intervals of about 200 bytes."""

    def add(self, times: Sequence[int], values: Sequence[float]) -> None:
        """Add a run of at least one number. Of several with the same time, the one that is added last is the newest."""

    def points(self) -> Iterable[Point]:
        """Return the points in the order of their times."""


class Thinned:
    """The lowest and the highest point of each interval.

    The intervals have the shortest length in ms that is a power of two, and with which there are at most `most`.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._bits = 0  # a time without its lowest so many bits is the number of its interval
        self._found: dict[int, tuple[Point, Point]] = {}

    def __len__(self) -> int:
        return len(self._found)

    def add(self, times: Sequence[int], values: Sequence[float]) -> None:
        self._make_room(times)
        self._merge(self._extremes(times, values))

    def _extremes(self, times: Sequence[int], values: Sequence[float]) -> Iterator[tuple[int, tuple[Point, Point]]]:
        """Yield the number of each interval of a run, and its lowest and highest point.

        Of equal values, the first is the lowest and the last the highest, so a level line spans its interval.
        """
        bits, start, count = self._bits, 0, len(times)
        if count < _FEW_READINGS * ((times[-1] >> bits) - (times[0] >> bits)):
            ascending = sorted(zip(values, times, strict=True))
            intervals = [time_ms >> bits for _, time_ms in ascending]
            highs = dict(zip(intervals, ascending, strict=True))
            lows = dict(zip(reversed(intervals), reversed(ascending), strict=True))
            yield from zip(highs, zip(map(lows.__getitem__, highs), highs.values(), strict=True), strict=True)
            return
        while start < count:
            interval = times[start] >> bits
            end = bisect_left(times, (interval + 1) << bits, start)
            part = list(values[start:end])
            low, high = min(part), max(part)
            low_ms = times[start + part.index(low)]
            part.reverse()
            high_ms = times[end - 1 - part.index(high)]
            yield interval, ((low, low_ms), (high, high_ms))
            start = end

    def _make_room(self, times: Sequence[int]) -> None:
        """Widen the intervals as far as these times need."""
        bits, room = self._bits, self._most - len(self._found)
        if (times[-1] >> bits) - (times[0] >> bits) < room:
            return
        added = {time_ms >> bits for time_ms in times}.difference(self._found)
        if len(added) <= room:
            return
        intervals = [*self._found, *added]

        def fits(more_bits: int) -> bool:
            return len({interval >> more_bits for interval in intervals}) <= self._most

        more_bits = 1 if fits(1) else bisect_left(range(_TIME_BITS), True, key=fits)
        self._bits += more_bits
        narrow, self._found = self._found, {}
        self._merge((interval >> more_bits, pair) for interval, pair in narrow.items())

    def _merge(self, extremes: Iterable[tuple[int, tuple[Point, Point]]]) -> None:
        found = self._found
        for interval, pair in extremes:
            before = found.setdefault(interval, pair)
            if before is not pair:
                (low, high), (other_low, other_high) = before, pair
                found[interval] = (min(low, other_low)), (max(high, other_high))

    def points(self) -> list[Point]:
        return sorted({point for pair in self._found.values() for point in pair}, key=itemgetter(1, 0))


class ThinnedChanges(Thinned):
    """Also the last point of each interval, for values that hold: else a door that was open once would stay open."""

    def __init__(self, most: int) -> None:
        super().__init__(most)
        self._last: dict[int, Point] = {}

    def add(self, times: Sequence[int], values: Sequence[float]) -> None:
        bits = self._bits
        super().add(times, values)
        if self._bits != bits:
            narrow, self._last = self._last, {}
            self._keep_last(narrow.values())
        by_interval = {time_ms >> self._bits: (value, time_ms) for time_ms, value in zip(times, values, strict=True)}
        self._keep_last(by_interval.values())

    def _keep_last(self, points: Iterable[Point]) -> None:
        for value, time_ms in points:
            interval = time_ms >> self._bits
            if interval not in self._last or self._last[interval][1] <= time_ms:
                self._last[interval] = value, time_ms

    def points(self) -> list[Point]:
        last = set(self._last.values())
        return sorted(last.union(super().points()), key=lambda point: (point[1], point in last, point[0]))


class Unthinned:
    """Every point, for a download."""

    def __init__(self) -> None:
        self._found: list[Point] = []

    def __len__(self) -> int:
        return len(self._found)

    def add(self, times: Sequence[int], values: Sequence[float]) -> None:
        self._found += zip(values, times, strict=True)

    def points(self) -> list[Point]:
        return sorted(self._found, key=itemgetter(1))


class Steps(NamedTuple):
    """Steps that begin at multiples of their length in a time zone. Without a length, all times are in one step."""

    length_ms: int | None
    zone: tzinfo = UTC
    calendar_unit: str | None = None  # a key of CALENDAR_STEPS_MS; the steps then follow the calendar instead

    def start_of(self, time_ms: int) -> int:
        """Return when the step of a time begins. The steps must have a length."""
        assert self.length_ms is not None
        if self.calendar_unit is not None:
            return calendar_start_ms(time_ms, self.calendar_unit, self.zone)
        return step_start_ms(time_ms, self.length_ms, self.zone)

    def cut(self, times: Sequence[int]) -> Iterator[tuple[int, slice]]:
        """Yield the start of each step that has some of these sorted times, and their indexes."""
        length_ms = self.length_ms
        if length_ms is None:
            yield 0, slice(0, len(times))
            return
        start = 0
        while start < len(times):
            start_ms = self.start_of(times[start])
            end = bisect_left(times, start_ms + length_ms, start + 1)
            if end > start + 1 and self._is_outside(start_ms, times[end - 1]):
                # The step is a short month, or the clocks have changed. A longer step is simply yielded in parts.
                end = bisect_left(times, True, start + 1, end, key=partial(self._is_outside, start_ms))
            yield start_ms, slice(start, end)
            start = end

    def _is_outside(self, start_ms: int, time_ms: int) -> bool:
        return self.start_of(time_ms) != start_ms

    def point(self, value: float, start_ms: int, newest_ms: int) -> Point:
        """Return the point of a step: at its start, or without a length at the time of the newest reading."""
        return value, newest_ms if self.length_ms is None else start_ms


class Stepped:
    """One of AGGREGATES, other than INCREASE, for each step that has readings. A sum may raise OverflowError."""

    def __init__(self, steps: Steps, aggregate: str) -> None:
        self._steps = steps
        self._aggregate = aggregate
        self._found: dict[int, tuple[float, int, int]] = {}  # start -> result, count, time of the newest reading

    def __len__(self) -> int:
        return len(self._found)

    def add(self, times: Sequence[int], values: Sequence[float]) -> None:
        for start_ms, rows in self._steps.cut(times):
            self._add_to_step(start_ms, values[rows], times[rows.stop - 1])

    def _add_to_step(self, start_ms: int, part: Sequence[float], last_ms: int) -> None:
        result, count, newest_ms = self._found.get(start_ms, (0, 0, last_ms))
        is_first = not count
        count += len(part)
        match self._aggregate:
            case "mean":
                share = len(part) / count
                result += _mean(part) * share - result * share  # their difference could overflow
            case "min":
                result = min(part) if is_first else min(result, *part)
            case "max":
                result = max(part) if is_first else max(result, *part)
            case "last":
                result = part[-1] if last_ms >= newest_ms else result
            case "count":
                result = count
            case "sum":
                result = _checked(sum(part, result))
        self._found[start_ms] = result, count, max(newest_ms, last_ms)

    def points(self) -> list[Point]:
        steps = sorted(self._found.items())
        return [self._steps.point(result, start_ms, newest_ms) for start_ms, (result, _, newest_ms) in steps]


class Increase:
    """How much a counter has grown in each step. The growth between two readings belongs to the step of the later one.

    A late reading can reveal a reset between any two others, so all readings are kept until the end, in arrays.
    """

    def __init__(self, steps: Steps) -> None:
        self._steps = steps
        self._found: dict[int, _Counted] = {}  # by the start of the step
        self._readings = 0
        self.before: Point | None = None

    def __len__(self) -> int:
        return 2 * len(self._found) + self._readings // _PACKED_PER_INTERVAL

    def begin_at(self, value: float, time_ms: int) -> None:
        """Note a reading before all those that are added. The first step grows from the newest of these."""
        if self.before is None or time_ms >= self.before[1]:
            self.before = value, time_ms

    def add(self, times: Sequence[int], values: Sequence[float]) -> None:
        self._readings += len(times)
        for start_ms, rows in self._steps.cut(times):
            if start_ms not in self._found:
                self._found[start_ms] = _Counted()
            self._found[start_ms].add(times[rows], values[rows])

    def points(self) -> Iterator[Point]:
        """Raises OverflowError."""
        previous = [] if self.before is None else [self.before[0]]
        # When the clocks change, a step such as 7m may begin before the one that it follows.
        for start_ms, counted in sorted(self._found.items(), key=lambda step: step[1].newest_ms):
            values = [*previous, *counted.in_order()]
            yield self._steps.point(_checked(_growth(values)), start_ms, counted.newest_ms)
            previous = values[-1:]


class _Counted:
    """The readings of a counter in one step, in the order of their runs."""

    __slots__ = ("_is_sorted", "_times", "_values", "newest_ms")

    def __init__(self) -> None:
        self.newest_ms = 0
        self._times = array("q")
        self._values: MutableSequence[float] = array("q")  # type: ignore[assignment]
        self._is_sorted = True

    def add(self, times: Sequence[int], values: Sequence[float]) -> None:
        self._is_sorted &= times[0] >= self.newest_ms
        self.newest_ms = max(self.newest_ms, times[-1])
        self._times.extend(times)
        count = len(self._values)
        try:
            self._values.extend(values)
        except (TypeError, OverflowError):  # integers keep all their digits, as long as there is no other number
            self._values = array("d", [*self._values[:count], *values])

    def in_order(self) -> Iterable[float]:
        """Return the values in the order of their times."""
        if self._is_sorted:
            return self._values
        order = sorted(range(len(self._times)), key=self._times.__getitem__)
        return map(self._values.__getitem__, order)


def _growth(values: list[float]) -> float:
    """Return how much a counter has grown from its first value to its last one."""
    later = values[1:]
    falls = compress(zip(values, later, strict=False), map(gt, values, later))
    before_resets = [before for before, after in falls if 0 <= after < before * _RESET_SHARE]
    growth = values[-1] - values[0] + sum(before_resets)
    if isinstance(growth, int):
        return growth
    # The difference has no more true digits than the readings: 24342.3 less 24330.1 is 12.2, not 12.200000000000728.
    largest = max(abs(values[0]), abs(values[-1]), abs(growth))
    if not 0 < largest < math.inf:
        return growth
    return round(growth, sys.float_info.dig - 1 - math.floor(math.log10(largest)))


def _mean(values: Sequence[float]) -> float:
    with suppress(OverflowError):
        return math.fsum(values) / len(values)
    return sum(value / len(values) for value in values)


def _checked(number: float) -> float:
    """Raise OverflowError unless JSON can express a number."""
    if not abs(number) <= sys.float_info.max:
        raise OverflowError
    return number
