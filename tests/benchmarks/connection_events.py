"""What stored connection events add to a wake, in which a sensor connects, subscribes, publishes a reading and leaves.

CPU time is that of two real brokers, with and without events, whose rounds alternate. Bytecodes are counted as in
`steady_costs.py`. The exit code is 1 if a wake with events costs more than 1.25 times one without.
"""

import argparse
import json
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

from highway.storage import Durability
from tests.benchmarks import bytecode_loads, steady_costs
from tests.benchmarks.bytecodes import SETTLE_S
from tests.benchmarks.fleet_clients import Clients
from tests.benchmarks.peers import highway
from tests.benchmarks.running import Running
from tests.harness.connection_events import ENTRY
from tests.harness.http import request

MAX_RATIO = 1.25
EVENTS_OF_A_WAKE = 2


def with_events(peer):
    def settings(*arguments):
        whole = json.loads(peer.settings(*arguments)["highway.yaml"])
        return {"highway.yaml": json.dumps(whole | {"topics": [*whole["topics"], ENTRY]})}

    return replace(peer, settings=settings)


def cpu_times(folder, sensors, rounds):
    """Return the median microseconds of a wake without and with events."""
    plain = highway("BALANCED")
    with ExitStack() as stack:
        sites = []
        for name, peer in ("plain", plain), ("events", with_events(plain)):
            (folder / name).mkdir()
            running = stack.enter_context(Running(peer, folder / name)).start()
            clients = stack.enter_context(Clients(running.port))
            sites.append((running, clients, bytecode_loads.wake(clients, sensors), []))
        time.sleep(SETTLE_S)
        for _ in range(rounds):
            for running, clients, wake_all, times_us in sites:
                clients.begin("a round")
                before_s = running.cpu_seconds()
                wake_all()
                time.sleep(SETTLE_S)  # the last events and the last sync count too
                times_us.append((running.cpu_seconds() - before_s) / sensors * 1e6)
        last = request(folder / "events/data/admin.sock", "/api/v1/logs/connections/records?from=-1").json()
        assert last["offset"] + 1 >= EVENTS_OF_A_WAKE * sensors * (rounds + 1)
        return [statistics.median(times_us) for *_, times_us in sites]


def bytecodes(folder):
    """Return the bytecodes of a wake without and with events."""
    costs = {}
    for name, entries in ("plain", ()), ("events", ((ENTRY["topic"].encode(), ENTRY["log"], Durability.BALANCED),)):
        site = steady_costs.Site(folder / f"steady-{name}", (*steady_costs.ENTRIES, *entries))
        for counted_as in "preparation", name:
            with steady_costs.counting(costs, counted_as):
                steady_costs.wake(site)
                site.advance(0.1)  # for the last batch of events
    assert site.storage.logs[ENTRY["log"]].log_end_offset == 2 * EVENTS_OF_A_WAKE * steady_costs.SENSORS
    return costs["plain"], costs["events"]


def report(unit, plain, events):
    """Print the costs of a wake, and return whether the target is met."""
    sys.stdout.write(f"{unit}: {plain:,.0f} without events, {events:,.0f} with them, {events / plain:.2f} times\n")
    return events / plain <= MAX_RATIO


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sensors", type=int, default=1500)
    parser.add_argument("--rounds", type=int, default=5, help="wakes of each sensor, of which the median counts")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        are_met = [
            report("bytecodes", *bytecodes(Path(folder))),
            report("µs of CPU time", *cpu_times(Path(folder), options.sensors, options.rounds)),
        ]
    sys.exit(0 if all(are_met) else 1)


if __name__ == "__main__":
    main()
