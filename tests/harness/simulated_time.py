"""asyncio event loops with real sockets, on a clock that jumps to the next timer whenever nothing is left to do.

Code takes no simulated time, so a result doesn't depend on the machine's speed or load. A test says what is slow.
"""

import asyncio
import math
import selectors
import sys
import threading
from collections import deque

from tests.harness.timing import PATIENCE_S

# Linux delivers loopback data during the sender's system call. Other systems need a moment.
_DELIVERY_S = 0 if sys.platform == "linux" else 0.001


class _Selector(selectors.DefaultSelector):
    """Calls `idle(seconds)` where a selector would wait."""

    def __init__(self, idle):
        super().__init__()
        self._idle = idle

    def select(self, timeout=None):
        events = super().select(_DELIVERY_S)
        if not events and timeout != 0:
            self._idle(math.inf if timeout is None else timeout)
        return events


class _Loop(asyncio.SelectorEventLoop):
    def __init__(self, clock):
        self.clock = clock
        self.time = clock.monotonic
        super().__init__(_Selector(self._idle))


class SimulatedLoop(_Loop):
    """The main event loop, which advances a `ManualClock`."""

    def __init__(self, clock):
        super().__init__(clock)
        self.when_idle = []  # functions that are called before the clock advances
        self._thread_loops = []

    def new_thread_loop(self):
        self._thread_loops.append(ThreadLoop(self.clock))
        return self._thread_loops[-1]

    def _idle(self, seconds):
        for callback in self.when_idle:
            callback()
        for loop in self._thread_loops:
            seconds = min(seconds, loop.wait_until_asleep())
        if not self._ready:
            assert seconds < math.inf, "the event loop would wait for ever"
            self.clock.advance(seconds)

    def run_in_executor(self, _executor, function, *arguments):
        """Call the function at once, because the clock wouldn't wait for its thread."""
        future = self.create_future()
        future.set_result(function(*arguments))
        return future


class ThreadLoop(_Loop):
    """The event loop of another thread. The clock stands still while that thread runs."""

    def __init__(self, clock):
        super().__init__(clock)
        self._changed = threading.Condition()
        self._wakes_at = -math.inf
        self._is_blocked = False
        self._may_block = True

    def block(self, seconds):
        """Like `time.sleep`, for the code that this loop runs."""
        self._is_blocked = True
        self._idle(seconds)
        self._is_blocked = False

    def stop_blocking(self):
        """End the current `block` and all later ones at once."""
        with self._changed:
            self._may_block = False
            self._changed.notify_all()

    def wait_until_asleep(self):
        """Let the thread do all that is due; return for how many seconds it will then sleep."""
        with self._changed:
            if not self._is_asleep():
                self._changed.notify_all()
                assert self._changed.wait_for(self._is_asleep, PATIENCE_S)
            return self._wakes_at - self.time()

    def call_soon_threadsafe(self, *arguments, **options):
        with self._changed:
            self._changed.notify_all()
            return self.call_soon(*arguments, **options)

    def _is_asleep(self):
        is_undisturbed = self._may_block if self._is_blocked else not self._ready
        return is_undisturbed and self.time() < self._wakes_at

    def _idle(self, seconds):
        with self._changed:
            self._wakes_at = self.time() + seconds
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._is_asleep())
            self._wakes_at = -math.inf


class SlowWorker:
    """Stands for a thread or a disk: it runs jobs in order, and each takes `cost_s(job)` of the loop's time."""

    def __init__(self, loop, cost_s):
        self.finished = 0
        self._loop = loop
        self._cost_s = cost_s
        self._jobs = deque()

    def put(self, job):
        self._jobs.append(job)
        if len(self._jobs) == 1:
            self._start()

    def _start(self):
        self._loop.call_later(self._cost_s(self._jobs[0]), self._finish)

    def _finish(self):
        job = self._jobs.popleft()
        if self._jobs:
            self._start()
        self.finished += 1
        job()
