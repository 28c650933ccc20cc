"""An event loop that counts the function calls in each of its turns, and whose clocks advance with that count.

A turn is one callback, during which no client is served. Work that ends its turn by a clock ends it after the same number
of calls on every machine. The work of threads runs at once and isn't counted, and an idle loop skips to its next timer.

A loop that calls nothing, such as `list(sessions)`, is invisible here. It takes some nanoseconds for each item.
"""

import asyncio
import selectors
import sys
import time
from collections import Counter, defaultdict
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from types import SimpleNamespace

from highway.clock import SystemClock
from highway.storage import Storage
from highway.storage.disk.pool import CallbackQueue
from tests.harness.unsynced_disk import UnsyncedDisk

CALL_S = 5e-6  # a very slow machine, so that a few hundred sessions already need several turns
_SHORT_TURN = 300  # calls; shorter turns aren't broken down by function, which saves time
_EPOCH_S = 1_790_000_000

JOBS = "periodic jobs"
# What a turn is charged to; None for the test's own work. Tasks and callbacks inherit it from the code that starts them.
ACTIVITY = ContextVar("activity", default=JOBS)


class Peaks:
    """The most calls that one activity has made in a turn: in all, and of each function."""

    def __init__(self):
        self.calls = 0
        self.by_function = Counter()

    def add_turn(self, calls):
        self.calls = max(self.calls, len(calls))
        if len(calls) > _SHORT_TURN:
            self.by_function |= Counter(calls)


class _Selector(selectors.DefaultSelector):
    def __init__(self, wait):
        super().__init__()
        self.select = partial(wait, partial(super().select, 0))


class CountingLoop(asyncio.SelectorEventLoop):
    def __init__(self, monkeypatch):
        self._peaks = None  # by activity, while the loop counts
        self._calls = []  # of the current turn
        self._turn_began_s = 1000.0
        self._storages = []
        super().__init__(_Selector(self._wait))
        self._replace_clocks(monkeypatch)
        self._replace_threads(monkeypatch)
        run = asyncio.Handle._run
        monkeypatch.setattr(asyncio.Handle, "_run", lambda one: self._turn(one._context.run(ACTIVITY.get), run, one))

    @contextmanager
    def counting(self):
        """Yield the peaks of the turns in the block, by activity."""
        self._peaks = defaultdict(Peaks)
        try:
            yield self._peaks
        finally:
            self._peaks = None

    def _turn(self, activity, function, *args):
        if self._peaks is None or activity is None or sys.getprofile() is not None:
            function(*args)
            return
        peaks = self._peaks[activity]
        note = self._calls.append

        def count(frame, event, _):
            if event == "call":
                note(frame.f_code.co_qualname)
            elif event == "c_call":  # a built-in function is known by the place of its call
                note((frame.f_code.co_qualname, frame.f_lasti))

        sys.setprofile(count)
        try:
            function(*args)
        finally:
            sys.setprofile(None)
            peaks.add_turn(self._calls)
            self._turn_began_s = self.time()
            self._calls.clear()

    # Time.

    def time(self):
        return self._turn_began_s + len(self._calls) * CALL_S

    def _replace_clocks(self, monkeypatch):
        monkeypatch.setattr(time, "monotonic", self.time)
        monkeypatch.setattr(time, "thread_time", self.time)
        monkeypatch.setattr(SystemClock, "monotonic", self.time)
        monkeypatch.setattr(SystemClock, "now_ms", lambda _: int((_EPOCH_S + self.time()) * 1000))
        monkeypatch.setattr(SystemClock, "synchronised_ms", lambda _: None)

    def _wait(self, poll, timeout_s):
        timers = len(self._scheduled)
        for storage in self._storages:
            if not storage.closed:
                storage.settle()
        events = poll()
        is_idle = not events and not self._ready and len(self._scheduled) == timers
        self._turn_began_s += CALL_S + (timeout_s if is_idle else 0)
        return events

    # Threads.

    def _replace_threads(self, monkeypatch):
        open_storage = Storage.open

        def open_without_threads(*args, **options):
            storage = open_storage(*args, **options | {"threads": False, "filesystem": UnsyncedDisk()})
            self._storages.append(storage)
            return storage

        def thread(target, args, **_):
            return SimpleNamespace(start=partial(self.run_in_executor, None, target, *args))

        monkeypatch.setattr(Storage, "open", open_without_threads)
        monkeypatch.setattr(CallbackQueue, "post", lambda _, *call: self._turn(ACTIVITY.get(), *call))
        monkeypatch.setattr("highway.sinks.threads.threading", SimpleNamespace(Thread=thread))

    def run_in_executor(self, _executor, function, *args):
        count = sys.getprofile()
        sys.setprofile(None)
        outcome = self.create_future()
        try:
            finish = partial(outcome.set_result, function(*args))
        except Exception as error:  # noqa: BLE001  the caller gets it
            finish = partial(outcome.set_exception, error)
        self.call_soon(lambda: outcome.cancelled() or finish())
        sys.setprofile(count)
        return outcome
