"""Find what is wrong with the broker itself: its disk, its data, its tasks, its certificates, its bridges and sinks.

`status` shows each finding, and `troubles.py` tells people of them. Nothing here reads or writes the data directory.

Owner: the event loop.
"""

from collections.abc import Hashable, Iterator
from typing import NamedTuple

from highway.broker import Broker
from highway.broker.history_logs import is_history_log
from highway.broker.sessions.stored_format import warning
from highway.errors import DiskFailedError
from highway.forwarding.forwarder import Forwarder
from highway.log_lines import printable

from .bridges import Bridges
from .reloader import Reloader

ERROR, WARNING = "error", "warning"

FAILED_FOR_S = 180.0  # so that a restart of the other side of a bridge, a sink or a URL causes no notification
OUTAGE_FOR_S = 30.0  # the NATS servers need several seconds to choose a new leader
_READ_ERROR_MS = 60_000  # readers retry every second, so without an error for a minute the disk works again
_MAX_ERROR_CHARS = 200  # of a task; the log has all of it
# The reason of gaps that are lost messages. The other reasons are retention, and offsets that a crash or a restore left
# unused.
_LOST = "corruption"


class Finding(NamedTuple):
    """One thing that is wrong now."""

    level: str
    kind: str
    text: str
    subject: Hashable  # stays while the text changes; findings with the same one are one trouble
    all_clear: str  # the sentence for its end
    log: str | None = None
    when_ms: int | None = None
    patience_s: float = 0.0  # how long it must last before people are told
    is_urgent: bool = False
    text_to_tell: str = ""  # if a notification needs another one


def findings(broker: Broker, reloader: Reloader) -> Iterator[Finding]:
    """Yield all that is wrong with the broker itself."""
    yield from _refusal_of_messages(broker)
    yield from _damage(broker)
    yield from _tasks(broker)
    yield from _certificates(reloader, broker.core.clock.now_ms() / 1000)
    yield from _bridges(reloader.bridges)


def _refusal_of_messages(broker: Broker) -> Iterator[Finding]:
    storage = broker.core.storage

    def refusal(kind: str, text: str) -> Finding:
        # One subject, because the outage of a cluster may end in a fault.
        return Finding(ERROR, kind, text, "messages", "The broker accepts messages again", is_urgent=True)

    if (fault := storage.fault) is not None:
        state = "has to stop" if isinstance(fault, DiskFailedError) else "is read-only"
        text_to_tell = f"The broker {state}, so it accepts no messages and raises no alarms: {fault}"
        yield refusal("read-only", f"The broker accepts no messages: {fault}")._replace(text_to_tell=text_to_tell)
    if storage.outage:
        yield refusal("outage", f"No message is acknowledged: {storage.outage}")._replace(patience_s=OUTAGE_FOR_S)


def _damage(broker: Broker) -> Iterator[Finding]:
    if lost := warning(broker.core.storage.report.lost_state, shown=3):
        yield Finding(ERROR, "damaged", lost, "state", "The stored sessions are no longer damaged")
    time = broker.core.time
    for log in broker.core.storage.logs.values():
        if log.fault is not None:
            yield _of_log(log.name, "stopped", f"The {log.fault}", "is no longer stopped")
        if log.read_error is not None and time.age_ms(log.read_error_ms) < _READ_ERROR_MS:
            text = f"Log {log.name} can't be read: {log.read_error}"
            yield _of_log(log.name, "unreadable", text, "has no more read errors", time.wall_ms(log.read_error_ms))
        for gap in log.gaps:
            if gap.reason == _LOST:
                count = gap.to_offset - gap.from_offset
                lost = f"{count:,} messages are" if count > 1 else "1 message is"
                if is_history_log(log.name):
                    lost = f"{count:,} blocks of readings are" if count > 1 else "1 block of readings is"
                text = f"Log {log.name}: {lost} damaged, offsets {gap.from_offset} to {gap.to_offset - 1}"
                yield _of_log(log.name, "damaged", text, "no longer holds damaged messages", gap.when_ms)


def _of_log(log: str, kind: str, text: str, all_clear: str, when_ms: int | None = None) -> Finding:
    entry = log.partition("/")[0]  # the thousands of logs of a `per_topic` entry are one trouble
    return Finding(ERROR, kind, text, (kind, entry), f"Log {entry} {all_clear}", log, when_ms)


def _tasks(broker: Broker) -> Iterator[Finding]:
    for failure in broker.core.tasks.failing():
        task = f"The task '{failure.name}'"
        times = "" if failure.in_a_row == 1 else f" {failure.in_a_row:,} times"
        error = printable(f"{failure.error_type}: {failure.error_text}"[:_MAX_ERROR_CHARS])
        yield Finding(
            ERROR,
            "task",
            f"{task} has failed{times}: {error}",
            subject=("task", failure.name),
            all_clear=f"{task} no longer fails",
            when_ms=failure.since_ms,
            # The text of an unexpected error may quote a secret, and a notification leaves the machine.
            text_to_tell=f"{task} has failed with an internal error ({failure.error_type}); see: highway status",
        )


def _certificates(reloader: Reloader, now: float) -> Iterator[Finding]:
    for file in reloader.expiring_files():
        for expiry in file.due(now):
            owner = f" of {file.owner}"
            yield Finding(
                ERROR if expiry.end < now else WARNING,
                "certificate",
                _as_sentence(printable(expiry.describe(now, owner))),
                subject=(file.key, expiry.what),
                all_clear=_as_sentence(printable(f"{expiry.what}{owner} is renewed, or no longer in use")),
            )


def _bridges(bridges: Bridges) -> Iterator[Finding]:
    with_failing_urls = set()
    for name, urls in bridges.urls.items():
        for url in urls.failing:
            with_failing_urls.add(name)
            text, all_clear = f"Sink {name}: {url.description}", f"Sink {name}: {url.name} no longer fails"
            subject = "url", name, url.name
            yield Finding(WARNING, "bridge", text, subject, all_clear, when_ms=url.since_ms, patience_s=FAILED_FOR_S)
    for name, bridge in bridges.by_name.items():
        title = _as_sentence(bridge.title)
        subject_and_end = ("bridge", name), f"{title} no longer fails"
        if bridge.state == "stopped":
            yield Finding(ERROR, "bridge", f"{title} has stopped: {bridge.error}", *subject_and_end)
        elif bridge.is_failing:
            text = f"{title} is {_backlog_of(bridge)}not connected: {bridge.error}"
            yield Finding(WARNING, "bridge", text, *subject_and_end, patience_s=FAILED_FOR_S)
        elif bridge.state == "connected" and name not in with_failing_urls and (refusal := bridge.refusal()):
            yield Finding(WARNING, "bridge", f"{title}: {refusal}", *subject_and_end, patience_s=FAILED_FOR_S)


def _backlog_of(bridge: Forwarder) -> str:
    return f"{behind(bridge)}, and " if bridge.lag_seconds > bridge.max_lag_s else ""


def behind(bridge: Forwarder) -> str:
    """Return how far behind a bridge or sink is, as the end of a sentence."""
    return f"{bridge.lag_records:,} messages ({bridge.lag_seconds:.0f} s) behind"


def _as_sentence(text: str) -> str:
    return text[0].upper() + text[1:]
