"""Pass questions about logins and topics to the plugin thread, and tell a busy plugin from one that has timed out.

A question first *waits* in a `WaitingLine`, and then *runs* as a task in the plugin thread. That thread takes one
question at a time from the line, so a plugin that blocks is asked in the line's order. A plugin that awaits a remote
service gets many questions at once. A client that asks an open question again joins it.

Waiting behind others is no timeout. A question times out if, for a whole `plugin_timeout`:

    it runs     neither it nor an earlier question gets an answer. Later ones don't count, or a hung call would never end
    it waits    the plugin thread is blocked and finishes nothing, or all its places are taken and it answers nothing

Owner: the event loop, which also checks the timeouts, because the plugin thread may be blocked. The fields that both
threads use are guarded by one lock.
"""

import asyncio
import math
import threading
from collections.abc import Awaitable, Callable, Hashable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from highway.foundations.waiting_line import SHORT_WAIT_S, WaitingLine

# Bounds the memory and the connections that plugins use. It allows 1,000 decisions a second that take a second each.
MAX_RUNNING = 1000
_CHECKS_PER_TIMEOUT = 10


class Outcome(Enum):
    """How a question has ended."""

    YES = auto()
    NO = auto()
    ABSTAINED = auto()
    FAILED = auto()  # a plugin has denied by raising an exception, or the plugins are closed
    UNREACHABLE = auto()  # a plugin's connection to its service has failed, or the backend's answer is no decision
    TIMED_OUT = auto()  # also the outcome of a question that was dropped because its clients have gone


class Asker(NamedTuple):
    """A client that waits for an outcome."""

    done: Callable[[Outcome], None]
    is_present: Callable[[], bool]


@dataclass(slots=True, eq=False)
class PluginQuestion:
    """One call to the plugins."""

    key: Hashable  # equal for all attempts of a device
    method: str  # the plugins' method or the backend's request, for the log
    call: Callable[[], Awaitable[Outcome]]  # runs in the plugin thread, and raises nothing
    on_outcome: Callable[[PluginQuestion, Outcome], None]  # called once, before the askers
    askers: list[Asker] = field(default_factory=list)
    asked_at: float = 0.0
    started_at: float = math.inf  # infinite while the question waits
    progress_at: float = 0.0  # when it was asked or started, or an earlier question was last answered
    task: Future[None] | None = None

    @property
    def is_wanted(self) -> bool:
        return any(asker.is_present() for asker in self.askers)


class PluginQuestions:
    """The open questions to the plugins, or to the backend, of one configuration."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        plugin_loop: asyncio.AbstractEventLoop,
        now: Callable[[], float],
        timeout_s: float,
        on_timeout: Callable[[str], None],
        max_running: int | None = None,
    ) -> None:
        """`now` returns the seconds of a monotonic clock; both threads call it. `on_timeout` gets the method's name."""
        self._on_timeout = on_timeout
        self._max_running = MAX_RUNNING if max_running is None else max_running
        self._loop = loop
        self._plugin_loop = plugin_loop
        self._now = now
        self._timeout_s = timeout_s
        self._open: dict[Hashable, PluginQuestion] = {}
        self._will_check = False
        self._is_closed = False

        self._lock = threading.Lock()
        self._waiting: WaitingLine[PluginQuestion] = WaitingLine(now)
        self._running: dict[PluginQuestion, None] = {}  # oldest first
        self._will_start = False  # whether `_start_next` is scheduled
        self._thread_active_at = 0.0
        self._earliest_answered = math.inf  # the lowest `started_at` of the answers since the last check
        self._latest_answered = -math.inf  # the highest `started_at` of all answers
        self._answered_at = -math.inf  # when the last answer came

    def ask(self, question: PluginQuestion, asker: Asker) -> None:
        """Ask a question, or join an open one with the same key. `asker.done` is called in a later turn."""
        if self._is_closed:
            self._loop.call_soon(asker.done, Outcome.FAILED)
            return
        asked = self._open.setdefault(question.key, question)
        asked.askers.append(asker)
        if asked is question:
            question.asked_at = question.progress_at = self._now()
            with self._lock:
                self._waiting.join(question)
            self._wake_thread()
            self._check_later()

    def close(self) -> None:
        """Fail all open and later questions. Any thread may call this."""
        self._is_closed = True
        _call_in(self._loop, self._fail_all)

    def _fail_all(self) -> None:
        for question in list(self._open.values()):
            self._cancel(question, Outcome.FAILED)

    def _wake_thread(self) -> None:
        with self._lock:
            if self._will_start or not self._waiting:
                return
            self._will_start = True
        _call_in(self._plugin_loop, self._start_next)

    # In the plugin thread.

    def note_activity(self) -> None:
        """Note that the plugin thread has finished something, and so isn't blocked."""
        self._thread_active_at = self._now()

    def _start_next(self) -> None:
        self.note_activity()
        with self._lock:
            self._will_start = bool(self._waiting) and self._has_capacity()
            if not self._will_start:
                return
            question = self._waiting.pop()
            question.started_at = question.progress_at = self._now()
            # Events take the same way, so the question can't overtake an earlier one, such as its client's login.
            question.task = asyncio.run_coroutine_threadsafe(self._run(question), self._plugin_loop)
            self._running[question] = None
        self._plugin_loop.call_soon(self._start_next)

    def _has_capacity(self) -> bool:
        if len(self._running) >= self._max_running:
            return False
        # A question that a later one has overtaken is slow by itself, and no sign of a queue. Two may always run, so
        # that this can show.
        in_order = (question for question in self._running if question.started_at >= self._latest_answered)
        oldest, second = next(in_order, None), next(in_order, None)
        if oldest is None or second is None:
            return True
        # A question that outlives its timeout or its client while earlier ones get answers is in a queue inside the
        # plugin, such as a connection pool's. That queue is in order of arrival, so further ones stay in the line.
        behind_others_s = oldest.progress_at - oldest.started_at
        has_backlog = behind_others_s > (self._timeout_s if oldest.is_wanted else SHORT_WAIT_S)
        return not has_backlog

    async def _run(self, question: PluginQuestion) -> None:
        outcome = await question.call()
        self.note_activity()
        with self._lock:
            if question not in self._running:
                return  # it was cancelled
            del self._running[question]
            self._earliest_answered = min(self._earliest_answered, question.started_at)
            self._latest_answered = max(self._latest_answered, question.started_at)
            question.progress_at = self._answered_at = self._now()
        # The result of this task would reach the event loop only after all other ready tasks, which may block.
        _call_in(self._loop, self._end, question, outcome)

    # Outcomes.

    def _end(self, question: PluginQuestion, outcome: Outcome) -> None:
        if self._open.get(question.key) is not question:
            return
        del self._open[question.key]
        self._wake_thread()
        question.on_outcome(question, outcome)
        for asker in question.askers:
            self._loop.call_soon(asker.done, outcome)

    def _cancel(self, question: PluginQuestion, outcome: Outcome) -> None:
        with self._lock:
            self._waiting.leave(question)
            self._running.pop(question, None)
        if question.task is not None:
            _call_in(self._plugin_loop, question.task.cancel)
        self._end(question, outcome)

    def _check_later(self) -> None:
        if self._open and not self._will_check:
            self._will_check = True
            self._loop.call_later(self._timeout_s / _CHECKS_PER_TIMEOUT, self._check)

    def _check(self) -> None:
        """End the questions that have timed out, and the old ones whose clients have gone without a retry."""
        self._will_check = False
        now = self._now()
        expired_before = now - self._timeout_s
        with self._lock:
            for question in self._running:
                if question.started_at >= self._earliest_answered:
                    question.progress_at = now
            self._earliest_answered = math.inf
            is_blocked = self._will_start and self._thread_active_at < expired_before
            all_hang = len(self._running) >= self._max_running and self._answered_at < expired_before
            candidates = self._open.values() if is_blocked or all_hang else self._running
            timed_out = [question for question in candidates if question.progress_at < expired_before]
        for question in timed_out:
            self._on_timeout(question.method)
            self._cancel(question, Outcome.TIMED_OUT)
        for question in list(self._open.values()):
            if question.asked_at < expired_before and not question.is_wanted:
                self._cancel(question, Outcome.TIMED_OUT)
        self._wake_thread()  # also at the bound, so that the next check knows whether the thread is blocked
        self._check_later()


def _call_in(loop: asyncio.AbstractEventLoop, callback: Callable[..., object], *arguments: object) -> None:
    with suppress(RuntimeError):  # the loop is already closed
        loop.call_soon_threadsafe(callback, *arguments)
