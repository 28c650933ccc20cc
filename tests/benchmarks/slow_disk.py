"""Measure how long clients wait if each sync takes 50 ms: `python -m tests.benchmarks.slow_disk`.

strace adds the delay. Writes stay fast, and syncs don't queue behind each other, so a real slow disk can be worse.
"""

import contextlib
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.benchmarks.replay import say
from tests.benchmarks.report import markdown_table
from tests.harness.broker_process import PROGRAM, BrokerProcess

SYNC_MS = 50
SECONDS_PER_FIGURE = 3
DURABILITIES = ["FAST", "BALANCED", "SAFE"]
TOPICS = [
    *({"topic": f"{name}/#", "log": name.lower(), "durability": name} for name in DURABILITIES),
    {"topic": "commands/#", "log": "commands", "durability": "SAFE"},
]
STRACE = [
    "strace",
    "--daemonize",  # The broker stays the child of this process, so that the harness can stop it.
    "--follow-forks",
    "--seccomp-bpf",  # Other system calls run at full speed.
    f"--output={os.devnull}",
    "--trace=fsync,fdatasync",
    f"--inject=fsync,fdatasync:delay_exit={SYNC_MS}ms",
]
HEADINGS = ["durability", "PUBACK", "wake cycle", "PUBACK beside `SAFE`", "wake cycle beside `SAFE`"]


def latency(operation: Callable[[], None]) -> str:
    """Repeat an operation, and return its median and maximum duration as a table cell."""
    operation()  # The first message of a log waits for a sync with every durability.
    times_ms = []
    end = time.perf_counter() + SECONDS_PER_FIGURE
    while (started := time.perf_counter()) < end:
        operation()
        times_ms.append((time.perf_counter() - started) * 1000)
        time.sleep(0.005)  # A busy broker would delay its reads to form batches.
    return f"{statistics.median(times_ms):.1f} ({max(times_ms):.0f})"


def latencies(broker: BrokerProcess, durability: str) -> list[str]:
    """Return the cells for a PUBACK and for a wake cycle."""
    topic = f"{durability}/sensor"

    def wake() -> None:
        sensor = broker.client("sensor", clean=False)
        sensor.subscribe(("commands/sensor", 1))
        sensor.publish(topic, b"21.5")
        sensor.disconnect()

    with broker.client("publisher") as publisher:
        return [latency(lambda: publisher.publish(topic, b"21.5")), latency(wake)]


@contextlib.contextmanager
def safe_publisher(broker: BrokerProcess) -> Iterator[None]:
    """Publish SAFE messages one after the other, so that a sync is almost always running."""
    done = threading.Event()

    def publish() -> None:
        with broker.client("office") as office:
            while not done.is_set():
                office.publish("commands/door", b"open")

    with ThreadPoolExecutor() as pool:
        publishing = pool.submit(publish)
        try:
            yield
        finally:
            done.set()
        publishing.result()


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        limits = {"reconnect_rate": "1000000/m", "connect_rate_per_address": "1000000/m"}
        broker = BrokerProcess(Path(directory), topics=TOPICS, limits=limits)
        broker.program = [*STRACE, *PROGRAM]
        with broker:
            alone = {name: latencies(broker, name) for name in DURABILITIES}
            with safe_publisher(broker):
                rows = [[f"`{name}`", *alone[name], *latencies(broker, name)] for name in DURABILITIES]
    say("\n".join(markdown_table(HEADINGS, rows)))


if __name__ == "__main__":
    main()
