"""Read every row of a file into a spool, as a sensor, a time and a payload."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from highway.foundations.log_lines import rfc3339
from highway.readings.selection import Period

from .fields import Fields, message_columns
from .options import Options, TargetEntry
from .repeated_hour import RepeatedHours
from .row_filter import RowFilter
from .spool import Spool
from .table import Advance, Cells, Table, UnusableFileError, quoted
from .time_columns import column_named, find_time_columns, missing_column, time_names_of
from .timestamps import Timestamps
from .zones import FileZone

# Charts assume that a reading's timestamp is at most this far ahead of the time at which it was stored.
_MAX_LEAD_MS = 3_600_000


def topics_in(table: Table, options: Options) -> set[str]:
    """Return the values of the column `topic` in the rows that --where selects. Raises UnusableFileError."""
    return {topic for _, topic, _ in _with_topics(table, RowFilter(table, options.conditions).rows(), options)}


def _with_topics(table: Table, rows: Iterator[tuple[int, Cells]], options: Options) -> Iterator[tuple[int, str, Cells]]:
    """Yield (line, text in the column `topic`, cells) for each row. With --topic, that column is optional."""
    column = None
    for line, cells in rows:
        column = column or column_named("topic", cells) or ("topic" if options.topic else None)
        if column is None:
            error = missing_column("'topic'", cells, "name the sensor with --topic")
            error.line = line
            raise error
        yield line, str(table.value(column, cells.get(column), is_text=True) or ""), cells


class RowLayout:
    """How the rows for one topic entry are read."""

    def __init__(self, table: Table, first_row: Cells, target: TargetEntry, options: Options, now_ms: int) -> None:
        description = target.description
        preferred = ["time"] if message_columns(first_row) else time_names_of(description)
        self.target = target
        self.time_columns = find_time_columns(first_row, options.time_columns, preferred)
        self.file_zone = FileZone(options.time_zone, self.time_columns, description.time_zone)
        self.timestamps = Timestamps(
            options.time_format,
            description.time_format,
            lambda: (self.time_text(cells) for _, cells in table.rows()),
            datetime.fromtimestamp(now_ms / 1000, UTC).date(),
        )
        selecting = ["topic", *(column for column, _ in options.conditions)]
        used = [*self.time_columns, *(column_named(name, first_row) or name for name in selecting)]
        self.fields = Fields(table, first_row, used, description, options)

    def time_text(self, cells: Cells) -> str:
        """Return the timestamp of a row, or "" if a part of it is missing."""
        parts = [cells.get(column) for column in self.time_columns]
        return "" if None in parts or "" in parts else " ".join(map(str, parts)).strip()


@dataclass
class ImportedSensor:
    """One topic of a file."""

    number: int  # identifies the sensor in the spool
    topic: str
    layout: RowLayout
    hours: RepeatedHours = field(default_factory=RepeatedHours)
    rows: int = 0
    period: Period = field(default_factory=Period)  # the time span of the sensor's rows


class CheckedFile:
    """Validates a file's rows, and summarises them by sensor. The attributes are complete after `read`."""

    def __init__(self, table: Table, options: Options, target_of: Callable[[str], TargetEntry], now_ms: int) -> None:
        """`target_of` raises UnusableFileError for a topic that can't have imports."""
        self.table = table
        self.options = options
        self.row_filter = RowFilter(table, options.conditions)
        self._target_of = target_of
        self._now_ms = now_ms
        self._by_cell: dict[str, ImportedSensor] = {}  # keyed by the text in the column `topic`
        self.layouts: dict[TargetEntry, RowLayout] = {}  # corrections make the topics of one log differ
        self.sensors: dict[int, ImportedSensor] = {}  # the sensors that have readings, keyed by `ImportedSensor.number`
        self.without_values = 0  # the number of rows with a time but no value
        self.outside_period = 0

    @property
    def readings(self) -> int:
        return sum(sensor.rows for sensor in self.sensors.values())

    @property
    def period(self) -> Period:
        starts, ends = zip(*(sensor.period for sensor in self.sensors.values()), strict=True)
        return Period(min(starts), max(ends))

    def read(self, spool: Spool, advance: Advance) -> None:
        """Read all rows into the spool. Raises UnusableFileError at the first bad row, or if there are no readings."""
        spool.add_rows(self._readings(advance))
        sensors = list(self._by_cell.values())
        for sensor in sensors:
            for row in sensor.hours.second_passes():
                spool.set_time(row.line, row.second_ms)
        self.outside_period = spool.keep_only(self.options.period)
        for number, rows, period in spool.extents():
            sensor = self.sensors[number] = sensors[number]
            sensor.rows = rows
            sensor.period = period
        self._check_chosen_columns()
        if not self.sensors:
            where = " between --from and --until" if self.outside_period else ""
            raise UnusableFileError(f"the file has no readings{where}", f"it was read as {self.table.summary}")

    def _readings(self, advance: Advance) -> Iterator[tuple[int, int, int, Any]]:
        for line, topic, cells in _with_topics(self.table, self.row_filter.rows(advance), self.options):
            try:
                sensor = self._by_cell.get(topic) or self._add_sensor(topic, cells)
                time_ms = self._time_of(sensor, line, cells)
                content = sensor.layout.fields.content_of(line, cells)
            except UnusableFileError as error:
                error.line = error.line or line
                raise
            if content is None:
                self.without_values += 1
            else:
                yield line, sensor.number, time_ms, content

    def _add_sensor(self, cell: str, cells: Cells) -> ImportedSensor:
        if self.options.topic and self._by_cell:
            what = f"the file has several topics, {quoted(next(iter(self._by_cell)))} and {quoted(cell)}"
            raise UnusableFileError(
                what, "leave out --topic, which would mix their readings, or add --where topic=NAME"
            )
        topic = self.options.topic or cell
        if not topic:
            raise UnusableFileError("the row has no topic", "add it, or delete the row")
        target = self._target_of(topic)
        if target not in self.layouts:
            self.layouts[target] = RowLayout(self.table, cells, target, self.options, self._now_ms)
        self._by_cell[cell] = ImportedSensor(len(self._by_cell), topic, self.layouts[target])
        return self._by_cell[cell]

    def _time_of(self, sensor: ImportedSensor, line: int, cells: Cells) -> int:
        text = sensor.layout.time_text(cells)
        moment, abbreviation = sensor.layout.timestamps.read(text)
        time_ms, second_ms = sensor.layout.file_zone.meanings_ms(moment, abbreviation)
        if time_ms <= 0 and not self.options.period.from_ms:
            hint = "check --time-format, or leave out such rows with --from 1970-01-02"
            raise UnusableFileError(f"the time {quoted(text)} is not after the start of 1970", hint)
        if self._now_ms + _MAX_LEAD_MS < time_ms < self.options.period.until_ms:
            hint = f"check --time-zone and --time-format, or leave out such rows with --until {rfc3339(self._now_ms)}"
            raise UnusableFileError(f"the time {quoted(text)} is in the future: {moment}", hint)
        sensor.hours.add(line, moment.date(), time_ms, second_ms)
        return time_ms

    def _check_chosen_columns(self) -> None:
        """Raise UnusableFileError if --field names a missing column. Runs last, because any JSON line may add a key."""
        columns = [pair for layout in self.layouts.values() for pair in layout.fields.by_column.items()]
        imported = [column for column, found in columns if found is not None]
        for _, column in self.options.fields:
            if columns and column_named(column, imported) is None:
                raise missing_column(quoted(column), dict(columns), "write --field NAME=COLUMN")
