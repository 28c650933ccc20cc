"""Find the periods in which a series is corrected or marked bad, from the descriptions that `variants` gives them.

A topic's readings may lie in several logs, each with its own corrections. Where a period also has readings that were
read in another way, only the time of its own readings counts.
"""

from collections.abc import Iterable, Iterator

from highway.descriptions import NOTHING_VALID, DescribedField, Description

from . import variants
from .runs import Run
from .selection import NO_END, Period


def _corrected(description: Description, topic: bytes, name: str) -> Iterator[tuple[Period, DescribedField]]:
    configured = description.field(name)
    for from_ms, until_ms, one in variants.periods(variants.of_topic(description, topic)):
        if configured and (field := one.field(name)) and field != configured:
            yield Period(from_ms, until_ms), field


class CorrectedPeriods:
    """The corrected periods of one field of one topic. Add all its runs, in any order."""

    def __init__(self, topic: bytes, name: str, present: Description, others: Iterable[Description]) -> None:
        """The corrections of the topic's `present` log count even without readings, unlike those of `others`."""
        self._name = name
        self._present = set(_corrected(present, topic, name))
        self._possible = self._present.union(*(_corrected(one, topic, name) for one in others))
        self._read: dict[tuple[Period, DescribedField], Period] = {}  # the time of each period's own readings
        self._shared: set[tuple[Period, DescribedField]] = set()  # the periods that have other readings
        self.oldest_ms = NO_END

    def add(self, run: Run, description: Description) -> None:
        self.oldest_ms = min(self.oldest_ms, run.times[0])
        for period, field in self._possible:
            times = run.within(*period).times
            if times and field != description.field(self._name):
                self._shared.add((period, field))
            elif times:
                from_ms, until_ms = self._read.get((period, field), (NO_END, 0))
                self._read[period, field] = Period(min(from_ms, times[0]), max(until_ms, times[-1] + 1))

    def within(self, from_ms: int, until_ms: int) -> list[tuple[int, int, bool]]:
        """Return (start, end, whether it is marked bad) in order, clipped to a range. Adjacent periods are joined."""
        found = list((self._present | self._read.keys()) - self._shared)
        found += [(self._read[period, field], field) for period, field in self._shared & self._read.keys()]
        joined: list[tuple[int, int, bool]] = []
        for (start, end), is_bad in sorted((period, field.valid == NOTHING_VALID) for period, field in found):
            if joined and joined[-1][1] >= start and joined[-1][2] == is_bad:
                joined[-1] = joined[-1][0], max(joined[-1][1], end), is_bad
            else:
                joined.append((start, end, is_bad))
        clipped = ((max(start, from_ms), min(end, until_ms), is_bad) for start, end, is_bad in joined)
        return [(start, end, is_bad) for start, end, is_bad in clipped if start < end]
