"""A field's values as the sensor published them, for downloads: a text stays a text, and keeps its whole length.

`bits`, `scale`, `add` and `valid` apply, as everywhere. A boolean is 1 or 0, so that a spreadsheet can calculate with it.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from highway.descriptions import SENML, Description

from .adjusting import adjusted
from .decoding import Column, FieldReader, described_path, path_of, units_of
from .reducers import Steps
from .runs import Run
from .values import is_missing, to_number, to_text


class Published(NamedTuple):
    """The value of a field in one reading."""

    time_ms: int
    text: str
    is_number: bool
    unit: str | None  # only for SenML, where each record may have another unit


class PublishedField:
    """Reads the published values of one field from runs."""

    def __init__(self, field: str, description: Description) -> None:
        self._field = field
        self._description = description
        self._described = description.field(field)
        self._kind = "json" if self._described is None else self._described.kind
        self._path = described_path(Column(field, path_of(field)), description)
        self._reader = FieldReader(field, description)

    def values(self, run: Run) -> Iterator[Published]:
        """Yield the value of each reading that has one."""
        return filter(None, map(self._read, *self._columns(run)))

    def last_values(self, run: Run, steps: Steps) -> Iterator[tuple[int, Published]]:
        """Yield the start and the last value of each step. As in a chart, a text doesn't replace a number."""
        columns = self._columns(run)
        for start_ms, rows in steps.cut(run.times):
            last = None
            for value in filter(None, map(self._read, *(column[rows][::-1] for column in columns))):
                if last is None or value.is_number:
                    last = value
                if value.is_number or self._kind == "text":
                    break
            if last is not None:
                yield start_ms, last

    def _columns(self, run: Run) -> list[Any]:
        """Return the arguments of `_read` for all readings."""
        columns = [run.times, adjusted(self._described, run.values(self._path))]
        return [*columns, run.contents()] if self._description.readings == SENML else columns

    def _read(self, time_ms: int, sent: Any, pack: Any = None) -> Published | None:
        number = self._number_text(sent)
        is_empty = sent is None or (self._kind != "text" and is_missing(sent))
        text = None if is_empty else number or to_text(sent)
        if text is None:
            return None
        unit = None if pack is None else units_of(pack, self._description).get(self._field)
        return Published(time_ms, text, number is not None, unit)

    def _number_text(self, sent: Any) -> str | None:
        if self._kind == "text":
            return None
        if self._kind == "json" and isinstance(sent, str):  # the digits of "1.10" stay, and "ON" is no number
            return None if to_number(sent) is None else sent.strip()
        level = self._reader.level(sent)
        return None if level is None else repr(level)
