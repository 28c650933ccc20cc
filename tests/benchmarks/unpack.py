"""Measure the sink `unpack`: `python -m tests.benchmarks.unpack [--readings N] [--only NAME]`.

The sources are stored while the sink is paused. Then it unpacks them as fast as it can, into the topics of 1,000 sensors.
A reading is one stored message. The exit code is 1 if a rate is missed, or if the memory grows by more than 100 MiB.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from tests.benchmarks.replay import say
from tests.harness import packets, sparkplug
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import request

SENSORS = 1000
MAX_GROWTH_MIB = 100
NOW_MS = 1_797_570_000_000


class Shape(NamedTuple):
    unpack: dict[str, str]
    message: Callable[[int], tuple[str, bytes]]  # the topic and the payload, by number
    readings: int  # of a message
    target: int  # readings a second


def radio(number: int) -> tuple[str, bytes]:
    return "in/radio", b'{"model": "Probe", "id": %d, "temperature_C": 21.5, "battery_ok": 1}' % (number % SENSORS)


def tag_list(number: int) -> tuple[str, bytes]:
    items = [{"id": (20 * number + one) % SENSORS, "val": 21.5, "qc": 3} for one in range(20)]
    return "in/plc", json.dumps({"seq": number, "vals": items}).encode()


def lines(number: int) -> tuple[str, bytes]:
    line = b"cpu,cpu=total,host=h%d idle=97.5,user=1.5,tasks=210i %d000000\n"
    return "in/telegraf", b"".join(line % ((10 * number + one) % SENSORS, NOW_MS) for one in range(10))


def edge_node(number: int) -> tuple[str, bytes]:
    """Return a birth for each device, and then data with three metrics."""
    is_birth = number < SENSORS
    values = [("temp", sparkplug.FLOAT, 21.3), ("speed", sparkplug.INT32, -number), ("on", sparkplug.BOOLEAN, True)]
    metrics = [
        sparkplug.metric(name if is_birth else None, datatype, value, alias=alias, time=NOW_MS + number)
        for alias, (name, datatype, value) in enumerate(values)
    ]
    topic = f"in/spBv1.0/g/{'DBIRTH' if is_birth else 'DDATA'}/n/{number % SENSORS}"
    return topic, sparkplug.payload(*metrics, time=NOW_MS + number, seq=number % 256)


SHAPES = {
    "json": Shape({"to": "out/{model}/{id}"}, radio, 1, 20_000),
    "json lists": Shape({"each": "vals", "to": "out/{id}"}, tag_list, 20, 20_000),
    "sparkplug": Shape({"format": "sparkplug", "to": "out/{group}/{node}/{device}"}, edge_node, 1, 10_000),
    "influx": Shape({"format": "influx", "to": "out/{host}/{measurement}"}, lines, 10, 0),
}


def measure(name: str, shape: Shape, readings: int, directory: Path) -> bool:
    """Print the figures of one shape, and return whether they meet the targets."""
    entries = [{"topic": "in/#", "log": "in"}, {"topic": "out/#", "log": "out", "time_field": "time"}]
    with BrokerProcess(directory, topics=entries, sinks={"up": {"topics": ["in/#"], "unpack": shape.unpack}}) as broker:

        def ask(path: str, method: str = "GET") -> Any:
            return json.loads(request(broker.data / "admin.sock", f"/api/v1/{path}", method=method).body or "null")

        ask("bridges/up/pause", "POST")
        wait_until(lambda: ask("bridges/up")["state"] == "paused")
        count = readings // shape.readings
        with broker.client("source") as source:
            source.send(b"".join(packets.publish(*shape.message(number)) for number in range(count)))
            source.ping()
        wait_until(lambda: ask("bridges/up")["lag_records"] == count)

        process = psutil.Process(broker.process.pid)
        before = peak = broker.rss_bytes()
        began, cpu_began = time.monotonic(), sum(process.cpu_times()[:2])
        ask("bridges/up/resume", "POST")
        while ask("bridges/up")["lag_records"]:
            peak = max(peak, broker.rss_bytes())
            time.sleep(0.05)
        seconds, cpu_s = time.monotonic() - began, sum(process.cpu_times()[:2]) - cpu_began
        stored = ask("logs/out")["high_watermark"]
    assert stored >= count * shape.readings
    rate, growth_mib = stored / seconds, (peak - before) >> 20
    memory = f"peak {peak >> 20} MiB, {growth_mib} more than before"
    say(f"{name:<11} {rate:>8,.0f} readings/s  {cpu_s / stored * 1e6:5.1f} µs of processor time each  {memory}")
    return rate >= shape.target and growth_mib <= MAX_GROWTH_MIB


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--readings", type=int, default=100_000)
    parser.add_argument("--only", choices=SHAPES)
    arguments = parser.parse_args()
    are_met = []
    for name in [arguments.only] if arguments.only else SHAPES:
        with tempfile.TemporaryDirectory() as directory:
            are_met.append(measure(name, SHAPES[name], arguments.readings, Path(directory)))
    sys.exit(not all(are_met))


if __name__ == "__main__":
    main()
