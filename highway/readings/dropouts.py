"""Classify the drops of a counter as resets or dropouts.

A drop is a reset, unless the counter moves in small steps and returns to where it was with its next change, as when a
meter's reader sends 0 during a reboot. The return alone is not enough evidence: a rain gauge sends 0, 0.2, 0, 0.2.

A *dip* is a drop with such a return. A *step* is any change outside a dip. The last step before a dip decides, or else
the first step after it.

A counter's opening zeros may come from a reboot too, but no earlier value proves it. So a sudden jump from them counts,
and is reported as a reset. It is no step.
"""

import math
from collections.abc import Generator, Iterator, Sequence
from itertools import compress, repeat
from operator import gt, ne
from typing import NamedTuple

# A fall below this fraction of the previous value is a drop. A smaller fall is a correction by the meter.
_DROP_SHARE = 0.9
_SMALL_STEP_SHARE = 0.01
# The step of a counter whose only change is one dip or one jump. Without it, a reboot would book an idle meter's whole
# count.
_ASSUMED_STEP = 1
_SUDDEN = 10  # a jump is sudden if it is this many times as large as the next step
_ROWS_AT_ONCE = 2000  # about 0.1 ms of work


class _Dip(NamedTuple):
    """A drop after which the counter returns to its previous value."""

    rows: range
    is_dropout: bool


class Drops:
    """Finds the resets and dropouts among a counter's values, which are sorted by time. A row is an index of a value."""

    def __init__(self, values: Sequence[float]) -> None:
        self._values = values
        self._last_dip: _Dip | None = None
        self._boot_end = 0  # the row of a sudden jump from opening zeros
        self._step_after_boot = math.inf
        self.dropouts: list[range] = []
        self.resets: list[int] = []  # the row after each reset
        # The rows, up to the last return, in which values before the first row might reveal or disprove a dropout.
        self.doubtful = range(0)
        self.open = range(0)  # the same for values after the last row

    def find(self) -> Iterator[None]:
        """Fill the attributes. Yield after each short piece of work, so that the caller can pause."""
        self.doubtful = yield from self._doubtful_start()
        yield from self._find_boot()
        for first in range(1, len(self._values), _ROWS_AT_ONCE):
            part = list(self._values[first - 1 : first + _ROWS_AT_ONCE])
            for row in compress(range(first, len(self._values)), map(gt, part, part[1:])):
                if _is_drop(self._values[row - 1], self._values[row]):
                    yield from self._classify(row)
            yield

    def _find_boot(self) -> Iterator[None]:
        """Note a sudden jump from opening zeros as a reset."""
        values = self._values
        jump = (yield from self._next_change(0)) if values and not values[0] else None
        if jump is None:
            return
        row = yield from self._next_change(jump)
        step = _ASSUMED_STEP if row is None else (yield from self._next_step(row))
        if row is None or self.open:  # a later step would decide on the jump too
            self.open = range(jump, max(jump + 1, self.open.stop))
        if _SUDDEN * step <= values[jump]:
            self._boot_end = jump
            self._step_after_boot = step
            self.resets.append(jump)

    def _classify(self, row: int) -> Iterator[None]:
        before, low = self._values[row - 1], self._values[row]
        end = yield from self._next_change(row)
        if end is None:
            if (yield from self._has_small_step(row, len(self._values))):
                self.open = range(row, len(self._values) + 1)
        elif _is_return(before, self._values[end]):
            is_dropout = yield from self._has_small_step(row, end)
            self._last_dip = _Dip(range(row, end), is_dropout)
            if is_dropout:
                self.dropouts.append(range(row, end))
                return
        if low >= 0:  # no counter restarts below 0
            self.resets.append(row)

    def _has_small_step(self, row: int, end: int) -> Generator[None, None, bool]:
        """Return whether the step that decides on the drop at `row` is small. The drop lasts until `end`."""
        before = self._values[row - 1]
        earlier = yield from self._first_other(before, range(row - 2, -1, -1))
        if earlier is None:
            self.doubtful = range(row, end + 1)
            return _is_small_step((yield from self._next_step(row)), before)
        if earlier + 1 in self.doubtful:
            self.doubtful = range(self.doubtful.start, end + 1)
        # The return from a dip says nothing about the counter's pace, so consecutive dips are all of one kind.
        if self._last_dip is not None and earlier in self._last_dip.rows:
            return self._last_dip.is_dropout
        step = self._step_after_boot if earlier < self._boot_end else before - self._values[earlier]
        return _is_small_step(step, before)

    def _next_step(self, first_row: int) -> Generator[None, None, float]:
        """Return the size of the first step from the change at `first_row` on.

        If the values end first, set `open`. Several changes without a step give infinity, which makes the dips resets.
        """
        values = self._values
        dips = 0
        row = first_row
        while _is_drop(values[row - 1], values[row]):
            end = yield from self._next_change(row)
            if end is None:
                self.open = range(first_row, len(values) + 1)
            if end is None or not _is_return(values[row - 1], values[end]):
                break
            dips += 1
            following = yield from self._next_change(end)
            if following is None:
                self.open = range(first_row, end + 1)
                is_only_change = dips == 1 and values[first_row - 1] == values[0]
                return _ASSUMED_STEP if is_only_change else math.inf
            row = following
        return abs(values[row] - values[row - 1])

    def _doubtful_start(self) -> Generator[None, None, range]:
        """Return the rows that may end a dropout, if the first change is a single jump. Two are a start from 0."""
        values = self._values
        second = (yield from self._next_change(0)) if values else None
        if second is None or not _is_drop(values[second], values[0]):
            return range(0)
        third = yield from self._next_change(second)
        if third is not None and _is_drop(values[third], values[second]):
            return range(0)
        # A counter grows by at most 1% during a dropout. If that is less than a step, only the jump itself matters.
        step = _ASSUMED_STEP if third is None else min(_ASSUMED_STEP, abs(values[third] - values[second]))
        first = 0 if _is_small_step(step, values[second]) else second
        return range(first, second + 1)

    def _next_change(self, row: int) -> Generator[None, None, int | None]:
        return self._first_other(self._values[row], range(row + 1, len(self._values)))

    def _first_other(self, value: float, rows: range) -> Generator[None, None, int | None]:
        """Return the first of `rows` that doesn't have `value`. An idle counter can repeat a value a million times."""
        for start in range(0, len(rows), _ROWS_AT_ONCE):
            yield
            part = rows[start : start + _ROWS_AT_ONCE]
            are_other = map(ne, map(self._values.__getitem__, part), repeat(value))
            if (row := next(compress(part, are_other), None)) is not None:
                return row
        return None


def _is_drop(before: float, value: float) -> bool:
    return value < _DROP_SHARE * before


def _is_return(before: float, after: float) -> bool:
    return after >= before and _is_small_step(after - before, before)


def _is_small_step(step: float, value: float) -> bool:
    return abs(step) <= _SMALL_STEP_SHARE * value
