"""What each reading says about a held value: its field's quality, and whether the device is online.

The module `holding` has the rules that turn these events into durations.
"""

from array import array
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress
from typing import Any, NamedTuple

from .quality import QualityReader
from .runs import Run
from .values import is_missing, to_level, to_text
from .wills import ONLINE_PATH

# The flags of an event. They are plain integers, because a query may test millions of them.
OMITTED = 0
GOOD_VALUE = 1
BAD_VALUE = 2
ONLINE = 4
OFFLINE = 8
ANY_VALUE = GOOD_VALUE | BAD_VALUE

type Event = tuple[int, int, float]  # Unix time in ms, flags, and the value if it is good


class Events(NamedTuple):
    """Events as columns, sorted by time. Each takes 17 bytes."""

    times: array[int]
    flags: bytearray
    values: array[float]

    @classmethod
    def of_one(cls, time_ms: int, flags: int, value: float) -> Events:
        return cls(array("q", [time_ms]), bytearray([flags]), array("d", [value]))

    def split(self, row: int) -> tuple[Events, Events]:
        """Return the events before `row`, and the others."""
        times, flags, values = self
        return Events(times[:row], flags[:row], values[:row]), Events(times[row:], flags[row:], values[row:])

    def rows(self) -> Iterator[Event]:
        return zip(self.times, self.flags, self.values, strict=True)

    def extend(self, later: Events) -> None:
        self.times.extend(later.times)
        self.flags.extend(later.flags)
        self.values.extend(later.values)


def events_of(run: Run, numbers: Sequence[float | None], bad_rows: Sequence[int]) -> Events:
    """Return an event for each reading. `numbers` has None where a reading has no good value."""
    flags = bytearray([OMITTED if number is None else GOOD_VALUE for number in numbers])
    for row in bad_rows:
        flags[row] = BAD_VALUE
    for row, online in enumerate(run.values(ONLINE_PATH)):
        if online is True:
            flags[row] |= ONLINE
        elif online is False and flags[row] == OMITTED:  # with a value, `online` may describe something else
            flags[row] = OFFLINE
    return Events(array("q", run.times), flags, array("d", [number or 0 for number in numbers]))


def find_bad_rows(run: Run, numbers: Sequence[float | None], reader: QualityReader) -> list[int]:
    """Return the indexes of the readings that have no number although they send the field."""
    if None not in numbers:
        return []
    paths = reader.needed_paths
    contents = run.contents(paths)
    rows: Iterable[int] = range(len(contents))
    if paths is not None:
        # Most readings omit a field that rarely changes. From a block, those come empty, and need no closer look.
        rows = compress(rows, contents)
    return [row for row in rows if numbers[row] is None and reader.is_sent(contents[row])]


def compare(equals: str, kind: str, numbers: Sequence[float | None], values: Sequence[Any]) -> list[bool | None]:
    """Return whether each reading's value is `equals`, or None where it has no good value.

    `values` are those before the conversion to `numbers`. Unless the field's type, `kind`, is text, numbers and
    booleans are compared as a chart shows them: `1` also matches 1.0, true and "ON".
    """
    if kind == "text":
        return [None if text is None else text == equals for text in map(to_text, values)]
    level = to_level(equals)
    if level is None:
        return [None if is_missing(value) else to_text(value) == equals for value in values]
    if kind == "json":  # without a configured type, a text among numbers is a state too, as in the codes 0 and E4
        return [None if is_missing(value) else number == level for number, value in zip(numbers, values, strict=True)]
    return [None if number is None else number == level for number in numbers]
