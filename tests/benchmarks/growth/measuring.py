"""Build the sites that some rows need, and measure each row at the usual size and at ten times that."""

import shutil
import tempfile
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path

from highway.foundations.process import raise_open_file_limit
from tests.benchmarks.growth import commands, mqtt, routes
from tests.benchmarks.growth.launcher import Launcher
from tests.benchmarks.growth.row import Result
from tests.benchmarks.growth.sites import Site, Sizes
from tests.harness.raw_client import close_all

ROWS = [*mqtt.ROWS, *routes.ROWS, *commands.ROWS]
LEAST = 10  # the size of what doesn't grow on a row's own site, and of everything at a tiny scale
MAX_CALLS = 5
ENOUGH_S = 0.5  # a row isn't repeated once its calls have cost this much


def sizes_of(row, scale=1.0, growing=Sizes._fields):
    """Return the Sizes of a row's usual site and of its tenfold site."""
    named = row.sizes or Sizes()._asdict()
    usual = Sizes(*(max(LEAST, round(named.get(name, 0) * scale)) for name in Sizes._fields))
    return usual, usual._replace(**{name: 10 * getattr(usual, name) for name in named if name in growing})


@contextmanager
def built_sites(source, all_sizes):
    """Yield a running site for each of the Sizes. `source` is the folder with the package `highway`."""
    raise_open_file_limit()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="growth-")))
        launcher = stack.enter_context(closing(Launcher(source, folder)))
        sites = []
        for number, sizes in enumerate(all_sizes):
            sites.append(stack.enter_context(closing(Site(launcher, folder / str(number), sizes))))
            sites[-1].build()
        yield sites


def call(row, site):
    """Play a row once, and return its Cost."""
    site.number += 1
    site.broker.measured = None
    try:
        row.play(site)
    finally:
        close_all()
        shutil.rmtree(site.folder / "scratch", ignore_errors=True)
    assert site.broker.measured is not None, "the row has timed nothing"
    return site.broker.measured


def measure(row, sites):
    """Return the Result of a row. The two sites take turns, so that a change of the machine's speed affects both."""
    costs = [[] for _ in sites]

    def add_calls():
        spent_s = 0
        for _ in range(MAX_CALLS):
            for site, found in zip(sites, costs, strict=True):
                found.append(call(row, site))
                spent_s += found[-1].cpu_s
            if spent_s > ENOUGH_S:
                break
        return Result(row, *map(_typical, costs))

    result = add_calls()
    # A timer or a checkpoint may have fallen into the calls, so a miss has to be confirmed.
    return add_calls() if "growth" in result.misses else result


def _typical(costs):
    """Return the median CPU time, and the largest memory and pause."""
    median = sorted(costs, key=lambda cost: cost.cpu_s)[(len(costs) - 1) // 2]
    added_bytes = max(cost.added_bytes for cost in costs)
    return replace(median, added_bytes=added_bytes, pause_s=max(cost.pause_s for cost in costs))
