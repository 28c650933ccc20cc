"""Devices that log in over TLS: the cost of one login, and a reconnect storm of devices that give up and retry."""

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing

import uvloop

from highway.cli.steps.load_generator import LoadClient, LoadError
from highway.mqtt import PINGREQ
from tests.benchmarks.running import Running
from tests.benchmarks.samples import Sample
from tests.harness import packets
from tests.harness.impatient_devices import Endpoint, Fleet, Habits

__all__ = ["FIGURES", "login_cpu_ms", "storm"]

LOGINS = 500
DEVICES = 8_000
LONGEST_S = 120.0
PING_INTERVAL_S = 0.1
FIGURES = ("devices logged in, %", "duration, s", "longest wait of a connected client, ms")


@asynccontextmanager
async def _logged_in(running: Running, count: int, habits: Habits) -> AsyncIterator[Fleet]:
    """Yield a fleet once all its devices are in, or after LONGEST_S."""
    names = [f"bench-device-{number}" for number in range(count)]
    openings = {name: packets.connect(name, keep_alive=0) for name in names}
    endpoint = Endpoint(running.port, running.tls)
    with closing(Fleet(asyncio.get_running_loop(), endpoint, openings, habits)) as fleet:
        await asyncio.wait([fleet.all_in], timeout=LONGEST_S)
        yield fleet


def login_cpu_ms(running: Running, scale: float) -> Sample:
    """Return the broker's CPU time for a full handshake and a CONNECT, while patient devices arrive together."""
    count = max(5, int(LOGINS * scale))

    async def measure() -> Sample:
        before_s = running.cpu_seconds()
        async with _logged_in(running, count, Habits(patience_s=LONGEST_S, spread_s=0)) as fleet:
            if fleet.missing:
                raise LoadError(f"{len(fleet.missing)} of {count} have no CONNACK")
            return Sample((running.cpu_seconds() - before_s) * 1000 / count)

    return uvloop.run(measure())


def storm(running: Running, scale: float) -> dict[str, Sample]:
    """Let a fleet arrive within five seconds. A device gives up after ten seconds, and retries a second later."""
    count = max(5, int(DEVICES * scale))
    habits = Habits(patience_s=10, pause_s=1, spread_s=5 * min(scale, 1))
    is_over = threading.Event()

    async def measure() -> tuple[float, float]:
        started = time.perf_counter()
        async with _logged_in(running, count, habits) as fleet:
            is_over.set()  # before the fleet disconnects
            return 100 * (1 - len(fleet.missing) / count), time.perf_counter() - started

    # The witness has its own thread, so that its times don't include the turns of the fleet's event loop.
    with closing(LoadClient(running.where, "bench-witness")) as witness, ThreadPoolExecutor(1) as thread:
        longest_ms = thread.submit(_longest_ping_ms, witness, is_over)
        try:
            percent, seconds = uvloop.run(measure())
        finally:
            is_over.set()
        return dict(zip(FIGURES, map(Sample, (percent, seconds, longest_ms.result())), strict=True))


def _longest_ping_ms(witness: LoadClient, is_over: threading.Event) -> float:
    witness.socket.settimeout(LONGEST_S)
    longest_s = 0.0
    while True:
        started = time.perf_counter()
        witness.socket.sendall(PINGREQ)
        witness.take(2)
        longest_s = max(longest_s, time.perf_counter() - started)
        if is_over.wait(PING_INTERVAL_S):
            return longest_s * 1000
