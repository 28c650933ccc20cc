"""Wait and measure in a way that also works on a busy machine.

A test waits for what must happen with `PATIENCE_S`, and with no limit of its own. It counts work with `calls_of`. Only
to show that one client doesn't hold up another does it need a time, which it takes with `Stopwatch`.
"""

import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from types import FrameType

__all__ = ["PATIENCE_S", "Stopwatch", "calls_of"]

# Only a test that fails waits so long. After 90 s, the broker would close a test client for its keep alive.
PATIENCE_S = 60.0


def calls_of(action: Callable[[], object]) -> int:
    """Return how many functions an action calls, which doesn't depend on the speed of the machine."""
    calls = 0

    def count(_frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        calls += event in ("call", "c_call")

    sys.setprofile(count)
    try:
        action()
    finally:
        sys.setprofile(None)
    return calls


class Stopwatch:
    """Measures the time that something would have taken on an idle machine.

    It leaves out the time in which threads of some processes were ready to run, and had no processor. Threads
    may wait at the same time, so on a busy machine the result is too low, and never too high. Only Linux reports it.
    """

    def __init__(self, *pids: int) -> None:
        self._pids = pids
        self._waits = _waits_s(self._pids)
        self._start = time.monotonic()

    def seconds(self) -> float:
        elapsed = time.monotonic() - self._start
        return max(0.0, elapsed - self.waited_s())

    def waited_s(self) -> float:
        """Return the time that is left out."""
        return sum(seconds - self._waits.get(thread, 0.0) for thread, seconds in _waits_s(self._pids).items())


def _waits_s(pids: Iterable[int]) -> dict[Path, float]:
    """Return how long each thread of some processes has waited for a processor."""
    waits = {}
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").glob("*"):
            with suppress(OSError):  # the thread has ended
                waits[thread] = int((thread / "schedstat").read_text().split()[1]) / 1e9
    return waits
