"""Count the bytecodes that a node of a simulated cluster executes for each stream message of the other nodes' readings.

The last node is the bystander: it has the same clients as the others, including a member of the group, but its sensors
send nothing. The count covers all its threads, and includes its idle work.
"""

import argparse
from collections.abc import Sequence
from contextlib import closing

import uvloop

from tests.benchmarks import bytecodes
from tests.benchmarks.cluster.fleet import Fleet
from tests.benchmarks.cluster.simulation import Simulation, add_options, simulated
from tests.benchmarks.replay import say

__all__ = ["measure"]

# Sensors of each other node that send at once. So few make small batches, and therefore many stream messages.
AT_ONCE = 4


async def measure(simulation: Simulation, seconds: float) -> list[bytecodes.Cost]:
    """Return what the last node executes for each stream message. That node must have a counter."""
    with closing(Fleet(simulation)) as fleet:
        *senders, bystander = fleet.nodes
        await fleet.prepare()
        await fleet.settle(asleep=False)
        before = simulation.stream_messages()
        with bytecodes.counting(bystander.directory) as costs_of_each:
            await fleet.run(Fleet.report, senders, AT_ONCE, seconds)
            return costs_of_each(simulation.stream_messages() - before)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("size", nargs="?", type=int, default=12, metavar="NODES", help="(default 12)")
    bytecodes.add_report_options(parser)
    add_options(parser)
    options = parser.parse_args(arguments)
    if options.size < 2 or options.slow < 1 or options.seconds <= 0:
        parser.error("NODES must be at least 2, --slow at least 1, and --seconds more than 0")

    with simulated(options.size, options.slow, python=options.python, counts_last=True) as simulation:
        costs = uvloop.run(measure(simulation, options.seconds))
    say("\n".join([bytecodes.HEADING, *bytecodes.report("stream message", costs, options.by, options.top)]))


if __name__ == "__main__":
    main()
