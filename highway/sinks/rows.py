"""Make the rows of a sink from stored messages."""

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from highway.config.sinks import SinkSection
from highway.exporting.readings import Column, Decoder, as_columns, path_of
from highway.mqtt.topics import matches
from highway.storage import Record

MAX_TOPICS = 65_536  # topics that are remembered as wanted or not
_STEP_RECORDS = 500  # decoded at once; the event loop gets no turn in the meantime


class Row(NamedTuple):
    """A message, and the values of the configured columns; None for missing ones."""

    log: str
    record: Record  # with the time of the reading
    values: list[Any]
    commit_ms: int = 0


class RowMaker:
    """Makes the rows of one sink."""

    def __init__(
        self,
        section: SinkSection,
        dated: Callable[[Record], Record],
        time_fields: Callable[[], Mapping[str, str]] = dict,
    ) -> None:
        """`dated` returns a record with the time of the wall clock instead of its commit time.

        `time_fields` returns the time field of each topic entry, which a reload may change.
        """
        filters = [topic_filter.encode() for topic_filter in section.topics]
        self._is_wanted = lru_cache(MAX_TOPICS)(lambda topic: any(matches(each, topic) for each in filters))
        self.decoder = Decoder(
            [Column(name, path_of(column.field or name), column.type) for name, column in section.columns.items()]
        )
        self._time_field = section.time_field
        self._time_fields = time_fields
        self._required = [number for number, column in enumerate(section.columns.values()) if column.required]
        # InfluxDB can't store a point without fields.
        tags = section.influxdb.tags if section.influxdb is not None and not section.has_payload else section.columns
        self._fields = [number for number, name in enumerate(section.columns) if name not in tags]
        self._dated = dated

    def rows(self, records: Mapping[str, Iterable[Record]]) -> tuple[list[Row], list[tuple[str, int]]]:
        """Return the rows of the records, by log; and (log, offset) of messages without a required value."""
        rows: list[Row] = []
        incomplete: list[tuple[str, int]] = []
        for log, part in records.items():
            wanted = [record for record in part if self._is_wanted(record[3])]
            self.decoder.time_field = self._time_field or self._time_fields().get(log.partition("/")[0])
            for start in range(0, len(wanted), _STEP_RECORDS):
                step = wanted[start : start + _STEP_RECORDS]
                times, columns = self.decoder.decode(as_columns(list(map(self._dated, step))))
                for record, time_ms, *values in zip(step, times, *columns, strict=True):
                    offset, flags, commit_ms, topic, properties, payload = record
                    if None in values and self._is_incomplete(values):
                        incomplete.append((log, offset))
                    else:
                        rows.append(Row(log, (offset, flags, time_ms, topic, properties, payload), values, commit_ms))
        return rows, incomplete

    def _is_incomplete(self, values: list[Any]) -> bool:
        is_empty = bool(self._fields) and all(values[number] is None for number in self._fields)
        return is_empty or any(values[number] is None for number in self._required)
