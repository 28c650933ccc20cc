"""Judge a statement, given the topics and units of one column. All work waits until a column has several units."""

import re
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import NamedTuple

import duckdb
import pyarrow as pa

from .expressions import contains
from .flow import Flow
from .plans import OpaqueError, plans_of, scratch_database
from .shadows import Column, Kind, Scratch

_READINGS = "select log, topic, mark(unit, number) as checked from sightings"


class Sighting(NamedTuple):
    """A topic's first value, or its first with another unit."""

    log: str
    topic: bytes
    unit: str
    time_ms: int


class Statement:
    """The statements of one query."""

    def __init__(
        self, text: str, schema: pa.Schema, memory_bytes: int, topics: Callable[[], Iterable[tuple[str, bytes]]]
    ) -> None:
        """`schema` is that of the table. `topics` reads the log and the topic of all readings."""
        self.may_compute_with_any = re.search(r"summarize|unpivot|columns\s*\(", text, re.IGNORECASE) is not None
        self._text = text
        self._schema = schema
        self._memory_bytes = memory_bytes
        self._topics = cache(lambda: set(topics()))

    def units_shown(self, name: str, packs: Iterable[str], sightings: Sequence[Sighting]) -> set[str]:
        """Return the units of a column that may reach the result. `packs` names the columns that have packs or units.

        Raises MixtureError with two positions in `sightings`, or OpaqueError.
        """
        columns = dict.fromkeys(packs, Column(Kind.PACK)) | {one: Column(Kind.KNOWN, one) for one in ("log", "topic")}
        columns[name] = Column(Kind.VALUE, "checked")
        try:
            with scratch_database(self._memory_bytes) as planner, scratch_database(self._memory_bytes) as database:
                plans = list(plans_of(self._text, self._schema, planner))
                has_join = any(contains(plan, "JOIN", "CROSS_PRODUCT") for plan in plans)
                database.register("sightings", self._table(sightings, has_join=has_join))
                scratch = Scratch(database)
                flow = Flow(scratch, scratch.create(_READINGS, "table"), columns)
                units = {unit for plan in plans for unit in flow.units_of_result(plan)}
                return {one.unit for one in sightings} if scratch.has_trusted else units
        except (duckdb.Error, RecursionError) as error:
            raise OpaqueError from error

    def _table(self, sightings: Sequence[Sighting], *, has_join: bool) -> pa.Table:
        rows: list[tuple[str, bytes, str | None]] = [one[:3] for one in sightings]
        if has_join:  # a topic without a unit can be another's partner
            rows += [(log, topic, None) for log, topic in self._topics() - {row[:2] for row in rows}]
        logs, topics, units = zip(*rows, strict=True)
        texts = [topic.decode(errors="replace") for topic in topics]
        return pa.table({"log": logs, "topic": texts, "unit": units, "number": range(len(rows))})
