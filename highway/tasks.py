"""Start and stop the broker's background tasks, and report every failure.

    tasks.keep("watch the devices", self._run)          # a loop; after a failure, it starts again
    tasks.start("login", self._answer(check, done))     # runs once
    tasks.every(scheduler, "$SYS topics", 10, publish)  # a function for a timer
    await stop_tasks(self._task)                        # in the owner's `close`

A failure is logged and counted, and stays in `failing` until the task has run without errors for a while. `status`,
`/readyz`, the metrics and the notifications show that list. A task's name becomes a metric label, so it must never
contain a topic or a client id.

Each broker has its own `Tasks`, as `core.tasks`. Only the thread of the event loop uses it.
"""

import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol
lazy import asyncio

from highway.clock import Clock

logger = logging.getLogger("highway.tasks")

FIRST_PAUSE_S = 1.0
MAX_PAUSE_S = 60.0
STEADY_S = 60.0  # a task counts as recovered after running for at least this long without a failure
# If a task fails again within this interval, it must run for twice the gap between the failures to count as recovered.
RELATED_S = 3600.0
CLEANUP_S = 1.0  # how long a cancelled task may clean up before it is cancelled again
CALLBACKS = "callbacks of the event loop"  # the task name under which errors in unnamed callbacks are reported


def aligned_s(clock: Clock, interval_s: float) -> float:
    """Adjust a timer delay so that the timer fires on the nearest whole second. Delays below 1 s are unchanged.

    Aligned timers share one wake-up of the process. On an idle broker, waking up costs more CPU time than most timers'
    work.
    """
    now = clock.monotonic()
    return interval_s if interval_s < 1 else round(now + interval_s) - now


async def stop_tasks(*tasks: asyncio.Future[Any] | None) -> None:
    """Cancel tasks, and wait until they have ended. Their errors aren't raised. None is a task that never started.

    The cancellation is repeated every `CLEANUP_S`, because a library may swallow it, an error may replace it, or the
    cleanup may hang on a peer. That also interrupts a cleanup that is merely slow. So don't wait for a last write in
    the task's `finally`: store the state after this function has returned, as `DeviceWatch.close` does.
    """
    started = [task for task in tasks if task is not None]
    while running := [task for task in started if not task.done()]:
        for task in running:
            task.cancel()
        await asyncio.wait(running, timeout=CLEANUP_S)
    for task in started:
        if not task.cancelled():
            task.exception()  # otherwise asyncio logs that the error was never retrieved


class _Timer(Protocol):
    def cancel(self) -> object: ...


class _Scheduler(Protocol):
    def call_later(self, delay: float, callback: Callable[..., object], *args: Any) -> _Timer: ...


@dataclass(slots=True)
class Failure:
    """The failure history of one task name. The exception isn't kept, because its traceback would pin much memory."""

    name: str
    error_type: str = ""  # the class name of the latest exception
    error_text: str = ""  # the message of the latest exception, which may contain secrets
    total: int = 0  # the number of failures since the broker started
    in_a_row: int = 0  # the number of failures since the task last recovered
    since_ms: int = 0  # Unix time of the first failure since the task last recovered
    last_at: float = float("-inf")  # monotonic time of the latest failure
    recovers_at: float = float("-inf")  # monotonic time at which the task counts as recovered, unless it fails again


class Tasks:
    """The background tasks of one broker, and their failures."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._failures: dict[str, Failure] = {}
        # Keeps tasks from being garbage-collected; the event loop holds only weak references.
        self._running: set[asyncio.Future[Any]] = set()

    # Starting and stopping.

    def start[T](
        self, name: str, work: Coroutine[Any, Any, T], *, loop: asyncio.AbstractEventLoop | None = None
    ) -> asyncio.Task[T]:
        """Run `work` once as a task, by default in the running loop. `close` stops it, unless its owner has."""
        task = (loop or asyncio.get_running_loop()).create_task(work, name=name)
        self.watch(name, task)
        return task

    def watch(self, name: str, future: asyncio.Future[Any]) -> None:
        """Report a failure of `future`. Use this for work that is already running, such as a call in a thread."""
        self._running.add(future)
        future.add_done_callback(partial(self._ended, name))

    def _ended(self, name: str, future: asyncio.Future[Any]) -> None:
        self._running.discard(future)
        if not future.cancelled() and (error := future.exception()) is not None:
            self.report(name, error)

    def keep(self, name: str, work: Callable[[], Awaitable[object]]) -> asyncio.Task[None]:
        """Run `work` until it returns or the task is cancelled.

        After a failure, restart `work` with exponential backoff.
        """

        async def attempt() -> None:
            try:
                await work()
            except asyncio.CancelledError as error:
                if task.cancelling():
                    raise
                raise RuntimeError("something that the task waited for was cancelled") from error

        async def pause(seconds: float) -> None:
            # Don't restart: the task was cancelled, but an error during its cleanup hid the CancelledError.
            if task.cancelling():
                raise asyncio.CancelledError
            await asyncio.sleep(seconds)

        task = self.start(name, self.retrying(name, attempt, pause))
        return task

    async def retrying(
        self, name: str, work: Callable[[], Awaitable[object]], sleep: Callable[[float], Awaitable[object]]
    ) -> None:
        """Run `work` until it returns, reporting each failure and retrying with exponential backoff.

        `sleep(seconds)` must wait between attempts. This method needs no asyncio, so it also works with
        `coroutines.run`.
        """
        pause_s = FIRST_PAUSE_S
        while True:
            began = self._clock.monotonic()
            try:
                await work()
            except Exception as error:  # noqa: BLE001  it is reported
                if self._clock.monotonic() - began >= STEADY_S:
                    pause_s = FIRST_PAUSE_S
                self.report(name, error, again_in_s=pause_s)
            else:
                return
            await sleep(pause_s)
            pause_s = min(2 * pause_s, MAX_PAUSE_S)

    def every(
        self,
        scheduler: _Scheduler,
        name: str,
        interval_s: float,
        work: Callable[[], object],
        *,
        first_in_s: float | None = None,
        is_aligned: bool = False,
    ) -> Regular:
        """Call `work` every `interval_s`. With `is_aligned`, calls are moved to whole seconds to share wake-ups.

        There is no backoff after a failure, because the steps that `work` completes before failing may be essential.
        """
        regular = Regular(self, scheduler, name, interval_s, work, self._clock if is_aligned else None)
        regular.call_in(interval_s if first_in_s is None else first_in_s)
        return regular

    def watch_callbacks(self, loop: asyncio.AbstractEventLoop) -> None:
        """Report uncaught exceptions in the loop's callbacks as task failures.

        The loop must belong to this broker alone.
        """

        def handle(_: object, context: dict[str, Any]) -> None:
            if "handle" in context and "exception" in context:
                self.report(CALLBACKS, context["exception"])
            else:  # not raised by a callback; for example, a transport error on one connection
                loop.default_exception_handler(context)

        loop.set_exception_handler(handle)

    async def close(self) -> None:
        """Stop the tasks that no owner has stopped, such as logins. Call this last.

        Closing the event loop isn't enough: asyncio cancels each task once, and then waits without a time limit.
        """
        await stop_tasks(*self._running)

    # Failures.

    @contextmanager
    def reporting(self, name: str, *, again_in_s: float = 0.0) -> Iterator[None]:
        """Report and suppress any exception in the `with` block, so that one failed step doesn't stop the rest."""
        try:
            yield
        except Exception as error:  # noqa: BLE001  it is reported
            self.report(name, error, again_in_s=again_in_s)

    def report(self, name: str, error: BaseException, *, again_in_s: float = 0.0) -> None:
        """Note that a task has failed. `again_in_s` is the time until its next attempt, if that is known."""
        now = self._clock.monotonic()
        failure = self._failures.setdefault(name, Failure(name))
        if now >= failure.recovers_at:
            failure.in_a_row, failure.since_ms = 0, self._clock.now_ms()
        is_other_error = failure.error_type != type(error).__name__
        failure.error_type, failure.error_text = type(error).__name__, str(error)
        failure.total += 1
        failure.in_a_row += 1

        # A task may fail only in a step that runs every few minutes. Wait for twice the gap between failures, so that
        # this step has run again before the task counts as recovered.
        apart_s = now - failure.last_at
        proof_s = max(STEADY_S, 2 * apart_s) if apart_s <= RELATED_S else STEADY_S
        failure.last_at = now
        failure.recovers_at = max(failure.recovers_at, now + again_in_s + proof_s)

        # Log a repeated error only the 1st, 2nd, 4th, 8th time and so on, because a timer may fail ten times a second.
        if is_other_error or failure.in_a_row.bit_count() == 1:
            what = "internal error in the task '%s'; failures in a row: %d"
            logger.error(what, name, failure.in_a_row, exc_info=error)

    def failing(self) -> list[Failure]:
        """Return the tasks that have failed, and haven't yet shown that they work again."""
        now = self._clock.monotonic()
        return [failure for failure in self._failures.values() if now < failure.recovers_at]

    def totals(self) -> dict[str, int]:
        """Return the number of failures since the start, for each task that has had one."""
        return {name: failure.total for name, failure in self._failures.items()}


@dataclass(eq=False)
class Regular:
    """A repeating timer, as returned by `Tasks.every`."""

    _tasks: Tasks
    _scheduler: _Scheduler
    _name: str
    interval_s: float  # may be changed; the new interval applies after the next call
    _work: Callable[[], object]
    _aligned_to: Clock | None
    _timer: _Timer | None = None

    def call_in(self, seconds: float) -> None:
        """Reschedule the next call for `seconds` from now."""
        self.cancel()
        self._timer = self._scheduler.call_later(seconds, self.call_now)

    def call_now(self) -> None:
        """Run the work immediately, and restart the interval."""
        delay_s = self.interval_s if self._aligned_to is None else aligned_s(self._aligned_to, self.interval_s)
        self.call_in(delay_s)  # schedule the next call first, so that `_work` can cancel the timer
        with self._tasks.reporting(self._name, again_in_s=self.interval_s):
            self._work()

    def cancel(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
