"""Run Highway's command line as a node of a simulated cluster: `python -P node_launcher.py FACTOR [SCRIPT] ARGUMENT...`.

FACTOR is that of the slow motion. A SCRIPT, such as `bytecode_counter.py`, runs in place of `python -m highway`.
This file imports nothing from the tests, so that the Python of any installation of Highway can run it.
"""

import asyncio
import runpy
import sys
from typing import Any

from highway.jetstream import nodes
from highway.jetstream.link import Link

# The NATS servers aren't slowed down, so they seem to answer at once. This stands for a real network and disk.
WRITE_S = 0.002


def delay_writes() -> None:
    store = Link.store

    async def store_later(*arguments: Any, **options: Any) -> int:
        await asyncio.sleep(WRITE_S)
        return await store(*arguments, **options)

    Link.store = store_later


def main() -> None:
    nodes.LEASE_S *= float(sys.argv.pop(1))  # a lease is renewed by the node's clock, but expires by the servers'
    delay_writes()
    if sys.argv[1].endswith(".py"):
        runpy.run_path(sys.argv.pop(1), run_name="__main__")
    else:
        runpy.run_module("highway", run_name="__main__")


if __name__ == "__main__":
    main()
