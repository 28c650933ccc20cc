"""Make the rows of a sink from stored messages."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import groupby
from typing import Any, NamedTuple

from highway.config.forwarders.sinks import SinkSection
from highway.descriptions import UNDESCRIBED, Description
from highway.foundations.record_fields import COMMIT_MS, OFFSET, TOPIC
from highway.mqtt.topics import matches
from highway.readings.bad_messages import BadMessage, BadMessages, may_be_caused_by_message
from highway.readings.batched_readings import split
from highway.readings.decoding import COMMIT_TIME, Column, Decoder, as_columns, path_of
from highway.storage import Columns, Record

MAX_TOPICS = 65_536  # size of the cache that records whether a topic matches the sink's filters
_STEP_RECORDS = 500  # messages decoded per step; kept small, because the event loop can't run during a step
# Limits on the rows held in memory at once. A batch with one reading per message fits, but a batch of messages that
# contain lists may have millions of readings.
PORTION_ROWS = 50_000
_PORTION_BYTES = 32 * 1024 * 1024


class Row(NamedTuple):
    """A reading, and the values of the configured columns; None for missing ones."""

    log: str
    record: Record  # carries the reading's timestamp in place of the commit time
    values: list[Any]
    commit_ms: int = 0
    stored_ms: int = 0  # the commit time on the wall clock

    @property
    def place(self) -> tuple[str, int]:
        """The log and the offset of the message."""
        return self.log, self.record[OFFSET]


class Portion(NamedTuple):
    """Part of a batch: all rows of some messages, and the (log, offset) of messages that lack a required value."""

    rows: list[Row]
    incomplete: list[tuple[str, int]]
    bad: list[BadMessage]  # the messages that can't be decoded


def by_message(rows: Iterable[Row]) -> list[list[Row]]:
    """Group rows by message. A message's rows share one offset, so they must be written or rejected together."""
    return [list(group) for _, group in groupby(rows, lambda row: (row.log, row.record[OFFSET]))]


class RowMaker:
    """Makes the rows of one sink."""

    def __init__(
        self,
        section: SinkSection,
        dated: Callable[[Record], Record],
        description_of: Callable[[str], Description] = lambda _: UNDESCRIBED,
    ) -> None:
        """`dated` converts a record's commit time to wall-clock time.

        `description_of` returns a log's current payload description, which a reload may change.
        """
        filters = [topic_filter.encode() for topic_filter in section.topics]
        self._is_wanted = lru_cache(MAX_TOPICS)(lambda topic: any(matches(each, topic) for each in filters))
        self.decoder = Decoder(
            [Column(name, path_of(column.field or name), column.kind) for name, column in section.columns.items()]
        )
        self._passes_messages = section.passes_messages
        self._time_field = section.time_field
        self._description_of = description_of
        self._can_retry = section.kind.has_dead_letters
        self._required = [number for number, column in enumerate(section.columns.values()) if column.required]
        # InfluxDB can't store a point without fields.
        tags = None if section.has_payload else section.target.tag_columns()
        self._fields = (
            [] if tags is None else [number for number, name in enumerate(section.columns) if name not in tags]
        )
        # Indexes of the columns to check when detecting messages without any value. Empty if the payload is written
        # too.
        self._measured = [
            number
            for number in self._fields or range(len(section.columns))
            if not section.has_payload and self.decoder.columns[number].field != COMMIT_TIME
        ]
        self._dated = dated
        self._bad = BadMessages()
        self._has_values = False
        self._valueless = 0

    def take_valueless(self) -> tuple[bool, int]:
        """Return and reset two values that cover the messages converted since the previous call.

        The first is whether any reading had a column value. The second is the number of messages without any column
        value, or 0 if the first is True.
        """
        result = self._has_values, 0 if self._has_values else self._valueless
        self._has_values = False
        self._valueless = 0
        return result

    def portions(self, records: Mapping[str, Iterable[Record]]) -> Iterator[Portion]:
        """Yield the rows for `records`, which is keyed by log, in portions of bounded size. The last may be empty."""
        portion, size = Portion([], [], []), 0
        for log, part in records.items():
            wanted = [record for record in part if self._is_wanted(record[TOPIC])]
            self.decoder.description = self._description_of(log).timed_by(self._time_field)
            for start in range(0, len(wanted), _STEP_RECORDS):
                step = wanted[start : start + _STEP_RECORDS]
                dated = list(map(self._dated, step))
                commit_times = {
                    record[OFFSET]: (record[COMMIT_MS], stored[COMMIT_MS])
                    for record, stored in zip(step, dated, strict=True)
                }
                if self._passes_messages:  # nothing is split or copied, so the batch's limits bound the portion
                    portion.rows.extend(Row(log, record, [], *commit_times[record[OFFSET]]) for record in dated)
                    continue
                for added_bytes, added in self._good_parts(log, dated, commit_times):
                    portion.rows.extend(added.rows)
                    portion.incomplete.extend(added.incomplete)
                    portion.bad.extend(added.bad)
                    size += added_bytes
                    if len(portion.rows) >= PORTION_ROWS or size >= _PORTION_BYTES:
                        yield portion
                        portion, size = Portion([], [], []), 0
        yield portion

    async def portions_in_thread(self, records: Mapping[str, Iterable[Record]]) -> AsyncIterator[Portion]:
        """Yield the same as `portions`, without blocking the event loop."""
        portions = self.portions(records)
        while (portion := await asyncio.to_thread(lambda: next(portions, None))) is not None:
            yield portion

    def _good_parts(
        self, log: str, records: list[Record], commit_times: Mapping[int, tuple[int, int]]
    ) -> Iterator[tuple[int, Portion]]:
        """Yield the rows of some messages in small portions, each with the size of its readings."""
        done: set[int] = set()  # offsets
        try:
            for readings in split(as_columns(records), self.decoder.description):
                yield _size_of(readings), self._portion_of(log, readings, commit_times)
                done.update(readings.offsets)
        except Exception as error:
            if not may_be_caused_by_message(error):
                raise
        else:
            return
        left = [record for record in records if record[OFFSET] not in done]
        good, bad = self._bad.sift(log, left, self._rehearse, self.decoder.description, self.decoder.columns)
        yield 0, Portion([], [], bad)
        for readings in split(as_columns(good), self.decoder.description):
            yield _size_of(readings), self._portion_of(log, readings, commit_times)

    def _rehearse(self, records: Sequence[Record]) -> None:
        """Decode messages without counting their faults, to see whether that raises an error."""
        decoder = Decoder(self.decoder.columns, description=self.decoder.description)
        for readings in split(as_columns(records), decoder.description):
            decoder.decode(readings)

    def _portion_of(self, log: str, readings: Columns, commit_times: Mapping[int, tuple[int, int]]) -> Portion:
        decoder = self.decoder
        faults_before = decoder.unconverted.total() + decoder.empty
        times, columns = decoder.decode(readings)
        faults = decoder.unconverted.total() + decoder.empty - faults_before
        rows: list[Row] = []
        lacking: set[int] = set()
        without_fields = 0
        for record, time_ms, *values in zip(readings.records(), times, *columns, strict=True):
            offset, flags, _, topic, properties, payload = record
            if None in values and any(values[number] is None for number in self._required):
                lacking.add(offset)
            elif None in values and self._fields and all(values[number] is None for number in self._fields):
                without_fields += 1
            else:
                rows.append(
                    Row(log, (offset, flags, time_ms, topic, properties, payload), values, *commit_times[offset])
                )
        # Also count the skipped readings that the decoder didn't: those with only tags or only out-of-range values.
        decoder.empty += max(0, without_fields - faults)
        if any(columns[number].count(None) < len(times) for number in self._measured):
            self._has_values = True
        elif self._measured:
            self._valueless += len(set(readings.offsets) - lacking)
        if lacking and self._can_retry:  # drop the whole message, or its retry would duplicate the other readings
            rows = [row for row in rows if row.record[OFFSET] not in lacking]
        return Portion(rows, [(log, offset) for offset in sorted(lacking)], [])


def _size_of(readings: Columns) -> int:
    return sum(map(len, readings.payloads)) + sum(map(len, readings.topics))
