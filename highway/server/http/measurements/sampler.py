"""Takes a sample of the broker every second, for the charts and the duration of syncs.

Owner: the event loop. A sample reads a dozen integers.
"""

import asyncio
import heapq
from collections import deque
from itertools import pairwise
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Any

from highway import __version__
from highway.broker import Broker
from highway.broker.history_logs import history_log_of
from highway.broker.logs.feed import Feed
from highway.broker.operations import administration
from highway.config.files.units import UNLIMITED, format_duration, format_size
from highway.foundations.coroutines import run
from highway.foundations.turns import Turns, first_in_order, in_turns
from highway.metrics.histogram import quantile
from highway.server.health.census import MAX_CANDIDATES, Depth
from highway.server.health.findings import Health
from highway.server.http.lists.client_ranks import ClientRanks
from highway.server.reloader import Reloader
from highway.storage import RETENTION, SKIPPED, LogTotals, Spared
from highway.tasks import Regular

from .drops import Drops
from .mean_rates import Meter

if TYPE_CHECKING:
    from highway.server.http.models import Backlog

COUNTERS = ("publish_received", "publish_sent", "publish_dropped")  # the counters that the charts show
INTERVAL_S = 1.0
HISTORY_INTERVAL = 5  # every fifth sample is kept, which is enough for a chart of one hour
HISTORY = 721  # kept samples: one hour, in 160 KB
RATES = 60  # samples of the rate of each log
SYNC_WINDOW = 60  # samples for the 99th percentile of syncs
MAX_LOGS = 100  # logs to show, the busiest first; with `per_topic` there may be ten thousand
MANY_LOGS_INTERVAL = 10  # with more than MAX_LOGS logs, their mean rates are updated only once in this many samples
FEW_MESSAGES = 10  # the dashboard shows example commands only while every log has fewer messages than this
MAX_READERS = MAX_CANDIDATES  # subscribers to show
COUNT_WAIT_S = 0.1  # the overview waits this long for the count of who is behind


class Sampler:
    """Takes the samples, and computes from them what the dashboard shows."""

    def __init__(self, broker: Broker, reloader: Reloader, health: Health, loop: asyncio.AbstractEventLoop) -> None:
        self._broker = broker
        self._reloader = reloader
        self._loop = loop
        self.health = health
        self.client_ranks = ClientRanks(broker, health.census)
        # Points of the charts: time in ms, messages received, sent and dropped since the start.
        self.samples: deque[tuple[int, int, int, int]] = deque(maxlen=HISTORY)
        self._ends: deque[tuple[float, dict[str, int]]] = deque(maxlen=RATES + 1)  # (monotonic time, end of each log)
        self._meters: dict[str, Meter] = {}  # one for each name in COUNTERS
        self._log_meters: dict[str, Meter] = {}
        self._syncs: deque[list[int]] = deque(maxlen=SYNC_WINDOW + 1)
        self._drops = Drops(broker.core)
        self._sample_count = 0
        self._state: dict[str, Any] = {}
        self._state_at = float("-inf")
        self._timer: Regular | None = None

    def start(self) -> None:
        tasks = self._broker.core.tasks
        self._timer = tasks.every(self._loop, "take samples", INTERVAL_S, self._take_sample, is_aligned=True)
        self._timer.call_now()

    async def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    async def of_all_nodes(self, own: dict[str, Any]) -> dict[str, Any]:
        """Return the status or the overview with the figures of the other nodes, if there are any."""
        return own

    async def ask_nodes(
        self,
        question: str,  # noqa: ARG002
        argument: object = None,  # noqa: ARG002
        *,
        needs_all: bool = False,  # noqa: ARG002
    ) -> list[tuple[str, Any]]:
        """Ask the other cluster nodes about their clients; return the (key, value) pairs that they answer.

        A silent node is left out, or with `needs_all` raises StorageError. A single broker returns []. `NodeSampler`
        overrides this method.
        """
        return []

    def _counted(self, name: str) -> int:
        """Return one of the `COUNTERS`."""
        return int(getattr(self._broker.core.counters, name))

    def _take_sample(self) -> None:
        broker = self._broker
        now_ms = broker.core.clock.now_ms()
        if self._sample_count % HISTORY_INTERVAL == 0:
            received, sent, dropped = map(self._counted, COUNTERS)
            self.samples.append((now_ms, received, sent, dropped))
        if len(broker.logs.feeds) <= MAX_LOGS:  # with more logs, no rate samples are taken for `rates`
            ends = {name: feed.log.log_end_offset for name, feed in broker.logs.feeds.items()}
            self._ends.append((broker.core.clock.monotonic(), ends))
        for name in COUNTERS:
            self._meters[name] = self._sampled(self._meters.get(name), self._counted(name))
        if len(broker.logs.feeds) <= MAX_LOGS or self._sample_count % MANY_LOGS_INTERVAL == 0:
            run(self._sample_logs())
        self._syncs.append(list(broker.core.storage.sync_seconds.counts))
        self._drops.sample()
        self._sample_count += 1

    async def _sample_logs(self) -> None:
        """Update the meter of each log, and drop the meters of removed logs."""
        meters: dict[str, Meter] = {}

        def sample(feed: Feed) -> None:
            log = feed.log
            meters[log.name] = self._sampled(self._log_meters.get(log.name), log.log_end_offset)

        await self._broker.core.for_each(list(self._broker.logs.feeds.values()), sample)
        self._log_meters = meters

    def _sampled(self, meter: Meter | None, count: int) -> Meter:
        """Feed a count to a meter, or else to a new one; return that meter."""
        now = self._broker.core.clock.monotonic()
        meter = meter or Meter(now, count)
        meter.sample(now, count)
        return meter

    def _mean(self, meter: Meter | None) -> dict[str, float]:
        now = self._broker.core.clock.monotonic()
        return (meter or Meter(now, 0)).mean(now)

    def rates(self) -> dict[str, list[float]]:
        """Return the messages per second of each log over the last minute, oldest first."""
        found: dict[str, list[float]] = {}
        for (begin, before), (end, after) in pairwise(self._ends):
            for name, offset in after.items():
                if name in before and end > begin:
                    found.setdefault(name, []).append(round((offset - before[name]) / (end - begin), 1))
        return found

    @property
    def sync_p99_s(self) -> float | None:
        """The 99th percentile of sync durations in the last minute, rounded up to a bucket; None without syncs."""
        histogram = self._broker.core.storage.sync_seconds
        return quantile(self._syncs[0], histogram.counts, histogram.bounds, 0.99)

    async def totals(self) -> dict[str, LogTotals]:
        """Return the totals of each log's segments, about ten seconds old at most."""
        disk, feeds = self.health.disk, self._broker.logs.feeds
        if disk.totals.keys() != feeds.keys():
            await asyncio.to_thread(disk.measure, list(feeds.values()))
        return disk.totals

    async def state(self) -> dict[str, Any]:
        """Return the overview for the dashboard. It is cached for half a second, so that open dashboards share it."""
        now = self._broker.core.clock.monotonic()
        if now - self._state_at > INTERVAL_S / 2:
            self._state = await self.of_all_nodes(await self._compute_state())
            self._state_at = now
        return self._state

    async def _compute_state(self) -> dict[str, Any]:
        broker, storage = self._broker, self._broker.core.storage
        readers = await self._readers()
        logs = await self._logs()
        p99 = self.sync_p99_s
        return {
            **administration.status(broker),
            "version": __version__,
            "dropped": self._drops.as_json(),
            "time_ms": broker.core.clock.now_ms(),
            "connections": broker.core.counters.connections_open,
            "mean_received": self._mean(self._meters.get("publish_received")),
            "mean_sent": self._mean(self._meters.get("publish_sent")),
            "sync_p99_ms": None if p99 is None else p99 * 1000,
            "at_risk_bytes": storage.unsynced_bytes + storage.backlog_bytes,
            "at_risk_seconds": round(storage.oldest_unsynced_age_seconds, 3),
            "disk_free_bytes": self.health.disk.free_bytes,
            "growth_bytes_per_second": self.health.disk.growth,
            "days_left": self.health.disk.days_left,
            "logs": logs,
            "logs_hidden": max(0, len(broker.logs.feeds) - MAX_LOGS),
            "readers": readers,
            "has_fields": any(entry.fields for entry in self._reloader.settings.file.topics),
            "commands_to_try": self._commands_to_try(),
            "attention": self.health.as_json(),
            "counting": self.health.census.is_counting,
        }

    async def _readers(self) -> list[dict[str, Any]]:
        """Return the positions with the largest lags. A reader has one position in each of its logs."""
        census = self.health.census
        await census.count(Depth.LARGEST, COUNT_WAIT_S)
        positions = [administration.position_of(one) async for one in in_turns(census.largest()) if one.is_in_use]
        return heapq.nlargest(MAX_READERS, positions, key=itemgetter("lag"))

    def _commands_to_try(self) -> list[str]:
        """Return commands to try on a new broker, until it has delivered a message or stored more than a few."""
        feeds = self._broker.logs.feeds.values()
        has_few = len(feeds) <= MAX_LOGS and all(feed.visible_end < FEW_MESSAGES for feed in feeds)
        is_new = has_few and not self._broker.core.counters.publish_sent
        return self._reloader.listeners.commands_to_try(self._reloader.settings) if is_new else []

    async def _logs(self) -> list[dict[str, Any]]:
        """Describe all logs, or the MAX_LOGS busiest ones."""
        totals = await self.totals()
        feeds = list(self._broker.logs.feeds.values())
        if len(feeds) > MAX_LOGS:
            feeds = await first_in_order(feeds, attrgetter("rate", "visible_end"), MAX_LOGS, is_reversed=True)
        turns = Turns()
        logs = []
        for feed in feeds:
            await turns.give_way()
            if feed.log.name in self._broker.logs.feeds:  # it may have been removed meanwhile
                logs.append(await self._describe_log(feed, totals.get(feed.log.name, LogTotals()), turns))
        return logs

    async def _describe_log(self, feed: Feed, totals: LogTotals, turns: Turns) -> dict[str, Any]:
        fields = describe_log(self._broker, feed, totals)
        fields["mean"] = self._mean(self._log_meters.get(feed.log.name))
        fields["live"] = 0
        async for cursors in turns.parts_of(feed.cursors):
            fields["live"] += sum(cursor.live for cursor in cursors)
        fields["catchup"] = fields["readers"] - fields["live"]
        incidents = [gap for gap in fields.pop("gaps") if gap["reason"] not in (RETENTION, SKIPPED)]
        # The newest crash or damage that may have lost messages, or else the newest crash.
        fields["incident"] = max(incidents, key=itemgetter("may_be_loss", "when_ms"), default=None)
        return fields


def describe_log(broker: Broker, feed: Feed, totals: LogTotals) -> dict[str, Any]:
    """Return the state of a log, with its retention as numbers and as it is written in the configuration."""
    settings = feed.log.settings
    limits = []
    if settings.retention_ms is not None:
        limits.append(format_duration(settings.retention_ms))
    if settings.retention_bytes is not None:
        limits.append(format_size(settings.retention_bytes))
    history = broker.core.storage.logs.get(history_log_of(feed.log.name))
    return administration.log_of(broker, feed.log.name, totals) | {
        "history_bytes": None if history is None else history.stored_bytes + history.journal_bytes,
        "retention": " or ".join(limits) or UNLIMITED,
        "retention_ms": settings.retention_ms,
        "retention_bytes": settings.retention_bytes,
        "backlog": _backlog(broker.core.storage.spared.get(feed.log.name)),
    }


def _backlog(spared: Spared | None) -> Backlog | None:
    if spared is None or not spared.records:
        return None
    return {
        "reader": spared.reader,
        "records": spared.records,
        "bytes": spared.bytes,
        "from_offset": spared.from_offset,
        "to_offset": spared.to_offset,
    }
