"""Decide when people are notified of a health problem, reminded of it, and given the all-clear.

A problem of one broker is tracked in memory, because the disk or the cluster may be what has failed. For the same
reason, each node sends the alerts for its own problems, even if another node runs the sink. A site-wide problem, such
as lost data, is reported by only one node, the leader, which stores a record of each delivered alert.

An alert is delayed only by its kind's `notify_after_s`. The all-clear is delayed longer each time the problem returns,
so a flapping problem causes few notifications, and is never left reported as over.

Owner: the event loop.
"""

import math
from collections.abc import Callable, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from highway.config.files.units import format_duration

from .finding import HealthFinding
from .pending import RETURN_S

# How long a problem must be gone before its all-clear: the first time, the second time, and from then on.
CALM_S = (10.0, 600.0, 3600.0)
FORGET_S = 6 * 3600.0  # a problem that returns after this long counts as new
MIN_REMIND_S = 86_400.0  # minimum reminder interval for problems that aren't urgent


class AlertListener(Protocol):
    """A recipient of health alerts: the notification URLs of one sink."""

    name: str
    remind_ms: int | None

    def subscribes_to(self, topic_name: bytes) -> bool: ...

    def tell(self, sentence: str, *, urgent: bool, on_sent: Callable[[], None] = ...) -> None: ...


type Listeners = Mapping[Hashable, AlertListener]


@dataclass(eq=False)
class HealthProblem:
    """The state of one health problem, from its first finding until its all-clear. Times are monotonic seconds."""

    finding: HealthFinding  # the most recent finding about this problem
    began_at: float
    gone_at: float | None = None  # when a check first found the problem gone
    # (listener key, level, is urgent) -> time of the last notification. Level and urgency are part of the key so that a
    # problem is reported again if it gets worse, such as a certificate once it expires.
    told: dict[tuple[Hashable, str, bool], float] = field(default_factory=dict)
    # Sink name -> when its last delivered alert was queued. Used only for site-wide problems.
    delivered: dict[str, float] = field(default_factory=dict)
    alerted: dict[str, bool] = field(default_factory=dict)  # sink name -> whether any of its alerts was urgent
    is_forwarded: bool = False  # a bridge has sent it as an alarm
    may_have_moved: bool = False  # this node has lost its lease or rejoined since it last found the problem

    @property
    def is_known(self) -> bool:
        """Whether anyone has been alerted, and so awaits the all-clear."""
        return bool(self.told or self.delivered or self.is_forwarded)

    def has_lasted(self, now: float) -> bool:
        """Return whether the problem has outlasted the notification delay of its kind."""
        delay_s = self.finding.kind.row.notify_after_s
        return delay_s is not None and now - self.began_at >= delay_s


class HealthProblems:
    """Tracks which health problems were notified. It survives the broker's restart when a node rejoins its cluster."""

    def __init__(self) -> None:
        self._open: dict[str, HealthProblem] = {}  # keyed by the all-clear text
        self._ended: dict[str, tuple[float, int]] = {}  # all-clear text -> (when it was last sent, times sent)
        self._store: Callable[[HealthProblem], None] | None = (
            None  # set only while this node reports site-wide problems
        )

    def take_charge(self, stored: Iterable[HealthProblem], store: Callable[[HealthProblem], None]) -> None:
        """Make this node report the site-wide problems, including those `stored` by an earlier run or another node."""
        self.give_up_charge()
        self._open |= {problem.finding.all_clear: problem for problem in stored}
        self._store = store

    def give_up_charge(self) -> None:
        """Stop reporting site-wide problems. Keep tracking their start times, in case this node takes over again."""
        self._store = None
        for problem in self._open.values():
            if problem.finding.kind.row.is_of_site:
                problem.told.clear()
                problem.delivered.clear()

    def give_up_work(self) -> None:
        """Note that this node's bridges, sinks and clients may have left, so that it can't see their problems end."""
        for problem in self._open.values():
            if problem.gone_at is None and problem.is_known and problem.finding.kind.may_move:
                problem.may_have_moved = True

    def update(
        self,
        found: Iterable[HealthFinding],
        listeners: Listeners,
        now: float,
        sender: str,
        earlier_s: Callable[[str], float] = lambda _: 0.0,
        absent_s: Callable[[str], float] = lambda _: 0.0,
    ) -> None:
        """Send the alerts, reminders and all-clears that are due, given the current findings `found`.

        A listener with a new key is also alerted to this broker's problems that are already open. `earlier_s` is called
        with the all-clear text of each new problem, and returns how long that problem has lasted in earlier runs.
        `absent_s` returns for how long no node has found a problem that may have moved.
        """
        current: dict[str, list[HealthFinding]] = {}
        for finding in found:
            current.setdefault(finding.all_clear, []).append(finding)
        for all_clear, (ended_at, _) in list(self._ended.items()):
            if now - ended_at >= FORGET_S and all_clear not in self._open:
                del self._ended[all_clear]

        for all_clear, findings in current.items():
            if all_clear not in self._open:
                self._open[all_clear] = HealthProblem(findings[0], began_at=now - earlier_s(all_clear))
            problem = self._open[all_clear]
            problem.finding = findings[0]
            problem.gone_at, problem.may_have_moved = None, False
            if self._is_due(problem, now):
                self._notify(problem, findings, listeners, now, sender)

        for all_clear in [all_clear for all_clear in self._open if all_clear not in current]:
            problem = self._open[all_clear]
            if problem.may_have_moved:
                problem.gone_at = now - absent_s(all_clear)
            self._note_absence(problem, listeners, now, sender)

    @property
    def open(self) -> list[HealthProblem]:
        """The current problems, and those that await their all-clear."""
        return list(self._open.values())

    def pending_s(self, now: float) -> dict[str, float]:
        """Return how long each current problem has lasted whose alert isn't due yet, by its all-clear text."""
        current = {all_clear: problem for all_clear, problem in self._open.items() if problem.gone_at is None}
        return {all_clear: now - one.began_at for all_clear, one in current.items() if not self._is_due(one, now)}

    def _is_due(self, problem: HealthProblem, now: float) -> bool:
        if problem.finding.kind.row.is_of_site and self._store is None:
            return False
        return problem.has_lasted(now)

    def _notify(
        self, problem: HealthProblem, findings: list[HealthFinding], listeners: Listeners, now: float, sender: str
    ) -> None:
        for key, listener in listeners.items():
            finding = next((one for one in findings if _concerns(one, listener)), None)
            if finding is None:
                continue
            row = finding.kind.row
            text = finding.text_to_tell or finding.text
            told_at = problem.told.get((key, row.level, row.is_urgent), problem.delivered.get(listener.name))
            if told_at is not None:
                if now - told_at < _remind_s(listener, is_urgent=row.is_urgent):
                    continue
                text += f" (reminder, after {_roughly(now - problem.began_at)})"
            problem.told[key, row.level, row.is_urgent] = now
            problem.alerted[listener.name] = row.is_urgent or problem.alerted.get(listener.name, False)
            on_sent = partial(self._note_delivery, problem, listener.name, now)
            listener.tell(f"{sender}: {text}", urgent=row.is_urgent, on_sent=on_sent)

    def _note_delivery(self, problem: HealthProblem, sink: str, told_at: float) -> None:
        """Store that a sink has delivered the alert for a site-wide problem.

        Storing that when the alert is queued would be too early, because the reported outage often delays the alert
        too.
        """
        is_open = self._open.get(problem.finding.all_clear) is problem
        if is_open and problem.finding.kind.row.is_of_site and self._store is not None:
            problem.delivered[sink] = told_at
            self._store(problem)

    def _note_absence(self, problem: HealthProblem, listeners: Listeners, now: float, sender: str) -> None:
        all_clear = problem.finding.all_clear
        if problem.gone_at is None:
            problem.gone_at = now
        _, count = self._ended.get(all_clear, (now, 0))
        is_known = problem.is_known
        # An unreported problem also stays open for a while, so a bridge that keeps reconnecting counts as one long
        # failure.
        calm_s = CALM_S[min(count, len(CALM_S) - 1)] if is_known else CALM_S[0]
        if now - problem.gone_at < max(calm_s, RETURN_S if problem.may_have_moved else 0.0):
            return

        del self._open[all_clear]
        if is_known:
            self._ended[all_clear] = now, count + 1
            sentence = f"{sender}: {all_clear}, after {_roughly(problem.gone_at - problem.began_at)}"
            self._send_all_clear(problem, listeners, sentence)

    def _send_all_clear(self, problem: HealthProblem, listeners: Listeners, sentence: str) -> None:
        told = {key for key, _, _ in problem.told}
        told_urgently = {key for key, _, is_urgent in problem.told if is_urgent}
        for key, listener in listeners.items():
            if key in told or listener.name in problem.delivered:
                listener.tell(sentence, urgent=key in told_urgently)
        if problem.delivered and self._store is not None:
            problem.delivered.clear()
            self._store(problem)


def _concerns(finding: HealthFinding, listener: AlertListener) -> bool:
    return finding.alarm_topics is None or any(map(listener.subscribes_to, finding.alarm_topics))


def _remind_s(listener: AlertListener, *, is_urgent: bool) -> float:
    if listener.remind_ms is None:
        return math.inf
    remind_s = listener.remind_ms / 1000
    return remind_s if is_urgent else max(remind_s, MIN_REMIND_S)


def _roughly(seconds: float) -> str:
    """Format a duration, rounded to seconds below a minute, to minutes below a day, and otherwise to hours."""
    step_s = 1 if seconds < 60 else 60 if seconds < 86_400 else 3600
    return format_duration(max(1, round(seconds / step_s)) * step_s * 1000)
