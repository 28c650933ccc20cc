"""Background work of the storage, done in small steps to limit its disk bandwidth and CPU time."""

from collections.abc import Callable, Generator

from highway.storage.core import Core

# Each step of a task runs in the thread pool, up to the next `yield`. The task yields either the number of bytes that
# the step has read, or a function that the loop thread calls before the next step.
type Task = Generator[int | Callable[[], None]]


class Background:
    """Runs one task at a time, and pauses after each of its steps. Only the loop thread uses it."""

    def __init__(self, core: Core, rate: int, rest: float = 0.0) -> None:
        """Read at most `rate` bytes per second, and pause at least `rest` times as long as the last step took."""
        self.stepping = False  # a step is running in the pool
        self.closed = False
        self.read_bytes = 0
        self._core = core
        self._rate = rate
        self._rest = rest
        self._task: Task | None = None

    @property
    def running(self) -> bool:
        return self._task is not None

    def run(self, task: Task) -> None:
        """Start a task. No other task may be running."""
        assert self._task is None
        self._task = task
        self._step()

    def close(self) -> None:
        """Abandon the task: now, or when the running step has ended."""
        self.closed = True
        if not self.stepping:
            self._end()

    def _step(self) -> None:
        task, time = self._task, self._core.time
        if task is None:  # `close` was called during the pause between two steps
            return

        def work() -> tuple[int | Callable[[], None] | None, float]:
            started_ms = time.monotonic_ms()
            return next(task, None), (time.monotonic_ms() - started_ms) / 1000

        self.stepping = True
        self._core.pool.submit(work, self._stepped)

    def _stepped(self, outcome: tuple[int | Callable[[], None] | None, float] | Exception) -> None:
        self.stepping = False
        if isinstance(outcome, Exception):
            self._core.tasks.report("maintenance of the storage", outcome)
            outcome = None, 0.0
        found, seconds = outcome
        size = found if isinstance(found, int) else 0
        self.read_bytes += size
        if callable(found):
            found()
        if found is None or self.closed:
            self._end()
        else:
            self._core.scheduler.call_later(max(size / self._rate, self._rest * seconds), self._step)

    def _end(self) -> None:
        task, self._task = self._task, None
        if task is not None:
            task.close()
