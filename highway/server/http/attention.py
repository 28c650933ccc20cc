"""Problems that an operator should look at, errors first. The list is empty when there are none.

Each item is a dict: `level` (error or warning), `kind` (a fixed word), `text` (a sentence), and `log` if it concerns a
log.
"""

from collections.abc import Iterable, Iterator, Sequence
from heapq import nsmallest
from itertools import islice
from typing import Any

from highway.alarms.gateways import GatewayAlarms
from highway.alarms.silence.watch import DeviceWatch
from highway.alarms.values.check import ValueAlarms
from highway.broker import Broker
from highway.config.alarms import describe_alarm
from highway.errors import DiskFullError
from highway.forwarding.forwarder import Forwarder
from highway.log_lines import counted, printable, rfc3339
from highway.server.backup_watch import overdue_backup, room_of_backups
from highway.server.findings import ERROR, WARNING, Finding, behind, findings
from highway.server.reloader import Reloader

DISK_WARNING_DAYS = 3.0
WINDOW_FULL_S = 60.0  # a client that acknowledges nothing for this long is stuck, not slow
FAR_BEHIND = 10_000  # messages
_MAX_NAMED = 3  # clients with the same problem; the others share one item
_MAX_NAME_CHARS = 60


def attention(
    broker: Broker, reloader: Reloader, days_left: float | None, far_behind: Sequence[dict[str, Any]] = ()
) -> list[dict[str, Any]]:
    """Return all items, errors first.

    `days_left` is the time until the disk is full, None if it isn't filling up. `far_behind` has the positions of
    subscribers that are far behind.
    """
    items = [*map(_item_of, findings(broker, reloader)), *_disk(broker, reloader, days_left), *_clock(broker)]
    items += [*_configuration(reloader), *_backlogs(reloader.bridges.by_name.values())]
    items += [*_readers(broker), *_behind(far_behind)]
    if text := overdue_backup(reloader.settings, broker.core.clock.now_ms() / 1000):
        items.append(_item(WARNING, "backup", text))
    return sorted(items, key=lambda item: item["level"] != ERROR)


def _item(level: str, kind: str, text: str, **members: Any) -> dict[str, Any]:
    return {"level": level, "kind": kind, "text": text, **members}


def _item_of(finding: Finding) -> dict[str, Any]:
    optional = {"log": finding.log, "when_ms": finding.when_ms}
    members = {name: value for name, value in optional.items() if value is not None}
    return _item(finding.level, finding.kind, finding.text, **members)


def _disk(broker: Broker, reloader: Reloader, days_left: float | None) -> Iterator[dict[str, Any]]:
    storage = broker.core.storage
    yield from (_item(WARNING, "storage", text) for text in storage.warnings)
    is_short = isinstance(storage.fault, DiskFullError)
    if days_left is not None and days_left < DISK_WARNING_DAYS:
        is_short = True
        yield _item(WARNING, "disk", f"At this rate, the disk is full in {_time_left(days_left)}")
    if is_short and (text := room_of_backups(reloader.settings)):
        yield _item(WARNING, "backup", text)


def _time_left(days: float) -> str:
    """Return a time in the largest unit of which it has at least two."""
    if days >= 2:
        return f"{days:.1f} days"
    minutes = round(days * 86_400) // 60
    if minutes >= 120:
        return counted(minutes // 60, "hour")
    return counted(minutes, "minute") if minutes else "less than a minute"


def _clock(broker: Broker) -> Iterator[dict[str, Any]]:
    if doubt := broker.core.time.doubt:
        yield _item(WARNING, "clock", f"The clock is doubted: {doubt}")


def _configuration(reloader: Reloader) -> Iterator[dict[str, Any]]:
    if (failure := reloader.failure) is not None:
        text = f"The last reload failed, and the old configuration is still in force: {failure.error}"
        yield _item(ERROR, "reload", text, when_ms=failure.when_ms)
    if reloader.shared_topics is not None and (text := reloader.shared_topics.warning):
        yield _item(WARNING, "topics", text[0].upper() + text[1:])
    yield from (_item(WARNING, "history", text, log=log) for log, text in reloader.histories.problems())
    if text := reloader.hidden_users.warning():
        yield _item(WARNING, "users", text[0].upper() + text[1:])


def _backlogs(bridges: Iterable[Forwarder]) -> Iterator[dict[str, Any]]:
    for bridge in bridges:
        title = f"{bridge.kind.capitalize()} {bridge.name}"
        is_connected = bridge.state == "connected"
        has_finding = bridge.state == "stopped" or bridge.is_failing or (is_connected and bridge.refusal())
        if bridge.lag_seconds > bridge.max_lag_s and not has_finding:
            state = "" if is_connected else f", and not connected: {bridge.state}"
            yield _item(WARNING, "bridge", f"{title} is {behind(bridge)}{state}")
        if bridge.set_aside:
            what = (
                f"has set {counted(bridge.set_aside, 'message')} aside; see: highway {bridge.kind} show {bridge.name}"
            )
            yield _item(WARNING, "bridge", f"{title} {what}")


def _readers(broker: Broker) -> Iterator[dict[str, Any]]:
    counters = broker.core.counters
    if counters.gap_messages:
        missed, (name, log) = counted(counters.gap_messages, "message"), broker.core.last_missed
        reader = _name(name)
        text = f"Subscribers missed {missed}, on any topic, deleted or damaged before they had read the log that far"
        see = "" if reader.startswith("$share/") else f": highway sessions show {reader}"
        text += f". The last subscriber was {reader}, in log {log}{see}"
        yield _item(WARNING, "missed", text, log=log)
    limit = broker.core.storage.time.now_ms() - WINDOW_FULL_S * 1000
    stuck = [
        client_id
        for client_id, client in broker.clients.items()
        if client.recipient is not None and (client.recipient.inflight.full_since_ms or limit) < limit
    ]
    for client_id in stuck[:_MAX_NAMED]:
        yield _item(WARNING, "stuck", f"Client {_name(client_id)} has acknowledged nothing for more than a minute")
    if len(stuck) > _MAX_NAMED:
        yield _item(WARNING, "stuck", f"{len(stuck) - _MAX_NAMED} more clients acknowledge nothing")


def _behind(positions: Sequence[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    for position in positions[:_MAX_NAMED]:
        away = ", and not connected" if position["state"] == "OFFLINE" else ""
        lag = f"{'up to ' if position['lag_is_upper_bound'] else ''}{position['lag']:,}"
        text = f"Subscriber {_name(position['reader'])} is {lag} messages behind in log {position['log']}"
        yield _item(WARNING, "behind", text + away, log=position["log"])
    if len(positions) > _MAX_NAMED:
        yield _item(WARNING, "behind", "More subscribers are far behind")


def silent_topics(watch: DeviceWatch) -> Iterator[dict[str, Any]]:
    """Yield the warnings about topics that have had no message for their `silent_after`."""
    for topic, last_ms in watch.named:
        text = f"Topic {_name(topic.decode())} is silent: its last message is from {rfc3339(last_ms)}"
        yield _item(WARNING, "silent", text, when_ms=last_ms)
    if watch.silent.total() > len(watch.named):
        yield _item(WARNING, "silent", f"{watch.silent.total():,} topics are silent; see: highway devices --silent")


def wrong_values(alarms: ValueAlarms) -> Iterator[dict[str, Any]]:
    """Yield the warnings about open alarms on values, and about readings that aren't checked."""
    every = ((topic, alarm) for topic, of_topic in alarms.open.items() for alarm in of_topic)
    for topic, alarm in islice(every, _MAX_NAMED):
        what = printable(describe_alarm(alarm._asdict()))
        text = f"Topic {_name(topic.decode())} has an alarm since {rfc3339(alarm.since)}: {what}"
        yield _item(WARNING, "alarm", text, when_ms=alarm.since)
    if (total := alarms.open.counts.total()) > _MAX_NAMED:
        yield _item(WARNING, "alarm", f"{total:,} alarms on values are open; see: highway devices")
    for problem in alarms.problems():
        yield _item(WARNING, "unchecked", problem)


def alarms_of_gateways(gateways: GatewayAlarms) -> Iterator[dict[str, Any]]:
    """Yield the warnings about the open alarms that other brokers have sent."""
    sensors = gateways.sensors_with_alarms()
    for sensor in nsmallest(_MAX_NAMED, sensors):
        yield _item(
            WARNING, "alarm", f"Topic {_name(sensor.decode())} has an alarm at its gateway; see: highway alarms"
        )
    if len(sensors) > _MAX_NAMED:
        yield _item(WARNING, "alarm", f"{len(sensors):,} topics have an alarm at their gateways")


def _name(name: str) -> str:
    """Return a client's name, shortened and without control characters."""
    return printable(name if len(name) <= _MAX_NAME_CHARS else f"{name[:_MAX_NAME_CHARS]}...")
