"""What one round of a load gives: its rate, and what it has cost the broker."""

import time
from collections.abc import Sequence
from typing import NamedTuple

from highway.cli.steps.load_generator import quantile
from tests.benchmarks.running import Running

__all__ = ["Meter", "Sample"]


class Sample(NamedTuple):
    """A figure in the unit of its row. A load also has the costs; `cpu_us` is for one unit of its rate."""

    figure: float
    cpu_us: float | None = None
    p99_ms: float | None = None
    memory_mib: float | None = None
    loop_cpu_us: float | None = None  # the part of `cpu_us` that Highway's event loop needs


class Meter:
    """Measures a broker from now on. With TLS, it also measures Highway's event loop alone."""

    def __init__(self, running: Running) -> None:
        self._running = running
        self._cpu_before = running.cpu_seconds()
        self._loop_before = running.main_thread_seconds() if running.tls and running.peer.is_highway else None
        self.started = time.perf_counter()

    def sample(self, count: int, delays_ms: Sequence[float] = (), seconds: float | None = None) -> Sample:
        """Return the sample for `count` messages. `seconds` is their time, if the load has measured it itself."""
        rate = count / (seconds or time.perf_counter() - self.started)
        cpu_us = (self._running.cpu_seconds() - self._cpu_before) * 1e6 / count
        p99_ms = quantile(sorted(delays_ms), 0.99) if delays_ms else None
        loop_cpu_us = None
        if self._loop_before is not None:
            loop_cpu_us = (self._running.main_thread_seconds() - self._loop_before) * 1e6 / count
        return Sample(rate, cpu_us, p99_ms, self._running.peak_bytes() / 2**20, loop_cpu_us)
