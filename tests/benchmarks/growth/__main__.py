"""Measure every command, HTTP route and MQTT operation at a usual size and at ten times that, and list the worst first.

The exit code is 1 if a row fails, grows too fast, or pauses the event loop for too long.
"""

import argparse
import sys
from collections import defaultdict
from pathlib import Path

from tests.benchmarks.growth.measuring import ROWS, built_sites, measure, sizes_of
from tests.benchmarks.growth.sites import Sizes
from tests.harness.broker_process import ROOT

HEADING = """\
| CPU ms, usual | tenfold | of that, command | ratio | limit | added MiB, usual | tenfold | pause ms | miss | row |
|---:|---:|---:|---:|---:|---:|---:|---:|---|---|
"""


def line_of(result):
    usual, tenfold = result.usual, result.tenfold
    cells = [
        *(f"{seconds * 1000:8.1f}" for seconds in (usual.cpu_s, tenfold.cpu_s, tenfold.command_s)),
        f"{result.ratio:5.1f}",
        f"{result.row.limit:2}",
        *(f"{cost.added_bytes / 2**20:4.0f}" for cost in (usual, tenfold)),
        f"{result.pause_s * 1000:5.0f}",
        f"{', '.join(result.misses):13}",
        f"`{result.row.name}`",
    ]
    return f"| {' | '.join(cells)} |\n"


def parse(arguments):
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.growth", description=__doc__)
    parser.add_argument("--only", default="", metavar="TEXT;...", help="the rows whose name contains one of the texts")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for all sizes")
    parser.add_argument("--grow", nargs="+", choices=Sizes._fields, default=Sizes._fields, help="the sizes that grow")
    parser.add_argument("--source", type=Path, default=ROOT, help="the folder with the package `highway` to measure")
    options = parser.parse_args(arguments)
    options.rows = [row for row in ROWS if any(text in row.name for text in options.only.split(";"))]
    if not options.rows:
        parser.error(f"no row's name contains {options.only!r}; try MQTT, GET, or a command such as 'highway status'")
    if not (options.source / "highway" / "__init__.py").is_file():
        parser.error(f"{options.source} has no package `highway`; name a clone, or a site-packages folder")
    return options


def main(arguments):
    options = parse(arguments)
    rows_by_sizes = defaultdict(list)
    for row in options.rows:
        rows_by_sizes[sizes_of(row, options.scale, options.grow)].append(row)
    results, failures = [], []
    for both_sizes, rows in rows_by_sizes.items():
        sys.stderr.write(f"building sites up to {both_sizes[1]}\n")
        with built_sites(options.source.resolve(), both_sizes) as sites:
            for row in rows:
                try:
                    results.append(measure(row, sites))
                    sys.stderr.write(line_of(results[-1]))
                except (AssertionError, OSError) as error:  # for example, an earlier release lacks the route
                    failures.append(f"failed: `{row.name}`: {error!r}\n")
                    sys.stderr.write(failures[-1])
    results.sort(key=lambda result: result.badness, reverse=True)
    missed = sum(bool(result.misses) for result in results)
    summary = f"\n{len(options.rows)} rows: {missed} missed a limit, {len(failures)} failed\n"
    sys.stdout.writelines([HEADING, *map(line_of, results), summary, *failures])
    return int(bool(missed or failures))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
