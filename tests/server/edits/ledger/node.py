"""`highway serve` with a clock that the test skips, and a kill after a chosen number of event loop iterations.

The timers follow that clock too, so retention, checkpoints and retries keep their default intervals.
"""

import asyncio
import mmap
import os
import signal
import sys
from pathlib import Path

import uvloop

from highway.cli import main
from highway.clock import SystemClock

CONTROLS_VARIABLE = "LEDGER_CONTROLS"
FLAGS_VARIABLE = "LEDGER_SERVE_FLAGS"
SKIPPED_S, KILL_IN = range(2)  # the indexes of the controls; a KILL_IN of 0 means never


def open_controls(path):
    """Return the numbers that the test shares with a broker's process."""
    with Path(path).open("a+b") as file:
        file.truncate(16)
        return memoryview(mmap.mmap(file.fileno(), 16)).cast("q")


def run(arguments):
    controls = open_controls(os.environ[CONTROLS_VARIABLE])
    real_ms, real_monotonic = SystemClock.now_ms, SystemClock.monotonic
    skipped_s = controls[SKIPPED_S]

    class Loop(asyncio.SelectorEventLoop):
        def time(self):
            return real_monotonic() + skipped_s

        def _run_once(self):
            nonlocal skipped_s
            skipped_s = controls[SKIPPED_S]  # only here, so that both clocks agree within an iteration
            if controls[KILL_IN] == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            if controls[KILL_IN]:
                controls[KILL_IN] -= 1
            super()._run_once()

    uvloop.new_event_loop = Loop
    SystemClock.now_ms = SystemClock.synchronised_ms = lambda clock: real_ms(clock) + 1000 * skipped_s
    SystemClock.monotonic = staticmethod(lambda: real_monotonic() + skipped_s)
    os.fsync = os.fdatasync = os.fstat  # only a power cut would show the difference
    return main.run([*arguments, *os.environ[FLAGS_VARIABLE].split()])


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]))
