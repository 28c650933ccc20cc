"""Problems that an operator should look at, errors first. The list is empty when there are none.

Each item is a dict: `level` (error or warning), `kind` (a fixed word), `text` (a sentence), and `log` if it concerns a
log.
"""

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any

from highway.alarms.silence.watch import DeviceWatch
from highway.alarms.values.check import ValueAlarms
from highway.broker import Broker
from highway.broker.history_logs import is_history_log
from highway.broker.sessions.stored_format import warning
from highway.config.alarms import describe_alarm
from highway.log_lines import counted, printable, rfc3339
from highway.server.reloader import Reloader

DISK_WARNING_DAYS = 3.0
WINDOW_FULL_S = 60.0  # a client that acknowledges nothing for this long is stuck, not slow
_READ_ERROR_MS = 60_000  # readers retry every second, so without an error for a minute the disk works again
FAR_BEHIND = 10_000  # messages
_MAX_NAMED = 3  # clients with the same problem; the others share one item
_MAX_NAME_CHARS = 60
_MAX_ERROR_CHARS = 200  # the log has all of it

ERROR, WARNING = "error", "warning"
# The reason of gaps that are lost messages. The other reasons are retention, and offsets that a crash or a restore left
# unused.
_LOST = "corruption"


def attention(
    broker: Broker, reloader: Reloader, days_left: float | None, far_behind: Sequence[dict[str, Any]] = ()
) -> list[dict[str, Any]]:
    """Return all items, errors first.

    `days_left` is the time until the disk is full, None if it isn't filling up. `far_behind` has the positions of
    subscribers that are far behind.
    """
    items = [*_disk(broker, days_left), *_clock(broker), *_damage(broker), *_tasks(broker), *_server(broker, reloader)]
    items += [*_readers(broker), *_behind(far_behind)]
    return sorted(items, key=lambda item: item["level"] != ERROR)


def _item(level: str, kind: str, text: str, **members: Any) -> dict[str, Any]:
    return {"level": level, "kind": kind, "text": text, **members}


def _disk(broker: Broker, days_left: float | None) -> Iterator[dict[str, Any]]:
    storage = broker.core.storage
    if storage.fault is not None:
        yield _item(ERROR, "read-only", f"The broker accepts no messages: {storage.fault}")
    if storage.outage:
        yield _item(ERROR, "outage", f"No message is acknowledged: {storage.outage}")
    yield from (_item(WARNING, "storage", text) for text in storage.warnings)
    if days_left is not None and days_left < DISK_WARNING_DAYS:
        yield _item(WARNING, "disk", f"At this rate, the disk is full in {days_left:.1f} days")


def _clock(broker: Broker) -> Iterator[dict[str, Any]]:
    if doubt := broker.core.time.doubt:
        yield _item(WARNING, "clock", f"The clock is doubted: {doubt}")


def _damage(broker: Broker) -> Iterator[dict[str, Any]]:
    if lost := warning(broker.core.storage.report.lost_state, shown=3):
        yield _item(ERROR, "damaged", lost)
    time = broker.core.time
    for log in broker.core.storage.logs.values():
        if log.fault is not None:
            yield _item(ERROR, "stopped", f"The {log.fault}", log=log.name)
        if log.read_error is not None and time.age_ms(log.read_error_ms) < _READ_ERROR_MS:
            yield _item(
                ERROR,
                "unreadable",
                f"Log {log.name} can't be read: {log.read_error}",
                log=log.name,
                when_ms=time.wall_ms(log.read_error_ms),
            )
        for gap in log.gaps:
            if gap.reason == _LOST:
                count = gap.to_offset - gap.from_offset
                lost = f"{count:,} messages are" if count > 1 else "1 message is"
                if is_history_log(log.name):
                    lost = f"{count:,} blocks of readings are" if count > 1 else "1 block of readings is"
                text = f"Log {log.name}: {lost} damaged, offsets {gap.from_offset} to {gap.to_offset - 1}"
                yield _item(ERROR, "damaged", text, log=log.name, when_ms=gap.when_ms)


def _tasks(broker: Broker) -> Iterator[dict[str, Any]]:
    for failure in broker.core.tasks.failing():
        times = "" if failure.in_a_row == 1 else f" {failure.in_a_row:,} times"
        error = printable(f"{failure.error_type}: {failure.error_text}"[:_MAX_ERROR_CHARS])
        yield _item(ERROR, "task", f"The task '{failure.name}' has failed{times}: {error}", when_ms=failure.since_ms)


def _server(broker: Broker, reloader: Reloader) -> Iterator[dict[str, Any]]:
    now_ms = broker.core.clock.now_ms()
    if (failure := reloader.failure) is not None:
        text = f"The last reload failed, and the old configuration is still in force: {failure.error}"
        yield _item(ERROR, "reload", text, when_ms=failure.when_ms)
    if reloader.shared_topics is not None and (text := reloader.shared_topics.warning):
        yield _item(WARNING, "topics", text[0].upper() + text[1:])
    yield from (_item(WARNING, "history", text, log=log) for log, text in reloader.histories.problems())
    if text := reloader.hidden_users.warning():
        yield _item(WARNING, "users", text[0].upper() + text[1:])
    now = now_ms / 1000
    for file in reloader.expiring_files():
        for expiry in file.due(now):
            text = printable(expiry.describe(now, f" of {file.owner}"))
            yield _item(ERROR if expiry.end < now else WARNING, "certificate", text[0].upper() + text[1:])
    for bridge in reloader.bridges.by_name.values():
        if bridge.state == "stopped":
            yield _item(ERROR, "bridge", f"{bridge.kind.capitalize()} {bridge.name} has stopped: {bridge.error}")
        elif bridge.state == "connected" and (refusal := bridge.refusal()):
            yield _item(WARNING, "bridge", f"{bridge.kind.capitalize()} {bridge.name}: {refusal}")
        elif bridge.lag_seconds > bridge.max_lag_s:
            state = "" if bridge.state == "connected" else f", and not connected: {bridge.error or bridge.state}"
            behind = f"{bridge.lag_records:,} messages ({bridge.lag_seconds:.0f} s) behind{state}"
            yield _item(WARNING, "bridge", f"{bridge.kind.capitalize()} {bridge.name} is {behind}")
        if bridge.set_aside:
            what = f"has set {counted(bridge.set_aside, 'message')} aside; see: highway bridge show {bridge.name}"
            yield _item(WARNING, "bridge", f"{bridge.kind.capitalize()} {bridge.name} {what}")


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


def _name(name: str) -> str:
    """Return a client's name, shortened and without control characters."""
    return printable(name if len(name) <= _MAX_NAME_CHARS else f"{name[:_MAX_NAME_CHARS]}...")
