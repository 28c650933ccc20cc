"""Run a simulation with consecutive seeds, and print a short report for each run that fails.

The exit code is 1 if a seed has failed. `make model` calls this module.
"""

import argparse
import gc
import itertools
import math
import multiprocessing
import os
import signal
import sys
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait
from contextlib import contextmanager
from functools import partial
from time import monotonic, time
from unittest.mock import patch

from tests.alarms import plant
from tests.bridge import gateway_absences, gateway_outages, twin_subscriber
from tests.bridge.topologies import runs as topologies
from tests.broker.model import runs as delivery
from tests.history.changing_site import runs as changing_site
from tests.history.reports import runs as reports
from tests.server.edits import runs as edits
from tests.server.edits.ledger import runs as edits_ledger
from tests.sinks.unpack import random_node
from tests.storage.worn import matrix as worn_disk

# Each function runs one seed, and returns what has failed, or "".
KINDS = {
    "simulation": partial(delivery.failure_of, "simulation"),
    "site": partial(delivery.failure_of, "site"),
    "cluster": partial(delivery.failure_of, "cluster"),
    "untuned": partial(delivery.failure_of, "untuned"),
    "untuned-cluster": partial(delivery.failure_of, "untuned-cluster"),
    "alarms": plant.failure_of,
    "changes": changing_site.failure_of,
    "disk": worn_disk.failure_of,
    "edits": edits.failure_of,
    "edits-ledger": edits_ledger.failure_of,
    "gateway": gateway_outages.failure_of,
    "gateway-absences": gateway_absences.failure_of,
    "reports": reports.failure_of,
    "sparkplug": random_node.failure_of,
    "topologies": topologies.failure_of,
    "twin": twin_subscriber.failure_of,
}
# With these values of `--kind`, each seed gives one run of several kinds.
COMBINED = {
    None: ["simulation", "site", "untuned"],
    "cluster": ["cluster", "untuned-cluster"],
    "edits": ["edits", "edits-ledger"],
    "gateway": ["gateway", "gateway-absences"],
}
DEFAULT_DURATION_S = 600
MAX_CPU_S = 900  # for one seed, which may be a whole matrix; only an endless loop takes so long


@contextmanager
def processes(count):
    """Return an executor whose processes all hash strings alike; see `tests.broker.model.repeatable`."""
    context = multiprocessing.get_context("spawn")
    with patch.dict(os.environ, PYTHONHASHSEED="0"), ProcessPoolExecutor(count, context, gc.freeze) as executor:
        yield executor


def failure_of(kind, seed, **options):
    """Run a seed. Return the report of its failure, or "" if it passes."""
    with _cpu_limit():
        report = KINDS[kind](seed, **options)
    return report and f"Seed {seed} failed: {report}\n\nTo repeat it: make model KIND={kind} SEED={seed} RUNS=1\n"


def _failures_of(kinds, seed):
    return "\n".join(filter(None, (failure_of(kind, seed) for kind in kinds)))


@contextmanager
def _cpu_limit():
    def interrupt(*_):
        raise AssertionError(f"endless: the run has taken {MAX_CPU_S} s of CPU time")

    signal.signal(signal.SIGVTALRM, interrupt)
    signal.setitimer(signal.ITIMER_VIRTUAL, MAX_CPU_S, MAX_CPU_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)


def _results(kinds, seeds, jobs):
    """Yield (seed, report) as the runs end. A seed is taken only when a process is free."""
    running = {}
    with processes(jobs) as executor:
        while True:
            for seed in itertools.islice(seeds, jobs - len(running)):
                running[executor.submit(_failures_of, kinds, seed)] = seed
            if not running:
                return
            for future in wait(running, return_when=FIRST_COMPLETED).done:
                yield running.pop(future), future.result()


def _seeds(first, runs, duration_s):
    """Yield consecutive seeds until the count or the time is reached."""
    deadline = monotonic() + (duration_s or (math.inf if runs else DEFAULT_DURATION_S))
    for seed in itertools.islice(itertools.count(first), runs):
        yield seed
        if monotonic() >= deadline:
            return


def _positive(text):
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number above 0")
    return int(text)


def _say(text):
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def main(arguments):
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=int(time()) * 10_000, help="the first seed; default: a new one")
    parser.add_argument("--kind", choices=KINDS, help="the kind of run; default: simulation, site and untuned")
    parser.add_argument("--runs", type=_positive, help="the number of seeds")
    parser.add_argument("--duration", type=_positive, help=f"in seconds; default without --runs: {DEFAULT_DURATION_S}")
    parser.add_argument("--jobs", type=_positive, default=os.cpu_count(), help="processes; default: one for each core")
    options = parser.parse_args(arguments)

    _say(f"The first seed is {options.seed}.")
    seeds = _seeds(options.seed, options.runs, options.duration)
    kinds, failed = COMBINED.get(options.kind, [options.kind]), []
    for count, (seed, report) in enumerate(_results(kinds, seeds, options.jobs), 1):
        if report:
            failed.append(seed)
            _say(f"\n{report}")
        if count % 100 == 0:
            _say(f"{count} seeds so far, {len(failed)} failed")
    summary = f"Seeds {options.seed} to {options.seed + count - 1}: {count - len(failed)} passed, {len(failed)} failed"
    _say(f"{summary}: {sorted(failed)}" if failed else summary)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
