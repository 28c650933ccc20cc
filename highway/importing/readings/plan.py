"""Compare a file with the stored readings, and make the records that complete the history.

Rows and stored readings are compared as multisets: of three identical rows, two are new if one is stored. So an import
that was interrupted anywhere is completed by running it again, and needs no state of its own.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property, lru_cache
from itertools import groupby, islice
from operator import attrgetter
from typing import Any, NamedTuple

from highway.descriptions import Description
from highway.history.topic_blocks import MAX_STORED_BYTES
from highway.readings.block_encoding import encode_block
from highway.readings.blocks import MAX_READINGS
from highway.readings.decoding import Decoder, FieldReader, parse_payloads
from highway.readings.imports import Replacement, imported_block
from highway.readings.runs import BlockPart, Run
from highway.readings.selection import NO_END, Part, Period
from highway.readings.values import to_level, to_text

from .checked_file import CheckedFile, ImportedSensor
from .fields import described_name, field_names, keys_of
from .overlap import MAX_SKEW_MS, Overlap
from .spool import Moment, Spool
from .table import Advance, UnusableFileError

_PROGRESS_ROWS = 4096


class _Row(NamedTuple):
    sensor: int
    line: int
    time_ms: int
    content: Any


class ImportPlan:
    """What an import changes. Call `compare_with`, then `make_records`; the spool then has the records."""

    def __init__(self, file: CheckedFile, file_id: bytes, spool: Spool) -> None:
        self._file = file
        self._file_id = file_id
        self._spool = spool
        self._by_topic = {sensor.topic.encode(): sensor for sensor in file.sensors.values()}
        # The (log, sensor) pairs that need a replacement record. A topic may have moved to another log since an earlier
        # import.
        self._replaced_in: set[tuple[str, int]] = set()
        # How many previously imported readings are superseded and how many remain, by (sensor, file id).
        self._superseded: Counter[tuple[int, bytes]] = Counter()
        self._spared: Counter[tuple[int, bytes]] = Counter()
        # The number of readings imported earlier from this same file that share a field with its rows.
        self.from_same_file = 0
        # The number of imported readings that --replace would supersede and that share a field with the file's rows.
        self.replaceable = 0
        self.lost_by_replace: set[str] = set()  # fields that --replace would delete, and that the rows don't have
        self.overlaps = {sensor.topic: Overlap() for sensor in file.sensors.values()}
        self.new = 0
        self.conflicting = 0  # new rows for whose time and field another value is already stored
        self.simultaneous = 0  # rows of the file that have the same topic and time, but different values
        self.first_simultaneous_line = 0
        self.bytes_by_log: Counter[str] = Counter()

    @property
    def superseded(self) -> int:
        return self._superseded.total()

    @property
    def left_over(self) -> int:
        """The number of readings that remain from partly superseded imports."""
        return sum(self._spared[key] for key in self._superseded)

    @cached_property
    def _keys_by_sensor(self) -> dict[int, set[str]]:
        """The payload keys that occur in each sensor's rows."""
        keys: defaultdict[int, set[str]] = defaultdict(set)
        for number, content in self._spool.contents():
            keys[number].update(keys_of(content))
        return keys

    def compare_with(self, stored: Iterable[Part | BlockPart]) -> None:
        """Add the broker's stored readings to the spool, for comparison with the file's rows.

        `stored` must have all imported readings, and the published readings within `compared_period`.
        """
        for part in stored:
            if isinstance(part, Part):
                self._spool.add_stored(self._in_messages(part), is_published=True)
            else:
                self._spool.add_stored(list(self._in_block(part)), is_published=part.file_id is None)

    def _in_messages(self, part: Part) -> Iterator[tuple[int, int, Any]]:
        contents = parse_payloads(part.messages.payloads)
        times, _ = Decoder(description=part.description).dates(part.messages, contents)
        for topic, time_ms, content in zip(part.messages.topics, times, contents, strict=True):
            sensor = self._by_topic.get(topic)
            if sensor is not None and compared_period(sensor.period).overlaps(time_ms, time_ms):
                yield sensor.number, time_ms, content

    def _in_block(self, part: BlockPart) -> Iterator[tuple[int, int, Any]]:
        sensor = self._by_topic.get(part.topic)
        if sensor is None:
            return
        for whole in self._remaining(part, sensor):
            run = whole.within(*compared_period(sensor.period))
            if run.times:
                yield from ((sensor.number, *reading) for reading in zip(run.times, run.contents(), strict=True))

    def _remaining(self, part: BlockPart, sensor: ImportedSensor) -> list[Run]:
        """Return the runs of a block that remain after the import, and count its superseded and remaining readings."""
        runs = [part.run]
        if part.file_id is None:
            return runs
        self._note_replaceable(part, sensor)
        if self._file.options.replaces:
            runs = self._replacement(sensor).spared(part.file_id, part.run)
        spared = sum(len(run.times) for run in runs)
        self._spared[sensor.number, part.file_id] += spared
        if spared < len(part.run.times):
            self._superseded[sensor.number, part.file_id] += len(part.run.times) - spared
            self._replaced_in.add((part.log, sensor.number))
        return runs

    def _note_replaceable(self, part: BlockPart, sensor: ImportedSensor) -> None:
        """Record what --replace does to an imported block, or would do if it were given."""
        is_same_file = part.file_id == self._file_id
        run = part.run if is_same_file else part.run.within(*self._replacement(sensor).period)
        if not run.times:
            return
        description = sensor.layout.target.description
        in_rows = {described_name(key, description) or key for key in self._keys_by_sensor[sensor.number]}
        for names, count in Counter(field_names(content, description) for content in run.contents()).items():
            self.lost_by_replace |= names - in_rows
            if names & in_rows:
                self.replaceable += count
                self.from_same_file += count if is_same_file else 0

    def _replacement(self, sensor: ImportedSensor) -> Replacement:
        chosen = self._file.options.period
        until_ms = sensor.period.until_ms if chosen.until_ms == NO_END else chosen.until_ms
        return Replacement(self._file_id, Period(chosen.from_ms or sensor.period.from_ms, until_ms))

    def make_records(self, advance: Advance) -> None:
        """Write the replacements and new blocks to the spool, and report the rows done to `advance`.

        Raises UnusableFileError for a row that is too large.
        """
        for log, number in sorted(self._replaced_in):
            sensor = self._file.sensors[number]
            self._add_record(log, sensor, self._replacement(sensor).encode())
        for number, rows in groupby(self._new_rows(advance), key=attrgetter("sensor")):
            self._add_blocks(self._file.sensors[number], rows)

    def _add_blocks(self, sensor: ImportedSensor, rows: Iterator[_Row]) -> None:
        while some := list(islice(rows, MAX_READINGS)):
            self.new += len(some)
            for block in _blocks_of(some):
                self._add_record(sensor.layout.target.log, sensor, imported_block(self._file_id, block))

    def _add_record(self, log: str, sensor: ImportedSensor, payload: bytes) -> None:
        self._spool.add_record(log, sensor.topic, payload)
        self.bytes_by_log[log] += len(sensor.topic) + len(payload)

    def _new_rows(self, advance: Advance) -> Iterator[_Row]:
        unreported = 0
        for moment in self._spool.moments():
            new, other_values = _unmatched(moment, self._file.sensors[moment.sensor].layout.target.description)
            self._note_overlap(moment, len(new))
            self.conflicting += min(len(new), other_values)
            if moment.in_file[1:] != moment.in_file[:-1]:  # the rows with this timestamp differ from each other
                self.simultaneous += len(moment.in_file)
                self.first_simultaneous_line = self.first_simultaneous_line or moment.lines[0]
            for index in new:
                yield _Row(moment.sensor, moment.lines[index], moment.time_ms, moment.in_file[index])
            unreported += len(moment.in_file)
            if unreported >= _PROGRESS_ROWS:
                advance(unreported)
                unreported = 0
        advance(unreported)

    def _note_overlap(self, moment: Moment, new_rows: int) -> None:
        """Add a timestamp to its sensor's `Overlap`.

        Published readings count only if they have one of the file's fields, and no row at this time is already stored.
        """
        sensor = self._file.sensors[moment.sensor]
        if moment.published and new_rows == len(moment.in_file):
            readers = (_reader_of(key, sensor.layout.target.description) for key in self._keys_by_sensor[sensor.number])
            if any(reader.find(content) is not None for reader in readers for content in moment.published):
                self.overlaps[sensor.topic].add_published(moment.time_ms)
        if new_rows:
            self.overlaps[sensor.topic].add_new_row(moment.time_ms)


def compared_period(rows: Period) -> Period:
    """Return the period in which to look for stored readings, given the period of the file's rows.

    It starts MAX_SKEW_MS earlier, because the file may have a later timestamp than Highway for the same reading.
    """
    return Period(max(0, rows.from_ms - MAX_SKEW_MS), rows.until_ms)


def _unmatched(moment: Moment, description: Description) -> tuple[Sequence[int], int]:
    """Return the indexes of the rows that aren't stored, and the number of stored readings with other values.

    Only the fields of the rows are compared. A message may have more, such as its timestamp.
    """
    if not moment.stored or not moment.in_file:
        return range(len(moment.in_file)), 0
    if moment.stored == moment.in_file:
        return (), 0
    keys = {key for content in moment.in_file for key in keys_of(content)}
    readers = [_reader_of(key, description) for key in keys]

    def values_of(content: Any) -> tuple[Any, ...]:
        return tuple(_comparable(reader.find(content)) for reader in readers)

    stored = Counter(map(values_of, moment.stored))
    new = []
    for index, values in enumerate(map(values_of, moment.in_file)):
        stored[values] -= 1
        if stored[values] < 0:
            new.append(index)
    del stored[(None,) * len(readers)]  # a stored reading with none of the rows' fields is no conflict
    return new, sum(count for count in stored.values() if count > 0)


@lru_cache(1024)
def _reader_of(key: str, description: Description) -> FieldReader:
    described = described_name(key, description)
    return FieldReader(key) if described is None else FieldReader(described, description)


def _comparable(value: Any) -> Any:
    """Return a form in which 21, 21.0 and "21" are equal, and the order of keys doesn't matter."""
    if isinstance(value, dict):
        return frozenset((key, _comparable(item)) for key, item in value.items())
    if isinstance(value, list):
        return tuple(map(_comparable, value))
    level = to_level(value)
    return to_text(value) if level is None else level


def _blocks_of(rows: list[_Row]) -> Iterator[bytes]:
    """Encode rows as one block, or as several blocks if a single block would exceed MAX_STORED_BYTES."""
    block = encode_block([row.time_ms for row in rows], [row.content for row in rows])
    if len(block) <= MAX_STORED_BYTES:
        yield block
    elif len(rows) == 1:
        what = f"the row takes more than {MAX_STORED_BYTES // 1024} KiB, even compressed"
        raise UnusableFileError(what, "choose fewer columns with --field", rows[0].line)
    else:
        yield from _blocks_of(rows[: len(rows) // 2])
        yield from _blocks_of(rows[len(rows) // 2 :])
