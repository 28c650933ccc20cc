"""Reduce the readings of a topic to the points of a chart: few points, however many messages there were."""

import sys
from dataclasses import dataclass, field as dataclass_field
from datetime import UTC, tzinfo
from operator import itemgetter
from typing import Any, TypeAlias

from highway.broker.descriptions import SENML, UNDESCRIBED, Description
from highway.clock import END_OF_TIME_MS

from .decoding import MAX_FIELDS, FieldReader, charted_fields, listed_fields, main_field, units_of
from .times import step_start_ms
from .values import is_missing, to_level

Point: TypeAlias = tuple[float, int]  # value, Unix time in ms

AGGREGATES = ("mean", "min", "max", "last", "count", "sum")
_FIELDS_INTERVAL = 64  # the fields of the first so many messages are offered, and then those of one in so many


class Thinned:
    """The lowest and the highest point of each interval. Intervals grow, so that there are never more than `most`."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._interval_ms = 1
        self._found: dict[int, tuple[Point, Point]] = {}

    def __len__(self) -> int:
        return len(self._found)

    def add(self, value: float, time_ms: int) -> None:
        """Add a point. The order doesn't matter."""
        self._put((value, time_ms), (value, time_ms))
        while len(self._found) > self._most:
            self._interval_ms *= 2
            found, self._found = self._found, {}
            for low, high in found.values():
                self._put(low, high)

    def _put(self, low: Point, high: Point) -> None:
        interval = low[1] // self._interval_ms
        before = self._found.get(interval, (low, high))
        self._found[interval] = min(before[0], low), max(before[1], high)

    def points(self) -> list[Point]:
        return sorted({point for pair in self._found.values() for point in pair}, key=lambda point: point[::-1])


class Unthinned:
    """Every point, for a download."""

    def __init__(self) -> None:
        self._found: list[Point] = []

    def __len__(self) -> int:
        return len(self._found)

    def add(self, value: float, time_ms: int) -> None:
        """Add a point. The order only matters among points with the same time."""
        self._found.append((value, time_ms))

    def points(self) -> list[Point]:
        return sorted(self._found, key=itemgetter(1))


class Stepped:
    """One of AGGREGATES for each step that has readings. Steps begin at multiples of their length in a time zone.

    Without a step, there is one point for all readings, at the time of the newest.
    """

    def __init__(self, step_ms: int | None, aggregate: str, zone: tzinfo = UTC) -> None:
        self._zone = zone
        self._step_ms = step_ms
        self._aggregate = aggregate
        self._found: dict[int, tuple[float, int, int]] = {}  # start -> result, count, time of the newest reading

    def __len__(self) -> int:
        return len(self._found)

    def add(self, value: float, time_ms: int) -> None:
        """Add a point. The order only matters for `last`, among points with the same time. Raises OverflowError."""
        start_ms = step_start_ms(time_ms, self._step_ms, self._zone) if self._step_ms else 0
        result, count, newest_ms = self._found.get(start_ms, (value, 0, time_ms))
        count += 1
        match self._aggregate:
            case "mean":
                result += value / count - result / count  # a sum could overflow
            case "min":
                result = min(result, value)
            case "max":
                result = max(result, value)
            case "last":
                result = value if time_ms >= newest_ms else result
            case "count":
                result = count
            case "sum":
                result = result + value if count > 1 else value
                if abs(result) > sys.float_info.max:
                    raise OverflowError
        self._found[start_ms] = result, count, max(newest_ms, time_ms)

    def points(self) -> list[Point]:
        steps = sorted(self._found.items())
        return [(result, start_ms if self._step_ms else newest_ms) for start_ms, (result, _, newest_ms) in steps]


@dataclass
class Series:
    """The values of one field of one topic. Without `field`, the first message that has a number decides."""

    reduced: Thinned | Unthinned | Stepped
    field: str | None
    counts_messages: bool = False  # every message that isn't empty is a point
    horizon_ms: int = END_OF_TIME_MS  # a later reading isn't the last one
    messages: int = 0
    missing: int = 0  # messages without the field
    unconverted: int = 0  # messages in which it is no number, or has another unit
    last: Point | None = None
    fields: tuple[str, ...] = ()  # that a user could choose instead
    units: dict[str, str] = dataclass_field(default_factory=dict)  # by field
    _description: Description = UNDESCRIBED  # of the last message
    _reader: FieldReader | None = None
    _sent_unit: str | None = None  # in SenML, of the first number that has one

    def add(self, content: Any, time_ms: int, description: Description = UNDESCRIBED) -> None:
        """Add the parsed payload of a reading."""
        is_other_log = description is not self._description
        if is_other_log:
            self._description, self._reader = description, None
        value, is_there = self._find(content, time_ms)
        if is_other_log or self.messages < _FIELDS_INTERVAL or not self.messages % _FIELDS_INTERVAL:
            self._offer_fields(content)
        self.messages += 1
        if value is not None:
            self.reduced.add(value, time_ms)
            if time_ms <= self.horizon_ms and (self.last is None or time_ms >= self.last[1]):
                self.last = value, time_ms
        elif is_there:
            self.unconverted += 1
        else:
            self.missing += 1

    def _find(self, content: Any, time_ms: int) -> tuple[float | None, bool]:
        """Return the number in a payload, and whether its field has any value."""
        if self.counts_messages:
            return (None, False) if content is None else (1, True)
        if self._reader is None:
            self.field = self.field or main_field(content, time_ms, self._description)
            if self.field is None:
                return None, False
            self._reader = FieldReader(self.field, self._description)
        found = self._reader.find(content)
        value = self._reader.level(found)
        if value is not None and self._description.readings == SENML and (unit := self._reader.sent_unit(content)):
            if self._sent_unit is None:
                self._offer_fields(content)
                self._sent_unit = unit
            elif unit != self._sent_unit:
                return None, True
        return value, value is not None or not is_missing(found)

    def _offer_fields(self, content: Any) -> None:
        numbers = [name for name, value in listed_fields(content, self._description) if to_level(value) is not None]
        self.fields = tuple(dict.fromkeys([*charted_fields(self._description), *self.fields, *numbers]))[:MAX_FIELDS]
        units = units_of(content, self._description)
        if self._sent_unit is not None:
            units.pop(self.field or "", None)
        self.units |= {name: units[name] for name in (*self.fields, self.field) if name is not None and name in units}
