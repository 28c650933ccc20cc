"""An event loop that tests control."""

from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import Any

from tests.harness.clock import ManualClock

BY_DUE = attrgetter("due")
ROUNDING_S = 1e-9  # many small steps of the clock can add up to slightly less than a timer's delay


class Timer:
    def __init__(self, due: float, callback: Callable[..., object], args: tuple[Any, ...]) -> None:
        self.due = due
        self.callback = callback
        self.args = args
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


class ManualScheduler:
    """The event loop of a harness. It runs only when the test says so."""

    def __init__(self, clock: ManualClock) -> None:
        self.clock = clock
        self.soon: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self.timers: list[Timer] = []

    def call_soon(self, callback: Callable[..., object], *args: Any) -> None:
        self.soon.append((callback, args))

    call_soon_threadsafe = call_soon

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any) -> Timer:
        if 0 < delay <= ROUNDING_S:  # it would be due at once, so a wait for the clock to advance would never end
            delay = 2 * ROUNDING_S
        timer = Timer(self.clock.monotonic() + delay, callback, args)
        self.timers.append(timer)
        return timer

    @property
    def pending(self) -> int:
        """The number of active timers."""
        return sum(not timer.cancelled for timer in self.timers)

    def run(self) -> bool:
        """Run everything that is due; return whether there was anything."""
        ran = False
        while self.soon:
            callback, args = self.soon.popleft()
            callback(*args)
            ran = True
        return self._run_timers() or ran

    def turn(self) -> None:
        """Run one turn of the event loop. What its callbacks ask for with `call_soon` waits for the next one."""
        for _ in range(len(self.soon)):
            callback, args = self.soon.popleft()
            callback(*args)
        self._run_timers()

    def run_due(self) -> bool:
        """Run only timers, including those that become due meanwhile; return whether there were any."""
        ran = False
        while self.timers:
            first = min(self.timers, key=BY_DUE)
            if first.due > self.clock.monotonic() + ROUNDING_S:
                break
            self.timers = [timer for timer in self.timers if timer is not first and not timer.cancelled]
            if not first.cancelled:
                first.callback(*first.args)
                ran = True
        return ran

    def _run_timers(self) -> bool:
        ran = False
        now = self.clock.monotonic()
        due = sorted((timer for timer in self.timers if timer.due <= now), key=BY_DUE)
        self.timers = [timer for timer in self.timers if timer.due > now]
        for timer in due:
            if not timer.cancelled:
                timer.callback(*timer.args)
                ran = True
        return ran
