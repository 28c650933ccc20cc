"""What all sinks have in common. Owner: the event loop."""

import logging
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from highway.broker import Broker
from highway.config.forwarders.sinks import SinkSection
from highway.errors import HighwayError
from highway.forwarding.filter_periods import Selector
from highway.forwarding.forwarder import Forwarder
from highway.forwarding.policy import SendFailure
from highway.foundations.log_lines import about

from .rows import Row, RowMaker

logger = logging.getLogger("highway.bridge")

INCOMPLETE = "a required value is missing"


class TargetError(HighwayError):
    """The database or the directory can't take any messages now, so all of them wait for the next connection."""

    retry_after_s = 0.0  # the pause that the target has asked for


class RefusedError(HighwayError):
    """The database rejected some rows, so the batch was written only in part or not at all.

    `unfit` lists the permanently rejected rows, if the database's response identifies them. The sink then writes the
    other rows again, unless the target says with `has_written_rest` that it has stored them. `reasons` has a text for
    each `Row.place`, if the database has rejected the messages one by one.
    """

    def __init__(
        self,
        detail: str,
        failure: SendFailure,
        unfit: Sequence[Row] = (),
        *,
        has_written_rest: bool = False,
        reasons: Mapping[tuple[str, int], str] | None = None,
    ) -> None:
        super().__init__(detail)
        self.failure = failure
        self.unfit = unfit
        self.has_written_rest = has_written_rest
        self.reasons = reasons or {}


class Rejections(NamedTuple):
    """The messages that a sink has rejected since it last wrote one. Times are commit times."""

    messages: int = 0
    first_ms: int = 0
    last_ms: int = 0
    has_written: bool = False  # whether the sink has ever written a message; data formats up to 5 lack this

    def plus(self, count: int, now_ms: int) -> Rejections:
        return self._replace(messages=self.messages + count, first_ms=self.first_ms or now_ms, last_ms=now_ms)


_NO_REJECTIONS = Rejections(has_written=True)


class Sink(Forwarder):
    """The base class of sinks, which write the messages of some topics to a target such as a database."""

    kind = "sink"
    section: SinkSection

    def __init__(self, broker: Broker, name: str, section: SinkSection, client_id: str, address: str) -> None:
        selectors = [Selector(topic_filter.encode()) for topic_filter in section.topics]
        super().__init__(broker, name, section, client_id, [address], selectors)
        self._rows = RowMaker(section, broker.core.storage.time.dated, broker.core.description_of)
        self._generations = broker.core.generations
        # Counts consecutive messages that had no value for any column. No data is lost, so the count isn't persisted.
        self.valueless = Rejections(has_written=self.rejections.has_written)

    @property
    def rejections(self) -> Rejections:
        return Rejections(*self.positions.memory.rejections)

    def _count_written(self, count: int) -> None:
        self.counters.acknowledged += count
        self._end_rejections()

    def _end_rejections(self) -> None:
        self.positions.memory.rejections = _NO_REJECTIONS

    def _count_rejected(self, count: int) -> None:
        if count:
            self.counters.skipped += count
            self.positions.memory.rejections = self.rejections.plus(count, self._broker.core.time.now_ms())

    def _report_unconverted(self) -> None:
        """Count and log the values that were missing or couldn't be converted since the previous call."""
        has_values, valueless = self._rows.take_valueless()
        if has_values:
            self.valueless = _NO_REJECTIONS
        elif valueless:
            self.valueless = self.valueless.plus(valueless, self._broker.core.time.now_ms())
        names = ", ".join(sorted(self._rows.decoder.unconverted)) or "any column"
        count, _ = self._rows.decoder.take_faults()
        if count:
            self.counters.unconverted += count
            # The message omits the count, so that repeated warnings have identical text.
            logger.warning("sink %s: messages have no valid value for %s; check `field` and `type`", self.name, names)

    def _report_incomplete(self, places: Sequence[tuple[str, int]], outcome: str) -> None:
        """Count messages without a required value, and log the first one."""
        if places:
            self._count_rejected(len(places))
            log, offset = places[0]
            more = f" (and {len(places) - 1} more)" if len(places) > 1 else ""
            logger.warning("message %s: offset %d%s: %s", outcome, offset, more, INCOMPLETE, extra=about(log=log))
