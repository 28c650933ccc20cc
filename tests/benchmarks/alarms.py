"""Measure the check of values: `python -m tests.benchmarks.alarms [--rate N] [--seconds N] [--topics N] [--changes N] [--known]`.

Sensors send readings at a fixed rate, first without a rule and then with one on every reading. Five times a second, a
probe among them crosses the limit. Its delay is the time until a subscriber has the alarm, which is after its sync. A
second client measures how long a PINGREQ takes meanwhile. The exit code is 1 if the rate or a delay of 1 s is missed.

The first message of a topic costs the broker many times as much as a later one. So a large new fleet holds up the probe's
readings themselves, which the run without a rule shows. With `--known`, each topic has had a message before the run.
With `--new-rule` as well, the entry has `only_changes`, and gets a second rule just before the run. The broker then searches the
held value of every topic meanwhile, and the delay may be 2 s.
"""

import argparse
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.benchmarks.replay import cpu_seconds, say
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import highway
from tests.harness.http import request
from tests.harness.raw_client import RawClient

TICKS_PER_S = 50
PROBE_TICKS = 10
INTRODUCED_AT_ONCE = 5000
PINGREQ, PINGRESP = b"\xc0\0", b"\xd0\0"
COLD, WARM = -20.5, -8.5


class Load(NamedTuple):
    rate: int  # readings a second
    seconds: int
    topics: int
    changes: int  # other alarms a second than those of the probe
    known: bool = False
    new_rule: bool = False


class Result(NamedTuple):
    rate: float
    cpu_us: float  # of the broker, for each reading
    rss_mib: float
    pings_ms: list[float]
    delays_ms: list[float]


def reading(topic: str, temp: float) -> bytes:
    return packets.publish(topic, b'{"temp": %.1f, "humidity": 40.2, "battery": 3.1}' % temp)


def ticks_of(load: Load) -> list[bytes]:
    """Return what is sent in each tick."""
    temps, ticks, sent, changed = [COLD] * load.topics, [], 0, 0
    encoded = [reading(f"cold/{number}", COLD) for number in range(load.topics)]
    for tick in range(1, load.seconds * TICKS_PER_S + 1):
        numbers = [number % load.topics for number in range(sent, tick * load.rate // TICKS_PER_S)]
        sent += len(numbers)
        for number in numbers[: tick * load.changes // TICKS_PER_S - changed]:
            temps[number] = COLD + WARM - temps[number]
            encoded[number] = reading(f"cold/{number}", temps[number])
            changed += 1
        probe = b"" if tick % PROBE_TICKS else reading("cold/probe", WARM if tick // PROBE_TICKS % 2 else COLD)
        ticks.append(b"".join(encoded[number] for number in numbers) + probe)
    return ticks


def arrivals(pager: RawClient, count: int) -> list[float]:
    """Return when each alarm or reading of the probe arrives."""
    return [pager.message() and time.perf_counter() for _ in range(count)]


def ping_until(client: RawClient, end: float) -> list[float]:
    """Return the milliseconds that each of some pings takes."""
    took_ms = []
    while (began := time.perf_counter()) < end:
        client.send(PINGREQ)
        client.expect_bytes(PINGRESP)
        took_ms.append((time.perf_counter() - began) * 1000)
        time.sleep(0.01)
    return took_ms


def introduce(sensors: RawClient, pager: RawClient, topics: int) -> None:
    """Send a reading on each topic, and wait until the broker has dealt with all of them."""
    for start in range(0, topics, INTRODUCED_AT_ONCE):
        numbers = range(start, min(topics, start + INTRODUCED_AT_ONCE))
        sensors.send(b"".join(reading(f"cold/{number}", COLD) for number in numbers) + PINGREQ)
        sensors.expect_bytes(PINGRESP)
    sensors.send(reading("cold/probe", WARM) + reading("cold/probe", COLD))
    arrivals(pager, 2)


def measure(directory: Path, load: Load, *, has_rule: bool) -> Result:
    ticks, probes = ticks_of(load), load.seconds * TICKS_PER_S // PROBE_TICKS
    entry = {"topic": "cold/+", "log": "cold", "fields": {"temp": {"alarm": {"above": -15}} if has_rule else {}}}
    entry["only_changes"] = load.new_rule
    storage = {"journal_file_bytes": "64MiB"}
    with (
        BrokerProcess(directory, topics=[entry], storage=storage) as broker,
        broker.client("sensors") as sensors,
        broker.client("pager") as pager,
        broker.client("pinger") as pinger,
        ThreadPoolExecutor() as threads,
    ):
        pager.subscribe(("$highway/alarms/cold/probe" if has_rule else "cold/probe", 0))
        if load.known:
            introduce(sensors, pager, load.topics)
        if load.new_rule and has_rule:
            entry["fields"]["battery"] = {"alarm": {"below": 2}}
            broker.write_config({"topics": [entry], "storage": storage})
            assert highway("reload", "-c", broker.config).code == 0
        cpu_s, began = cpu_seconds(broker), time.perf_counter()
        arrived = threads.submit(arrivals, pager, probes)
        pings = threads.submit(ping_until, pinger, began + load.seconds)
        due = [began + number / TICKS_PER_S for number in range(len(ticks))]
        for data, due_at in zip(ticks, due, strict=True):
            time.sleep(max(0, due_at - time.perf_counter()))
            sensors.send(data)
        sensors.send(PINGREQ)
        sensors.expect_bytes(PINGRESP)
        readings, elapsed_s = load.rate * load.seconds, time.perf_counter() - began
        # From when a probe was due, so that a broker that holds up the sensors doesn't look quick.
        delays_ms = [
            (at - sent) * 1000 for at, sent in zip(arrived.result(), due[PROBE_TICKS - 1 :: PROBE_TICKS], strict=False)
        ]
        cpu_us = (cpu_seconds(broker) - cpu_s) / readings * 1e6
        if has_rule:
            expected = probes + load.changes * load.seconds + 2 * load.known
            socket = broker.data / "admin.sock"
            wait_until(lambda: request(socket, "/api/v1/logs/_alarms").json()["high_watermark"] == expected)
        return Result(readings / elapsed_s, cpu_us, broker.rss_bytes() / 2**20, pings.result(), delays_ms)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rate", type=int, default=50_000, help="readings a second")
    parser.add_argument("--seconds", type=int, default=20)
    parser.add_argument("--topics", type=int, default=1000)
    parser.add_argument("--changes", type=int, default=100, help="alarms a second, beside those of the probe")
    parser.add_argument("--known", action="store_true", help="send a reading on each topic before the run")
    parser.add_argument("--new-rule", action="store_true", help="add a rule for held values before the run")
    load = Load(**vars(parser.parse_args()))
    for has_rule in (False, True):
        with tempfile.TemporaryDirectory() as directory:
            found = measure(Path(directory), load, has_rule=has_rule)
        say(
            f"{'with' if has_rule else 'without'} a rule: {found.rate:,.0f} readings/s, {found.cpu_us:.1f} us each, "
            f"{found.rss_mib:.0f} MiB; ping {median(found.pings_ms):.1f} ms, at most {max(found.pings_ms):.0f} ms"
        )
        what = "an alarm" if has_rule else "a reading"
        say(f"{what} takes {median(found.delays_ms):.0f} ms, at most {max(found.delays_ms):.0f} ms")
    sys.exit(max(found.delays_ms) > (2000 if load.new_rule else 1000) or found.rate < 0.98 * load.rate)


if __name__ == "__main__":
    main()
