"""Find the outages of a sensor that reports at a fixed interval, so that a total with a hole is marked as partial.

A sensor that reports events, such as a rain gauge, has no interval, and its pauses are no outages. The interval is
measured for each group of neighbouring readings, because it may change within a range. Nor are the pauses of a
schedule outages, such as the nights of a solar inverter.

The memory grows with the outages and not with the readings: only the stretches that have readings are kept.
"""

from array import array
from collections.abc import Iterator, Sequence
from itertools import pairwise
from operator import sub
from typing import NamedTuple

_GROUP = 64  # readings whose pauses give one interval
_LEAST_PAUSES = 3  # fewer show no interval
_JITTER = 1.25  # about equal pauses differ by at most this factor
_OUTAGE_INTERVALS = 2.5  # two readings in a row are missing; a single one may only be late
_LEAST_OUTAGE_MS = 60_000  # a shorter pause may be a reconnect, after which the device sends what it has buffered
_SCHEDULE_SPELLS = 4  # this many equally long spells of readings in a row show a schedule
_SCHEDULE_JITTER = 1.1


class Outage(NamedTuple):
    """The times of the readings before and after an outage, and the sensor's interval there."""

    before_ms: int
    after_ms: int
    interval_ms: int

    @property
    def length_ms(self) -> int:
        """The time that the missing readings stand for."""
        return self.after_ms - self.before_ms - self.interval_ms


class _Stretch(NamedTuple):
    """A time without an outage."""

    first_ms: int
    last_ms: int
    interval_ms: int  # 0 if the readings have none


class Outages:
    """Collects the times of a series' readings. Runs may come in any order, so backfill closes an outage."""

    def __init__(self) -> None:
        self._ungrouped = array("q")
        self._stretches: list[_Stretch] = []

    def add(self, times: Sequence[int]) -> None:
        """Add a non-empty run that is sorted by time."""
        if isinstance(times, range) and len(times) >= 2 * _GROUP:  # a history block without jitter
            self._keep(_Stretch(times[0], times[-1], times.step))
            times = times[-_GROUP:]  # a short run that follows needs these neighbours to show its interval
        if len(self._ungrouped) + len(times) < 2 * _GROUP:
            self._ungrouped.extend(times)
            return
        ascending = [*self._ungrouped, *times]
        ascending.sort()
        start, end = 0, len(ascending) // _GROUP * _GROUP - _GROUP  # the last group stays, so that it is never short
        while (start := self._keep_complete(ascending, start, end)) < end:
            for stretch in _stretches_of(ascending[start : start + _GROUP]):
                self._keep(stretch)
            start += _GROUP
        self._ungrouped = array("q", ascending[end:])

    def _keep_complete(self, times: list[int], start: int, end: int) -> int:
        """Keep the groups from row `start` on that have all readings for the last interval, and return the next row.

        Most groups do, and two of their times show it.
        """
        interval_ms = self._stretches[-1].interval_ms if self._stretches else 0
        row = start
        while row < end and abs(times[row + _GROUP] - times[row] - _GROUP * interval_ms) < interval_ms:
            row += _GROUP
        if row > start:
            self._keep(_Stretch(times[start], times[row - 1], interval_ms))
        return row

    def _keep(self, stretch: _Stretch) -> None:
        if self._stretches and _continues(last := self._stretches[-1], stretch):
            self._stretches[-1] = last._replace(last_ms=stretch.last_ms)
        else:
            self._stretches.append(stretch)

    def find(self) -> list[Outage]:
        """Return the outages between the first and the last reading, in the order of their times."""
        stretches = sorted([*self._stretches, *_stretches_of(sorted(self._ungrouped))])
        chains: list[list[Outage]] = []  # within a chain, only single readings separate the outages
        for outage in _between(stretches):
            if chains and chains[-1][-1].after_ms == outage.before_ms:
                chains[-1].append(outage)
            else:
                chains.append([outage])
        # Evenly spaced readings are the start or the end of a longer interval.
        outages = [one for chain in chains if not _interval_of([one.length_ms for one in chain]) for one in chain]
        return _unscheduled(outages, stretches)


def _interval_of(pauses_ms: list[int]) -> int:
    """Return the median pause if the middle half of the pauses are about equal; otherwise 0."""
    ascending = sorted(filter(None, pauses_ms))
    if len(ascending) < _LEAST_PAUSES:
        return 0
    quarter = len(ascending) // 4
    return ascending[len(ascending) // 2] if _are_alike(ascending[quarter], ascending[-1 - quarter]) else 0


def _are_alike(one_ms: int, other_ms: int) -> bool:
    return max(one_ms, other_ms) <= _JITTER * min(one_ms, other_ms)


def _longest_pause_ms(interval_ms: int) -> float:
    """Return the longest pause that is no outage."""
    return max(_LEAST_OUTAGE_MS, _OUTAGE_INTERVALS * interval_ms)


def _stretches_of(times: list[int]) -> list[_Stretch]:
    """Cut a group of ascending times at its outages."""
    if not times:
        return []
    pauses_ms = list(map(sub, times[1:], times))
    interval_ms = _interval_of(pauses_ms)
    longest_ms = _longest_pause_ms(interval_ms)
    has_outage = interval_ms and max(pauses_ms) > longest_ms
    cuts = [row for row, pause_ms in enumerate(pauses_ms, 1) if pause_ms > longest_ms] if has_outage else []
    return [_Stretch(times[start], times[end - 1], interval_ms) for start, end in pairwise([0, *cuts, len(times)])]


def _continues(earlier: _Stretch, later: _Stretch) -> bool:
    pause_ms = later.first_ms - earlier.last_ms
    is_near = not later.interval_ms or pause_ms <= _longest_pause_ms(later.interval_ms)
    return pause_ms >= 0 and is_near and _are_alike(earlier.interval_ms, later.interval_ms)


def _between(stretches: list[_Stretch]) -> Iterator[Outage]:
    """Yield the outages between sorted stretches, which may overlap."""
    newest = _Stretch(0, 0, 0)
    for stretch in stretches:
        interval_ms = max(newest.interval_ms, stretch.interval_ms)
        are_regular = newest.interval_ms and stretch.interval_ms
        if are_regular and stretch.first_ms - newest.last_ms > _longest_pause_ms(interval_ms):
            yield Outage(newest.last_ms, stretch.first_ms, interval_ms)
        if stretch.last_ms >= newest.last_ms:
            newest = stretch


def _unscheduled(outages: list[Outage], stretches: list[_Stretch]) -> list[Outage]:
    """Return the outages, except those that separate several equally long spells of readings."""
    if len(outages) < _SCHEDULE_SPELLS - 1:
        return outages
    inner_ms = [later.before_ms - earlier.after_ms for earlier, later in pairwise(outages)]
    # The range may have shortened the first and the last spell.
    first_ms = max(inner_ms[0], outages[0].before_ms - stretches[0].first_ms)
    last_ms = max(inner_ms[-1], stretches[-1].last_ms - outages[-1].after_ms)
    spells_ms = [first_ms, *inner_ms, last_ms]
    scheduled: set[Outage] = set()
    for row in range(len(spells_ms) - _SCHEDULE_SPELLS + 1):
        neighbours_ms = spells_ms[row : row + _SCHEDULE_SPELLS]
        if max(neighbours_ms) <= max(_LEAST_OUTAGE_MS, _SCHEDULE_JITTER * min(neighbours_ms)):
            scheduled.update(outages[row : row + _SCHEDULE_SPELLS - 1])
    return [outage for outage in outages if outage not in scheduled]
