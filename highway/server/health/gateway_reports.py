"""Hand the health problems to the bridges that forward them as alarms (`bridge.health_alarms`).

Owner: the event loop.
"""

from collections.abc import Iterable, Sequence

from highway.foundations.log_lines import printable
from highway.foundations.shortening import shortened_at_word
lazy from highway.bridge.bridge import Bridge
lazy from highway.bridge.health_alarms import Report

from .finding import HealthFinding
from .problems import HealthProblem

# The centre may have an alarm from an earlier run. Its problem is over if this run doesn't find it for this long.
FOUND_WITHIN_S = 10.0
# These kinds show later: the disk forecast and a sink's default timeout take a minute, and workers must reconnect.
_FOUND_LATE = {"bridge", "denied", "disk", "history", "stuck"}
FOUND_LATE_WITHIN_S = 90.0
_MAX_CHARS = 196  # with its quotes, a text then fits into a centre's notification


class GatewayReports:
    """Decides which problems are alarms at the centre, and when each is over."""

    def __init__(self, now: float) -> None:
        self._started_at = now
        self._found_early: set[str] = set()  # the fields found since the start, whose all-clear needs no extra wait

    def update(self, problems: Iterable[HealthProblem], bridges: Sequence[Bridge], now: float) -> None:
        """Call this right after a health check, so that a bridge that has reconnected doesn't report its own outage."""
        # A finding with `alarm_topics` is only for the recipients of certain sensors' alarms.
        by_field = {field_of(one.finding): one for one in problems if one.finding.alarm_topics is None}
        due = {field: _report_of(one) for field, one in by_field.items() if one.gone_at is None and one.has_lasted(now)}
        run_s = now - self._started_at
        if run_s < FOUND_LATE_WITHIN_S:
            self._found_early.update(by_field)

        def is_over(field: str) -> bool:
            return field not in by_field and (field in self._found_early or run_s >= _found_within_s(field))

        for bridge in bridges:
            bridge.health.update(due, is_over, is_connected=bridge.state == "connected")
            for field, problem in by_field.items():
                problem.is_forwarded |= bridge.health.is_open(field)


def field_of(finding: HealthFinding) -> str:
    """Return the name of a problem at the centre, such as `read-only` or `lost: Bridge central`."""
    row = finding.kind.row
    subject = f": {finding.subject}" if finding.subject else ""
    aspect = f" ({row.aspect})" if row.aspect else ""
    return _shortened(row.word + subject + aspect)


def _found_within_s(field: str) -> float:
    word = field.partition(":")[0]
    return FOUND_LATE_WITHIN_S if word in _FOUND_LATE else FOUND_WITHIN_S


def _report_of(problem: HealthProblem) -> Report:
    finding = problem.finding
    row = finding.kind.row
    text = shortened_at_word(printable(finding.text_to_tell or finding.text), _MAX_CHARS)
    return Report(text, row.level, problem.began_at, row.is_urgent)


def _shortened(text: str) -> str:
    line = printable(text)
    return line if len(line) <= _MAX_CHARS else line[: _MAX_CHARS - 1] + "…"
