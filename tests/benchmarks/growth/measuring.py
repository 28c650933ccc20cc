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
    """Return the Result of a row."""
    pairs = list(_pairs_of_calls(row, sites))
    if "growth" in _typical(pairs).misses:  # a timer or a checkpoint may have fallen into the calls
        pairs += _pairs_of_calls(row, sites)
    return _typical(pairs)


def _pairs_of_calls(row, sites):
    """Yield the Results of a call on each site. The two calls meet the same machine speed, and equally used caches."""
    spent_s = 0
    for _ in range(MAX_CALLS):
        pair = Result(row, *(call(row, site) for site in sites))
        yield pair
        spent_s += pair.usual.cpu_s + pair.tenfold.cpu_s
        if spent_s > ENOUGH_S:
            return


def _typical(pairs):
    """Return the pair with the median ratio, but with the largest memory and pause of all pairs."""
    median = sorted(pairs, key=lambda pair: pair.ratio)[(len(pairs) - 1) // 2]
    usual = _with_peaks(median.usual, [pair.usual for pair in pairs])
    tenfold = _with_peaks(median.tenfold, [pair.tenfold for pair in pairs])
    return Result(median.row, usual, tenfold)


def _with_peaks(cost, costs):
    added_bytes = max(other.added_bytes for other in costs)
    return replace(cost, added_bytes=added_bytes, pause_s=max(other.pause_s for other in costs))
