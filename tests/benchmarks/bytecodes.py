"""Count the bytecodes and Python calls that the broker needs for a lone message, a wake and a returning sensor.

Each load gets a new `highway serve` with access rules and the durability BALANCED. All its threads are counted. The
counts vary far less than processor time, also on a busy machine. They leave out the work of C code and of the kernel.
"""

import argparse
import contextlib
import json
import re
import socket
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.bytecode_loads import LOADS, Load
from tests.benchmarks.curves import allow_descriptors
from tests.benchmarks.fleet_clients import Clients
from tests.benchmarks.peers import Peer, highway
from tests.benchmarks.running import Running
from tests.harness.broker_process import free_port

__all__ = ["COUNTER", "HEADING", "SOCKET", "Cost", "add_report_options", "counting", "measure", "report"]

COUNTER = Path(__file__).with_name("bytecode_counter.py")
SOCKET = "counter.sock"
HEADING = f"{'bytecodes':>10} {'calls':>8}  for each"
COUNT = 1000
SETTLE_S = 1.5  # BALANCED syncs every second


class Cost(NamedTuple):
    """What one function executes for each message, wake or sensor."""

    file: str
    function: str
    bytecodes: float
    calls: float


GROUPS: dict[str, Callable[[Cost], str]] = {
    "file": lambda cost: cost.file,
    "function": lambda cost: f"{cost.file}: {cost.function}",
}


def measure(load: Load, count: int, python: str | None = None, settle_s: float = SETTLE_S) -> list[Cost]:
    """Run a load on this checkout, or on the Highway that is installed for `python`.

    The pauses of `settle_s` keep the late work of the preparation out of the count, and that of the load in it.
    """
    websocket_port = free_port()
    with (
        tempfile.TemporaryDirectory(prefix="highway-bytecodes-") as folder,
        Running(_counted_highway(python, websocket_port), Path(folder)) as running,
        Clients(running.start().port, websocket_port=websocket_port) as clients,
    ):
        work = load(clients, count)
        time.sleep(settle_s)
        clients.begin("the load")
        with counting(Path(folder)) as costs_of_each:
            work()
            time.sleep(settle_s)
            return costs_of_each(count)


@contextlib.contextmanager
def counting(folder: Path) -> Iterator[Callable[[int], list[Cost]]]:
    """Start the counter whose SOCKET is in `folder`. Yield a function that stops it, and divides the counts."""

    def costs_of_each(count: int) -> list[Cost]:
        counter.shutdown(socket.SHUT_WR)
        counts = json.load(answers)
        return [Cost(_short(file), name, bytecodes / count, calls / count) for file, name, bytecodes, calls in counts]

    with socket.socket(socket.AF_UNIX) as counter, counter.makefile() as answers:
        counter.connect(str(folder / SOCKET))
        answers.readline()
        yield costs_of_each


def _counted_highway(python: str | None, websocket_port: int) -> Peer:
    plain = highway("BALANCED", websocket_port=websocket_port)

    def command(folder: Path, _port: int) -> list[str]:
        serve = ["serve", "-c", str(folder / "highway.yaml")]
        return [python or sys.executable, "-P", str(COUNTER), str(folder / SOCKET), *serve]

    # Without this checkout in PYTHONPATH, the other Python imports its own Highway.
    environment = (lambda _folder, _port: {"PYTHONPATH": ""}) if python else plain.environment
    return replace(plain, command=command, environment=environment)


def _short(path: str) -> str:
    """Return the path of a module without the place of its installation."""
    return re.sub(r"^.*/(?=highway/)|^.*/(site-packages|python3\.\d+t?)/", "", path)


def _line(bytecodes: float, calls: float, name: str) -> str:
    return f"{bytecodes:10,.0f} {calls:8,.1f}  {name}"


def report(name: str, costs: Sequence[Cost], groups: Sequence[str] = (), top: int | None = None) -> list[str]:
    """Return a line with the sums of a load, and for each of `groups` its `top` largest parts."""
    lines = [_line(sum(cost.bytecodes for cost in costs), sum(cost.calls for cost in costs), name)]
    for group in groups:
        bytecodes, calls = Counter[str](), Counter[str]()
        for cost in costs:
            bytecodes[GROUPS[group](cost)] += cost.bytecodes
            calls[GROUPS[group](cost)] += cost.calls
        lines += [_line(each, calls[part], f"  {part}") for part, each in bytecodes.most_common(top) if each >= 0.5]
        lines.append("")
    return lines


def add_report_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--by", action="append", choices=GROUPS, default=[], help="list the parts; may be repeated")
    parser.add_argument("--top", type=int, help="list only this many of the largest parts")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("loads", nargs="*", metavar="LOAD", help=f"{', '.join(LOADS)} (default: all)")
    add_report_options(parser)
    parser.add_argument("--count", type=int, default=COUNT, help=f"messages, wakes or sensors (default {COUNT})")
    parser.add_argument("--python", type=Path, help="measure the Highway that is installed for this Python")
    options = parser.parse_args()
    if unknown := [name for name in options.loads if name not in LOADS]:
        parser.error(f"unknown load {unknown[0]!r}: choose from {', '.join(LOADS)}")
    allow_descriptors()
    python = options.python and str(options.python.absolute())
    print(HEADING)  # noqa: T201
    for name in options.loads or LOADS:
        costs = measure(LOADS[name], options.count, python)
        print(*report(name, costs, options.by, options.top), sep="\n", flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
