"""Takes a sample of the broker every second, for the charts, the duration of syncs and the growth of the disk.

Owner: the event loop. A sample reads a dozen integers. A thread looks at the disk every ten seconds.
"""

import asyncio
import heapq
from collections import deque
from itertools import pairwise
from typing import Any

from highway.alarms.monitor import Monitor
from highway.broker import Broker
from highway.broker.history_logs import history_log_of
from highway.broker.logs.feed import Feed
from highway.broker.operations import administration
from highway.config.units import UNLIMITED, format_duration, format_size
from highway.metrics.histogram import quantile
from highway.server.reloader import Reloader
from highway.storage import LogTotals
from highway.tasks import Regular

from .attention import FAR_BEHIND, alarms_of_gateways, attention, silent_topics, wrong_values
from .mean_rates import Meter

COUNTERS = ("publish_received", "publish_sent", "publish_dropped")  # of the charts
INTERVAL_S = 1.0
HISTORY_INTERVAL = 5  # every fifth sample is kept, which is enough for a chart of one hour
HISTORY = 721  # kept samples: one hour, in 160 KB
RATES = 60  # samples of the rate of each log
SYNC_WINDOW = 60  # samples for the 99th percentile of syncs
DISK_INTERVAL = 10  # samples between two measurements of the disk
DISK_HISTORY = 360  # measurements: one hour
MIN_TREND_S = 60.0  # a shorter time can't predict days
_DAY_S = 86_400.0
MAX_LOGS = 100  # logs to show, the busiest first; with `per_topic` there may be ten thousand
MANY_LOGS_INTERVAL = 10  # samples between two looks at the mean rates of more logs than that
FEW_MESSAGES = 10  # a broker is new while each log has fewer
MAX_READERS = 40  # subscribers to show


class Sampler:
    """Takes the samples, and computes from them what the dashboard shows."""

    def __init__(self, broker: Broker, reloader: Reloader, monitor: Monitor, loop: asyncio.AbstractEventLoop) -> None:
        self._broker = broker
        self._reloader = reloader
        self._loop = loop
        self.monitor = monitor
        # Points of the charts: time in ms, messages received, sent and dropped since the start.
        self.samples: deque[tuple[int, int, int, int]] = deque(maxlen=HISTORY)
        self._ends: deque[tuple[float, dict[str, int]]] = deque(maxlen=RATES + 1)  # (monotonic time, end of each log)
        self._meters: dict[str, Meter] = {}  # of the COUNTERS
        self._log_meters: dict[str, Meter] = {}
        self._syncs: deque[list[int]] = deque(maxlen=SYNC_WINDOW + 1)
        self._disk: deque[tuple[float, int]] = deque(maxlen=DISK_HISTORY)  # (monotonic time, bytes of all logs)
        self._sample_count = 0
        self.free_bytes = 0
        self._totals: dict[str, LogTotals] = {}
        self._state: dict[str, Any] = {}
        self._state_at = float("-inf")
        self._timer: Regular | None = None

    def start(self) -> None:
        self._timer = self._broker.core.tasks.every(self._loop, "take samples", INTERVAL_S, self._take_sample)
        self._timer.call_now()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    async def of_all_nodes(self, own: dict[str, Any]) -> dict[str, Any]:
        """Return the status or the overview with the figures of the other nodes, if there are any."""
        return own

    async def ask_nodes(self, question: str, names: list[str] | None = None) -> list[tuple[str, Any]]:  # noqa: ARG002
        """Return the items of the other nodes' answers to one of `device_clients.QUESTIONS`, if there are any."""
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
        if len(broker.logs.feeds) <= MAX_LOGS:  # with more, the rates are not shown
            ends = {name: feed.log.log_end_offset for name, feed in broker.logs.feeds.items()}
            self._ends.append((broker.core.clock.monotonic(), ends))
        self._meters = self._metered(self._meters, {name: self._counted(name) for name in COUNTERS})
        if len(broker.logs.feeds) <= MAX_LOGS or self._sample_count % MANY_LOGS_INTERVAL == 0:
            ends = {name: feed.log.log_end_offset for name, feed in broker.logs.feeds.items()}
            self._log_meters = self._metered(self._log_meters, ends)
        self._syncs.append(list(broker.core.storage.sync_seconds.counts))
        if self._sample_count % DISK_INTERVAL == 0:
            # In a thread, since a disk that hangs must not block the event loop.
            measuring = self._loop.run_in_executor(None, self._measure_disk, list(broker.logs.feeds.values()))
            broker.core.tasks.watch("measure the disk", measuring)
        self._sample_count += 1

    def _metered(self, meters: dict[str, Meter], counts: dict[str, int]) -> dict[str, Meter]:
        """Return a meter for each of `counts`, which has seen it."""
        now = self._broker.core.clock.monotonic()
        found = {name: meters.get(name) or Meter(now, count) for name, count in counts.items()}
        for name, count in counts.items():
            found[name].sample(now, count)
        return found

    def _mean(self, meter: Meter | None) -> dict[str, float]:
        now = self._broker.core.clock.monotonic()
        return (meter or Meter(now, 0)).mean(now)

    def _measure_disk(self, feeds: list[Feed]) -> None:
        self.free_bytes = self._broker.core.storage.free_bytes
        self._totals = {feed.log.name: feed.log.totals() for feed in feeds}
        stored = sum(totals.stored_bytes for totals in self._totals.values())
        logs = self._broker.core.storage.logs
        histories = (logs.get(history_log_of(name)) for name in self._totals)
        stored += sum(history.stored_bytes for history in histories if history is not None)
        self._disk.append((self._broker.core.clock.monotonic(), stored))

    def rates(self) -> dict[str, list[float]]:
        """Return the messages per second of each log over the last minute, oldest first."""
        found: dict[str, list[float]] = {}
        for (begin, before), (end, after) in pairwise(self._ends):
            for name, offset in after.items():
                if name in before and end > begin:
                    found.setdefault(name, []).append(round((offset - before[name]) / (end - begin), 1))
        return found

    @property
    def growth(self) -> float | None:
        """Growth of all logs in bytes per second, after retention; None during the first minute."""
        if not self._disk:
            return None
        (begin, before), (end, after) = self._disk[0], self._disk[-1]
        return (after - before) / (end - begin) if end - begin >= MIN_TREND_S else None

    @property
    def days_left(self) -> float | None:
        """Days until the disk is full at this growth; None if the logs don't grow, or during the first minute."""
        growth = self.growth
        return self.free_bytes / growth / _DAY_S if growth is not None and growth > 0 else None

    @property
    def sync_p99_s(self) -> float | None:
        """The 99th percentile of sync durations in the last minute, rounded up to a bucket; None without syncs."""
        histogram = self._broker.core.storage.sync_seconds
        return quantile(self._syncs[0], histogram.counts, histogram.bounds, 0.99)

    async def totals(self) -> dict[str, LogTotals]:
        """Return the totals of each log's segments, about ten seconds old at most."""
        if self._totals.keys() != self._broker.logs.feeds.keys():
            await asyncio.to_thread(self._measure_disk, list(self._broker.logs.feeds.values()))
        return self._totals

    def attention(self, readers: list[dict[str, Any]] | None = None) -> list[dict[str, Any]]:
        """Return the problems that an operator should look at. `readers` are the positions furthest behind."""
        if readers is None:
            readers = administration.positions(self._broker, MAX_READERS)
        # Only subscribers that have not read the messages from a minute ago. A replay is behind on purpose.
        minute_ago = self._ends[0][1] if self._ends else {}
        far_behind = [
            reader
            for reader in readers
            if reader["lag"] >= FAR_BEHIND
            and not (reader["replays"] and reader["state"] == "CATCHUP")
            and reader["next_offset"] < minute_ago.get(reader["log"], reader["high_watermark"])
        ]
        of_broker = attention(self._broker, self._reloader, self.days_left, far_behind)
        alarms = [*wrong_values(self.monitor.values), *alarms_of_gateways(self.monitor.board.gateways)]
        return [*of_broker, *alarms, *silent_topics(self.monitor.devices)]

    async def state(self) -> dict[str, Any]:
        """Return the overview for the dashboard. It is computed once a second, however many dashboards are open."""
        now = self._broker.core.clock.monotonic()
        if now - self._state_at > INTERVAL_S / 2:
            self._state = await self.of_all_nodes(await self._compute_state())
            self._state_at = now
        return self._state

    async def _compute_state(self) -> dict[str, Any]:
        broker, storage = self._broker, self._broker.core.storage
        totals = await self.totals()
        feeds = list(broker.logs.feeds.items())
        if len(feeds) > MAX_LOGS:
            feeds = heapq.nlargest(MAX_LOGS, feeds, key=lambda item: (item[1].rate, item[1].visible_end))
        logs = [self._describe_log(feed, totals.get(name, LogTotals())) for name, feed in feeds]
        readers = administration.positions(broker, MAX_READERS)
        p99 = self.sync_p99_s
        return {
            **administration.status(broker),
            "time_ms": broker.core.clock.now_ms(),
            "connections": broker.core.counters.connections_open,
            "mean_received": self._mean(self._meters.get("publish_received")),
            "mean_sent": self._mean(self._meters.get("publish_sent")),
            "sync_p99_ms": None if p99 is None else p99 * 1000,
            "at_risk_bytes": storage.unsynced_bytes + storage.backlog_bytes,
            "at_risk_seconds": round(storage.oldest_unsynced_age_seconds, 3),
            "disk_free_bytes": self.free_bytes,
            "growth_bytes_per_second": self.growth,
            "days_left": self.days_left,
            "logs": logs,
            "logs_hidden": len(broker.logs.feeds) - len(logs),
            "readers": readers,
            "has_fields": any(entry.fields for entry in self._reloader.settings.file.topics),
            "commands_to_try": self._commands_to_try(),
            "attention": self.attention(readers),
        }

    def _commands_to_try(self) -> list[str]:
        """Return commands to try on a new broker, until it has delivered a message or stored more than a few."""
        is_new = not self._broker.core.counters.publish_sent and all(
            feed.visible_end < FEW_MESSAGES for feed in self._broker.logs.feeds.values()
        )
        return self._reloader.listeners.commands_to_try(self._reloader.settings) if is_new else []

    def _describe_log(self, feed: Feed, totals: LogTotals) -> dict[str, Any]:
        fields = describe_log(self._broker, feed, totals)
        fields["mean"] = self._mean(self._log_meters.get(feed.log.name))
        fields["live"] = sum(cursor.live for cursor in feed.cursors)
        fields["catchup"] = len(feed.cursors) - fields["live"]
        del fields["gaps"]
        return fields


def describe_log(broker: Broker, feed: Feed, totals: LogTotals) -> dict[str, Any]:
    """Return the state of a log, with its retention as numbers and as it is written in the configuration."""
    settings = feed.log.settings
    limits = []
    if settings.retention_ms is not None:
        limits.append(format_duration(settings.retention_ms))
    if settings.retention_bytes is not None:
        limits.append(format_size(settings.retention_bytes))
    return administration.log_of(broker, feed.log.name, totals) | {
        "retention": " or ".join(limits) or UNLIMITED,
        "retention_ms": settings.retention_ms,
        "retention_bytes": settings.retention_bytes,
    }
