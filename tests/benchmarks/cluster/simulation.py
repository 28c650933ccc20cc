"""A cluster of real nodes in slow motion, with three real NATS servers at full speed."""

import argparse
import contextlib
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from highway.foundations.process import raise_open_file_limit
from tests.benchmarks import bytecodes
from tests.benchmarks.cluster.slow_motion import SlowMotion
from tests.benchmarks.running import cpu_seconds_of
from tests.harness.broker_process import BrokerProcess
from tests.jetstream.cluster import Cluster

__all__ = ["COMMANDS", "METERS", "READINGS", "WILLS", "Simulation", "add_options", "simulated"]

LAUNCHER = Path(__file__).with_name("node_launcher.py")
# Each is a log, and the first level of its topics. METERS takes the readings that get a history.
READINGS, METERS, COMMANDS, WILLS = "readings", "meters", "commands", "wills"


def _entry(log: str, **more: str) -> dict[str, str]:
    return {"topic": f"{log}/#", "log": log, "durability": "SAFE", "retention": "7d", **more}


SETTINGS = {
    "topics": [_entry(READINGS), _entry(METERS, history="1y"), _entry(COMMANDS), _entry(WILLS)],
    "limits": {"connect_rate_per_address": "unlimited"},  # all clients connect from one address
}


class Simulation(NamedTuple):
    """A running cluster and the clock of its nodes. The first node is the oldest, and so leads the cluster."""

    cluster: Cluster
    time: SlowMotion

    def servers_cpu_s(self) -> list[float]:
        return [cpu_seconds_of(server.pid) for server in self.cluster.servers]

    def stream_messages(self) -> int:
        """Return how many messages all streams have stored so far."""
        (account,) = self.cluster.servers[0].state()["account_details"]
        return sum(stream["state"]["last_seq"] for stream in account["stream_detail"])


@contextlib.contextmanager
def simulated(
    size: int, factor: float, *, python: Path | None = None, counts_last: bool = False
) -> Iterator[Simulation]:
    """Start `size` nodes of this checkout, or of the Highway that is installed for `python`.

    With `counts_last`, the last node has a bytecode counter at `bytecodes.SOCKET` in its directory.
    """
    raise_open_file_limit()
    with tempfile.TemporaryDirectory(prefix="highway-cluster-") as folder:
        time = SlowMotion(Path(folder), factor)
        cluster = Cluster(Path(folder), size, **SETTINGS)
        for node in cluster.nodes:
            _prepare(node, time, python, is_counted=counts_last and node is cluster.nodes[-1])
        with cluster:
            yield Simulation(cluster, time)


def _prepare(node: BrokerProcess, time: SlowMotion, python: Path | None, *, is_counted: bool) -> None:
    node.program = [str(python.absolute()) if python else sys.executable, "-P", str(LAUNCHER), str(time.factor)]
    node.environment = time.environment(clock_only=is_counted)  # counting slows a node down by itself
    if is_counted:
        node.program += [str(bytecodes.COUNTER), str(node.directory / bytecodes.SOCKET)]
    if python:
        node.environment["PYTHONPATH"] = ""  # without this checkout, the other Python imports its own Highway


def add_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--slow", type=float, default=10, help="the factor of the slow motion (default 10)")
    parser.add_argument("--seconds", type=float, default=1, help="of a load, by the nodes' clock (default 1)")
    parser.add_argument("--python", type=Path, help="measure the Highway that is installed for this Python")
