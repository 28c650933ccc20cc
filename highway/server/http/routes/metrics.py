"""`/metrics`: everything in `METRICS`, computed from the broker's and the storage's counters at each scrape."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator
from itertools import islice
from typing import Any

from aiohttp import web
lazy from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
lazy from prometheus_client.exposition import choose_encoder
lazy from prometheus_client.metrics_core import Metric as Family
lazy from prometheus_client.utils import floatToGoString

from highway.broker import Broker
from highway.broker.delivery.groups.cursor import GroupCursor
from highway.broker.logs.cursor import Cursor
from highway.broker.logs.feed import Counts, Feed, messages_between
from highway.broker.mailboxes.command import Outcome
from highway.broker.operations.groups import group_summary
from highway.config.problems import render_path
from highway.config.schema import LimitsSection
from highway.descriptions import entry_of
from highway.foundations.turns import Turns, in_turns
from highway.metrics import METRICS, Histogram
from highway.metrics.table import COUNTER, HISTOGRAM
from highway.server.http.api import Api
from highway.server.http.measurements.lags import measure_backlogs
from highway.server.http.openapi import PLAIN_TEXT, operation
from highway.server.reloader import Reloader
from highway.storage import LogTotals
lazy from highway.bridge.bridge import Bridge

# Nothing increments `counters.limited` for these limits, so the metric `limited_total` has no series for them.
_UNCOUNTED = {
    "max_keep_alive",
    "max_read_delay",
    "session_expiry",
    "will_grace",
    "write_buffer",
}
# Clients choose the names of unnamed groups, so their series are limited. The table of metrics repeats these numbers.
MAX_UNNAMED_GROUPS = 100
MAX_GROUP_BYTES = 256
_OF_GROUP_SUMMARY = {
    "group_waiting_messages": "waiting",
    "group_waiting_is_upper_bound": "waiting_is_upper_bound",
    "group_waiting_for_topic_messages": "waiting_for_topic",
    "group_unacknowledged_messages": "unacknowledged",
    "group_oldest_age_seconds": "oldest_age_seconds",
    "group_members_online": "members_online",
    "group_named": "named",
    "group_ordered": "ordered",
}


@operation("get", "/metrics", PLAIN_TEXT)
async def metrics(api: Api, request: web.Request) -> web.Response:
    """Return the metrics for Prometheus."""
    broker, totals, groups = api.broker, await api.sampler.totals(), await _groups(api)
    subscribers = await _subscribers(broker)
    await measure_backlogs(api.reloader.bridges.by_name.values())
    storage = _storage(broker, api.sampler.health.disk.free_bytes)
    values = {**_clients(broker), **subscribers, **groups, **storage, **_server(api.reloader)}
    values["silent_topics"] = dict(api.monitor.devices.silent)
    values |= _mailboxes(broker)
    values |= _histories(api.reloader.histories.status())
    values["value_alarms"] = api.monitor.values.counts()
    feeds, counts = dict(broker.logs.feeds), dict(broker.logs.counts)
    accepted = request.headers.get("Accept", "")

    def encoded() -> tuple[bytes, str]:
        """Add the metrics of the logs and encode the scrape, and return it with its content type.

        Runs in a thread, as there may be thousands of logs, and the first scrape imports `prometheus_client`.
        """
        encode, content_type = choose_encoder(accepted)
        return encode(_Scrape(values | _logs(feeds, counts, totals))), content_type

    body, content_type = await asyncio.to_thread(encoded)
    return web.Response(body=body, headers={"Content-Type": content_type})


class _Scrape:
    """The values of one scrape, by their names in `METRICS`. A labelled metric is a dict by label or label tuple."""

    def __init__(self, values: dict[str, Any]) -> None:
        self._values = values

    def collect(self) -> Iterator[Family]:
        families = {COUNTER: CounterMetricFamily, HISTOGRAM: HistogramMetricFamily}
        values = dict(self._values)
        for name, metric in METRICS.items():
            family_of = families.get(metric.kind, GaugeMetricFamily)
            family: Any = family_of(metric.full_name.removesuffix("_total"), metric.help, labels=metric.labels)
            found = values.pop(name, {})  # some metrics exist only for the other storage engine
            for label, value in found.items() if isinstance(found, dict) else [("", found)]:
                labels = label if isinstance(label, tuple) else (label,) if label else ()
                if isinstance(value, Histogram):
                    buckets = [(floatToGoString(bound), count) for bound, count in value.cumulative()]  # type: ignore[no-untyped-call]
                    family.add_metric(labels, buckets=buckets, sum_value=value.total)
                else:
                    family.add_metric(labels, value)
            yield family
        assert not values, f"missing in the table of metrics: {values}"


def _clients(broker: Broker) -> dict[str, Any]:
    counters = broker.core.counters
    return {
        "connections": counters.connections_open,
        "connects_total": dict(counters.connects),
        "logins_waiting": counters.logins_waiting,
        "logins_abandoned_total": counters.logins_abandoned,
        "limited_total": {
            limit: counters.limited[limit] for limit in LimitsSection.model_fields if limit not in _UNCOUNTED
        },
        "publish_repeated_total": counters.repeated,
        "publish_sent_total": counters.publish_sent,
        "publish_dropped_total": counters.dropped,
        "refused_by_clients_total": counters.refused_by_clients,
        "gap_notices_dropped_total": counters.gap_notices_dropped,
        "passed_over_total": counters.skipped["denied"],
        "offset_not_found_total": counters.offset_not_found,
    }


def _mailboxes(broker: Broker) -> dict[str, Any]:
    mailboxes = broker.dispatcher.mailboxes
    return {
        "mailbox_commands": len(mailboxes.table.commands),
        "mailbox_bytes": mailboxes.table.size,
        "mailbox_outcomes_total": {outcome.value: mailboxes.outcomes.counts[outcome] for outcome in Outcome},
    }


async def _subscribers(broker: Broker) -> dict[str, Any]:
    lag: dict[str, int] = {}
    live = catchup = 0
    turns = Turns()
    for name, feed in list(broker.logs.feeds.items()):
        await turns.give_way()
        entry = entry_of(name)  # the logs of a `per_topic` entry share one label, as there may be a million
        lag.setdefault(entry, 0)
        async for cursors in turns.parts_of(feed.cursors):
            for cursor in cursors:
                if cursor.live:
                    live += 1
                else:
                    catchup += 1
                may_lag = not cursor.live or isinstance(cursor, GroupCursor)
                if may_lag and cursor.is_in_use:
                    lag[entry] = max(lag[entry], _records_behind(cursor))
                    await turns.give_way()
    offline = broker.core.counters.clients_disconnected
    return {"subscribers": {"live": live, "catchup": catchup, "offline": offline}, "catchup_lag_records": lag}


def _records_behind(cursor: Cursor) -> int:
    feed = cursor.feed
    if isinstance(cursor, GroupCursor):
        start, end, returned, _ = cursor.remaining()
        return messages_between(feed.log, start, end) + len(returned)
    return messages_between(feed.log, cursor.next_offset, feed.visible_end)


async def _groups(api: Api) -> dict[str, Any]:
    groups = api.broker.sessions.groups.values()
    named = [group for group in groups if group.is_named]
    fitting = (group for group in groups if not group.is_named and len(group.source) <= MAX_GROUP_BYTES)
    unnamed = list(islice(fitting, MAX_UNNAMED_GROUPS))  # the oldest, so that their series don't come and go
    omitted = len(groups) - len(named) - len(unnamed)
    found: defaultdict[str, dict[tuple[str, str], float]] = defaultdict(dict)
    async for group, waiting in in_turns((await api.group_lookups.waiting(named + unnamed)).items()):
        summary = group_summary(group, waiting)
        labels = summary["name"], summary["topic"]
        for name, member in _OF_GROUP_SUMMARY.items():
            found[name][labels] = summary[member]
        found["group_skipped_messages_total"][labels] = group.skips.count
    return {**found, "groups_omitted": omitted}


def _storage(broker: Broker, free_bytes: int) -> dict[str, Any]:
    storage = broker.core.storage
    return {
        **storage.metrics(),
        "unsynced_bytes": storage.unsynced_bytes + storage.backlog_bytes,
        "oldest_unsynced_age_seconds": storage.oldest_unsynced_age_seconds,
        "state_damaged": int(bool(storage.report.lost_state)),
        "disk_free_bytes": free_bytes,
        "read_only": int(storage.fault is not None),
        "clock_doubted": int(bool(storage.time.doubt)),
    }


def _server(reloader: Reloader) -> dict[str, Any]:
    bridges, tasks = reloader.bridges.by_name, reloader.broker.core.tasks
    expiries = {render_path(file.key): file.expiries for file in reloader.expiring_files()}
    return {
        **_configured_periods(reloader),
        **_bridge_bytes(reloader),
        "failing_tasks": len(tasks.failing()),
        "task_failures_total": tasks.totals(),
        "reload_success": int(reloader.failure is None),
        "certificate_expiry_timestamp_seconds": reloader.listeners.expiry_times(),
        "tls_file_expiry_timestamp_seconds": {key: min(one.end for one in found) for key, found in expiries.items()},
        "tls_file_warning_timestamp_seconds": {
            key: min(one.warning_start for one in found) for key, found in expiries.items()
        },
        "plugin_decision_seconds": reloader.plugin_seconds,
        "bridge_lag_records": {name: bridge.lag_records for name, bridge in bridges.items()},
        "bridge_lag_seconds": {name: bridge.lag_seconds for name, bridge in bridges.items()},
        "bridge_expected_lag_seconds": {name: bridge.expected_lag_s for name, bridge in bridges.items()},
        "bridge_expects_rejections": {name: int(bridge.positions.expects_foreign) for name, bridge in bridges.items()},
        "bridge_messages_total": {
            (name, result): count for name, bridge in bridges.items() for result, count in bridge.results().items()
        },
    }


def _bridge_bytes(reloader: Reloader) -> dict[str, dict[str, int]]:
    """Return the bytes of the bridges, if this system can count them."""
    bridges = [one for one in reloader.bridges.by_name.values() if isinstance(one, Bridge)]
    usages = {bridge.name: usage for bridge in bridges if (usage := bridge.meter.usage()) is not None}
    return {
        "bridge_sent_bytes_total": {name: usage.bytes_sent for name, usage in usages.items()},
        "bridge_received_bytes_total": {name: usage.bytes_received for name, usage in usages.items()},
    }


def _configured_periods(reloader: Reloader) -> dict[str, Any]:
    """Return the configured sync interval and log delays, which Prometheus alert rules add to their thresholds."""
    logs = reloader.settings.logs
    is_cluster = reloader.broker.core.storage.is_shared  # a node sends each message to the NATS servers at once
    sync_interval_ms = 0 if is_cluster else max((log.sync_interval_ms for log in logs), default=0)
    return {
        "sync_interval_seconds": sync_interval_ms / 1000,
        "log_delay_seconds": {log.name: log.delay_ms / 1000 for log in logs if log.delay_ms},
    }


def _histories(states: list[dict[str, Any]]) -> dict[str, Any]:
    members = {
        "lag_records": "lag_records",
        "lag_seconds": "lag_seconds",
        "lost_messages_total": "lost",
        "bytes": "bytes",
    }
    return {f"history_{name}": {state["log"]: state[member] for state in states} for name, member in members.items()}


def _logs(feeds: dict[str, Feed], counts: dict[str, Counts], totals: dict[str, LogTotals]) -> dict[str, Any]:
    found: defaultdict[str, Counter[Any]] = defaultdict(Counter)
    for name, feed in feeds.items():
        entry, log = entry_of(name), feed.log
        found["log_start_offset"][entry] += log.log_start_offset
        found["high_watermark"][entry] += feed.visible_end
        found["log_bytes"][entry] += log.stored_bytes
        found["corrupt_records_total"][entry] += log.corrupt_records
        for gap in log.gaps:
            found["gap_records"][entry, gap.reason] += gap.to_offset - gap.from_offset
    for name, total in totals.items():
        found["log_raw_bytes"][entry_of(name)] += total.raw_bytes
        found["segments"][entry_of(name)] += total.segments
    for entry, count in counts.items():
        found["replayed_records_total"][entry] = count.replayed
        for qos, received in enumerate(count.received):
            found["publish_received_total"][str(qos), entry] = received
    return found
