"""A broker process, and what an operation costs it."""

import os
import signal
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from tests.benchmarks.growth.launcher import PATIENCE_S, TICK_S, memory_of, shared_number
from tests.benchmarks.running import cpu_seconds_of
from tests.harness.broker_process import wait_until

_LOOK_S = 1.2 * TICK_S  # so the probe has seen the last turn when the broker is found at rest
_RESTING_SHARE = 0.1  # of a core
_OUTPUT_CHARACTERS = 1 << 20
_RESET_PEAK = "5"  # see clear_refs in proc(5)


@dataclass
class Cost:
    broker_s: float
    command_s: float
    added_bytes: int  # by which the peaks of the broker and the command exceed their memory before
    pause_s: float

    @property
    def cpu_s(self):
        return self.broker_s + self.command_s


class MeteredBroker:
    """`highway serve` with the file highway.yaml in `folder`. `measured` is the Cost of the last `timing`."""

    def __init__(self, launcher, folder):
        self._launcher = launcher
        self._folder = folder
        self._pid = None
        self._ended_s = 0.0  # the CPU time of its earlier processes
        self._idle_share = 0.0
        self._longest_s = shared_number(folder / "pause")
        self._commands = []  # that have ended since the timing began
        self.measured = None

    def start(self):
        log = self._folder / "broker.err"
        log.write_text("")
        arguments = ["serve", "-c", "highway.yaml"]
        self._pid = self._launcher.start(arguments, self._folder, output="broker", pause_file="pause")

        def is_ready():
            assert "Z" not in self._thread_states()[:1], f"the broker has ended: {log.read_text()[-2000:]}"
            return "highway: ready" in log.read_text()

        wait_until(is_ready, timeout=PATIENCE_S)
        time.sleep(_LOOK_S)
        self._longest_s[0] = 0  # until now, no client was waiting

    def stop(self, how=signal.SIGTERM):
        if self._pid is None:
            return
        os.kill(self._pid, how)
        ended = self._launcher.wait(self._pid)
        self._pid = None
        self._ended_s += ended.cpu_s
        self._longest_s[0] = 0  # its last turns came after the clients had gone
        assert ended.code == 0 or how == signal.SIGKILL, f"the broker has ended with code {ended.code}"

    def measure_idling(self):
        """Learn the steady cost of the timers and the probe, which `timing` subtracts."""
        self.wait_for_rest()
        self._idle_share = min(self._share_during(5 * TICK_S) for _ in range(5))

    def wait_for_rest(self):
        """Wait until the broker has finished its work. On a busy machine, a thread may also be waiting for a core."""
        deadline = time.monotonic() + PATIENCE_S
        while self._share_during(_LOOK_S) > _RESTING_SHARE or {"R", "D"} & set(self._thread_states()):
            assert time.monotonic() < deadline, "the broker doesn't come to rest"

    @contextmanager
    def timing(self):
        """Measure a block, including what the broker does after its answer."""
        self.wait_for_rest()
        self._commands.clear()
        before_bytes = self._reset_peak()
        self._longest_s[0] = 0
        began_s, before_s = time.monotonic(), self._cpu_s()
        yield
        self.wait_for_rest()
        idle_s = self._idle_share * (time.monotonic() - began_s)
        peak_bytes = 0 if self._pid is None else memory_of(self._pid, "VmHWM")
        self.measured = Cost(
            broker_s=max(0, self._cpu_s() - before_s - idle_s),
            command_s=sum(ended.cpu_s for ended in self._commands),
            added_bytes=max(0, peak_bytes - before_bytes) + sum(ended.added_bytes for ended in self._commands),
            pause_s=self._longest_s[0],
        )

    def run(self, arguments, stdin):
        """Run a command in the broker's folder, check that it succeeds, and return the start of its output."""
        ended = self._launcher.wait(self._launcher.start(arguments, self._folder, stdin=stdin))
        self._commands.append(ended)
        with (self._folder / "command.out").open(errors="replace") as file:
            output = file.read(_OUTPUT_CHARACTERS)
        errors = (self._folder / "command.err").read_text()
        assert ended.code == 0, f"exit code {ended.code} of {arguments}: {errors[-500:] or output[-500:]}"
        return output or errors

    def _reset_peak(self):
        if self._pid is None:
            return 0
        Path(f"/proc/{self._pid}/clear_refs").write_text(_RESET_PEAK)
        return memory_of(self._pid, "VmRSS")

    def _cpu_s(self):
        return self._ended_s + (0 if self._pid is None else cpu_seconds_of(self._pid))

    def _share_during(self, seconds):
        began_s, before_s = time.monotonic(), self._cpu_s()
        time.sleep(seconds)
        return (self._cpu_s() - before_s) / (time.monotonic() - began_s)

    def _thread_states(self):
        """Return the kernel's letter for the state of each thread, the main thread first."""
        states = []
        for path in Path(f"/proc/{self._pid}/task").glob("*/stat"):
            with suppress(OSError):  # the thread has ended
                states.append(path.read_text().rpartition(") ")[2][0])
        return states
