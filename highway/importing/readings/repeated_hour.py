"""Resolve local times in the hour that occurs twice when daylight saving time ends.

The order of each sensor's rows shows whether a row belongs to the hour's first or second occurrence (pass). The
decision waits until the whole file is read, because the file may list the newest reading first.
"""

from collections import defaultdict
from collections.abc import Iterator
from datetime import date
from itertools import groupby
from typing import NamedTuple

from .table import UnusableFileError


class AmbiguousTime(NamedTuple):
    """A row whose local time occurs twice."""

    line: int
    first_ms: int
    second_ms: int


class RepeatedHours:
    """Resolves one sensor's ambiguous local times from the order of its rows."""

    def __init__(self) -> None:
        self._by_day: defaultdict[date, list[AmbiguousTime]] = defaultdict(list)
        self._previous_ms: int | None = None
        self._oldest_ms: int | None = None  # the earliest time among the rows outside repeated hours
        self._direction = 0  # forward steps minus backward steps; negative if the newest row comes first
        # Set by `second_passes`: the first line of each repeated hour whose rows couldn't be assigned to a pass.
        self.undecided: list[int] = []

    def add(self, line: int, day: date, first_ms: int, second_ms: int) -> None:
        """Add the next row with its earlier and later possible Unix time. The two differ only in a repeated hour."""
        if self._previous_ms is not None:
            self._direction += (first_ms > self._previous_ms) - (first_ms < self._previous_ms)
        self._previous_ms = first_ms
        if first_ms != second_ms:
            self._by_day[day].append(AmbiguousTime(line, first_ms, second_ms))
        elif self._oldest_ms is None or first_ms < self._oldest_ms:
            self._oldest_ms = first_ms

    def second_passes(self) -> Iterator[AmbiguousTime]:
        """Yield the rows that belong to the second occurrence of a repeated hour. Raises UnusableFileError."""
        for rows in self._by_day.values():
            yield from self._second_pass(rows if self._direction >= 0 else rows[::-1])

    def _second_pass(self, rows: list[AmbiguousTime]) -> list[AmbiguousTime]:
        steps_back = [index for index in range(1, len(rows)) if rows[index].first_ms < rows[index - 1].first_ms]
        if len(steps_back) > 1:
            what = "the time is ambiguous: this hour occurs twice when summer time ends, and its rows aren't in order"
            raise UnusableFileError(what, "put them in order, or add their UTC offsets", rows[steps_back[1]].line)
        if steps_back:
            return rows[steps_back[0] :]
        # If each time occurs an even number of times, the second half of its rows is the second pass. An hourly logger
        # writes 02:00 twice in a row, and so does a sheet that was sorted by local time.
        groups = [list(group) for _, group in groupby(rows, key=lambda row: row.first_ms)]
        if all(len(group) % 2 == 0 for group in groups):
            return [row for group in groups for row in group[len(group) // 2 :]]
        if self._oldest_ms is not None and self._oldest_ms > rows[-1].second_ms:  # the file begins in the second pass
            return rows
        self.undecided.append(rows[0].line)
        return []
