"""Run a fleet of sleeping sensors for a long time, then kill the broker: `python -m tests.benchmarks.soak --help`.

Each sensor has a session with a wildcard filter of its own, and gets commands while it sleeps. The readings of all
sensors come through gateways, into a log whose size limit keeps deleting. They have a history and an alarm rule, and
a sink posts them to a web server. The exit code is 1 if a target is missed.
"""

import argparse
import json
import math
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from highway.storage.settings import StorageSettings
from tests.benchmarks.replay import cpu_seconds, say
from tests.benchmarks.soak_load import Fleet
from tests.harness.broker_process import BrokerProcess
from tests.harness.http import request
from tests.sinks.servers import WebServer

MAX_MEMORY_MIB = 700
MAX_GROWTH = 0.01  # of the memory, in the last third of the run
MAX_READY_S = 5.0
MIN_SHARE = 0.98  # of each rate
LAST_COMMANDS = 100  # sent directly before the kill
FIELDS = {"speed_kmh": {"alarm": {"above": 139.9}}}  # one in 2,000 readings raises an alarm


class Receiver(WebServer):
    """The web server of the sink, which only counts rows."""

    def __init__(self):
        super().__init__()
        self.rows = 0
        self.answer = self._count

    def _count(self, posted):
        self.rows += len(json.loads(posted.body))
        self.requests.clear()
        self.taken.clear()
        return 200, {}


class Outcome(NamedTuple):
    """What a run has measured."""

    memory_mib: list[float]  # the most in each period
    share: float  # of the wanted rates, the lowest one
    deleted: int  # messages
    ready_s: float
    arrived_after_kill: int  # commands
    missed: int
    lost_sessions: int


def parse(words):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--seconds", type=float, default=2700, help="duration of the load")
    parser.add_argument("--every", type=float, default=30, help="seconds between two lines")
    parser.add_argument("--sessions", type=int, default=100_000, help="sensors")
    parser.add_argument("--wakes", type=int, default=500, help="a second")
    parser.add_argument("--commands", type=int, default=500, help="a second, each to a random sensor")
    parser.add_argument("--readings", type=int, default=2000, help="a second")
    parser.add_argument("--log-size", default="2MiB", help="retention_bytes of the readings")
    parser.add_argument("--one-log", action="store_true", help="the readings push waiting commands out of their log")
    parser.add_argument("--directory", type=Path, help="a new folder for the data, which stays")
    return parser.parse_args(words)


def broker_for(directory, options, url):
    readings = {"log": "telemetry", "retention_bytes": options.log_size, "segment_bytes": "1MiB"}
    readings |= {"history": "1y", "fields": FIELDS, "silent_after": "1h"}
    sleep_s = options.sessions // max(1, options.wakes)
    commands = {"log": "control", "durability": "SAFE", "retention": f"{2 * sleep_s + 300}s"}
    topics = [{"topic": "highway/+/telemetry", **readings}, {"topic": "highway/+/control/#", **commands}]
    if options.one_log:
        topics = [{"topic": "highway/#", **readings}]
    limits = {"connect_rate_per_address": "unlimited"}  # here the whole fleet has one address
    storage = {"journal_file_bytes": f"{StorageSettings().journal_file_bytes}B"}  # the harness has smaller files
    sinks = {"app": {"topics": ["highway/+/telemetry"], "http": {"url": url}}}
    return BrokerProcess(directory, topics=topics, sinks=sinks, limits=limits, storage=storage)


def deleted_messages(broker):
    logs = request(broker.data / "admin.sock", "/api/v1/topics").json()
    return sum(log["log_start_offset"] for log in logs)


def counts(fleet):
    return fleet.wakes, sum(fleet.sent), fleet.readings


def run_period(broker, fleet, seconds, rates):
    """Run the load; return the most memory in MiB, and a line of the table."""
    before, used, began = counts(fleet), cpu_seconds(broker), time.monotonic()
    fleet.waits_s.clear()
    memory_mib = max(broker.rss_bytes() for _ in fleet.run(seconds, *rates)) / 2**20
    elapsed = time.monotonic() - began
    waits_s = sorted(fleet.waits_s) or [math.nan]
    cells = [
        *((now - earlier) / elapsed for now, earlier in zip(counts(fleet), before, strict=True)),
        memory_mib,
        100 * (cpu_seconds(broker) - used) / elapsed,
        1000 * waits_s[len(waits_s) * 99 // 100],
        1000 * waits_s[-1],
        deleted_messages(broker),
    ]
    return memory_mib, "".join(f"{cell:12,.0f}" for cell in cells)


def run_load(broker, fleet, options):
    """Print a line for each period; return their memory, and the lowest share of a wanted rate that was reached."""
    titles = "s", "wakes/s", "commands/s", "readings/s", "MiB", "processor %", "wake p99 ms", "longest ms", "deleted"
    say("".join(f"{title:>12}" for title in titles))
    rates = options.wakes, options.commands, options.readings
    periods = math.ceil(options.seconds / options.every)
    memory_mib, began = [], time.monotonic()
    for _ in range(periods):
        most_mib, line = run_period(broker, fleet, options.seconds / periods, rates)
        memory_mib.append(most_mib)
        say(f"{time.monotonic() - began:12.0f}{line}")
    reached = [count / (time.monotonic() - began) for count in counts(fleet)]
    say("a second: {:,.0f} wakes, {:,.0f} commands, {:,.0f} readings".format(*reached))
    return memory_mib, min((got / rate for got, rate in zip(reached, rates, strict=True) if rate), default=1)


def crash(broker, fleet):
    """Kill the broker and start it again; return the seconds until a sensor has got its waiting commands."""
    sensors = fleet.waiting[-1:]
    began = time.monotonic()
    broker.kill()
    fleet.disconnect()
    broker.start()
    listens_s = time.monotonic() - began
    fleet.visit(sensors)
    ready_s = time.monotonic() - began
    used = f"processor {cpu_seconds(broker):.2f} s"
    say(f"kill -9: ready after {listens_s:.2f} s, a sensor has its commands after {ready_s:.2f} s; {used}")
    return ready_s


def visit(title, broker, fleet, sensors):
    began = time.monotonic()
    fleet.waits_s.clear()
    fleet.visit(sensors)
    times = f"{time.monotonic() - began:.1f} s, the slowest {max(fleet.waits_s, default=0):.1f} s"
    say(f"{len(sensors):,} sensors {title}: {times}; {broker.rss_bytes() / 2**20:.0f} MiB")


def soak(directory, options):
    with (
        Receiver() as web,
        broker_for(directory, options, web.url) as broker,
        closing(Fleet(broker.port, options.sessions)) as fleet,
    ):
        visit("subscribe", broker, fleet, range(options.sessions))
        fleet.connect()
        memory_mib, share = run_load(broker, fleet, options)
        for _ in range(LAST_COMMANDS):
            fleet.send_command()
        fleet.settle()
        deleted, arrived = deleted_messages(broker), fleet.arrived
        ready_s = crash(broker, fleet)
        visit("fetch their commands", broker, fleet, fleet.waiting)
    sent, later = sum(fleet.sent), fleet.arrived - arrived
    missed = sent - fleet.arrived
    say(f"readings: {fleet.readings:,} sent, {fleet.collected:,} collected, {web.rows:,} posted by the sink")
    say(f"commands: {sent:,} sent, {arrived:,} arrived before the kill and {later:,} after it, {missed:,} missed")
    say(f"repeated commands: {fleet.repeated:,}; lost sessions: {fleet.lost_sessions:,}")
    for line in broker.lines(r"(?i)\b(warning|error)\b")[:10]:
        say(f"the broker said: {line}")
    return Outcome(memory_mib, share, deleted, ready_s, later, missed, fleet.lost_sessions)


def verdicts(outcome):
    """Return whether each target is met."""
    memory_mib = outcome.memory_mib
    before_last_third = memory_mib[: len(memory_mib) * 2 // 3]
    return {
        "the rates are reached": outcome.share >= MIN_SHARE,
        "retention deletes": outcome.deleted > 0,
        f"memory stays under {MAX_MEMORY_MIB} MiB": max(memory_mib) < MAX_MEMORY_MIB,
        "memory levels off": max(memory_mib) <= max(before_last_third, default=0) * (1 + MAX_GROWTH),
        "no command is missed": not outcome.missed and not outcome.lost_sessions,
        f"ready within {MAX_READY_S:g} s": outcome.ready_s <= MAX_READY_S,
    }


def main(words):
    options = parse(words)
    if options.directory:
        options.directory.mkdir(parents=True)
    with tempfile.TemporaryDirectory() as folder:
        found = verdicts(soak(Path(options.directory or folder).absolute(), options))
    for target, is_met in found.items():
        say(f"{'yes' if is_met else 'NO ':4}{target}")
    return 0 if all(found.values()) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
