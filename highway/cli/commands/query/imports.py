"""The imported readings that `highway query` selects in one history."""

from collections.abc import Iterator
from functools import cache
from typing import Any

from highway.broker.history_logs import message_log_of
from highway.cli.commands.query.logs import Faults, QueriedLog
from highway.descriptions import UNDESCRIBED, Description
from highway.readings.blocks import UnreadableBlockError, shape_of
from highway.readings.imports import SIGNPOST_TOPIC, Imports, block_in, file_id_of, imported_readings
from highway.readings.runs import BlockPart, Run
from highway.readings.selection import Period, Selection
from highway.readings.variants import of_topic


class QueriedImports:
    """The imported readings of the selected topics. In the methods, `start` is an offset in the history log."""

    def __init__(self, history: QueriedLog, description: Description, topics: frozenset[bytes], faults: Faults) -> None:
        self._history = history
        self._description = description
        self._topics = topics
        self._faults = faults
        self._imports = cache(self._find_imports)

    def parts(self, start: int, period: Period) -> Iterator[BlockPart]:
        """Yield the imported readings in `period`, except those that were replaced or removed."""
        log = message_log_of(self._history.name)
        for topic, payload, run in self._runs(start, period):
            yield BlockPart(log, self._description, topic, run, file_id_of(payload))

    def census(self, start: int, period: Period) -> Iterator[tuple[Description, Any]]:
        """Yield enough parsed readings to include every field, for discovering the table's columns."""
        shapes: set[tuple[int | None, Description]] = set()
        for topic, payload, run in self._runs(start, period):
            description = of_topic(self._description, topic)
            shape = shape_of(block_in(payload), period.overlaps), description
            if shape not in shapes:
                if len(run.times) == imported_readings(payload):
                    shapes.add(shape)
                yield from ((description, content) for content in run.contents())

    def _runs(self, start: int, period: Period) -> Iterator[tuple[bytes, bytes, Run]]:
        """Yield (topic, record payload, readings) for each run of imported readings in `period`."""
        imports = self._imports(start, period)
        for offset, topic, payload in self._records(self._topics, imports.offsets):
            try:
                runs = imports.runs_in(offset, topic, payload)
            except UnreadableBlockError as error:
                name = self._history.name
                self._faults[name, offset] = f"log {name}: offset {offset} can't be read: {error}"
            else:
                yield from ((topic, payload, run) for run in runs)

    def _find_imports(self, start: int, period: Period) -> Imports:
        offsets = range(max(start, self._history.extent.start), self._history.end)
        imports = Imports(period)
        if any(self._records(SIGNPOST_TOPIC, offsets)):
            for record in self._records(self._topics, offsets):
                imports.note(*record)
        return imports

    def _records(self, topics: bytes | frozenset[bytes], offsets: range) -> Iterator[tuple[int, bytes, bytes]]:
        if not offsets:
            return
        selection = Selection(topics, offsets, Period(), UNDESCRIBED, self._history.wall_ms)
        for records in self._history.select(selection, self._faults):
            yield from zip(records.offsets, records.topics, records.payloads, strict=True)
