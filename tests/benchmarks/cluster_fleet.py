"""What a fleet costs the nodes of a cluster: `python -m tests.benchmarks.cluster_fleet [NODES]...`; 0 is one broker.

Each node has 300 sensors with a stored session, a will and a filter for commands, and one member of a group that takes
all readings. Every tenth reading has a command for a sensor of any node. All logs are SAFE. Each node gets a burst of
readings or wakes at once, and the next one when it has acknowledged them. So its batches have the same size however many
nodes share the machine. A wake is CONNECT, one reading and DISCONNECT.

The result is a table of the processor time of all nodes for one reading or wake, less what they take while idle. Each
figure is the median of some rounds.

With `--sessions N`, it instead spreads N sleeping sensors over the nodes, prints the memory of each node, kills one, and
measures how long the first of its sensors waits at another node.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

import psutil

from highway.foundations.process import raise_open_file_limit
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.jetstream.cluster import Cluster

SETTINGS = {
    "topics": [{"topic": f"{log}/#", "log": log, "durability": "SAFE"} for log in ("readings", "commands", "wills")],
    "limits": {"connect_rate_per_address": "6000000/m", "connect_timeout": "60s", "max_sessions": 1_000_000},
}
SENSORS = 300  # of each node
ROUNDS = 3
IDLE_S = 5  # the period of a node's slowest recurring work
CONNACK, PUBLISH, PUBACK = 2, 3, 4


class Load(NamedTuple):
    title: str
    step: str  # the method of `Fleet` for one sensor
    burst: int  # sensors of each node at once
    bursts: int  # in a round


READINGS = [Load("a reading, 300 at once", "report", 300, 10), Load("a reading, 30 at once", "report", 30, 40)]
WAKES = [
    Load("a wake at the sensor's node, 10 at once", "wake_at_home", 10, 20),
    Load("a wake at the sensor's node, alone", "wake_at_home", 1, 40),
    Load("a wake at any node, 10 at once", "wake_anywhere", 10, 8),
]


class Device(asyncio.Protocol):
    """A client with one request at a time, which acknowledges what it gets."""

    readings = 0  # that the members of the group have got

    def connection_made(self, transport):
        self.transport, self.splitter, self.answers = transport, packets.PacketSplitter(), asyncio.Queue()

    def data_received(self, data):
        acks = []
        for first, body in self.splitter.feed(data):
            if first >> 4 == PUBLISH:
                message = packets.parse_publish(first, body)
                Device.readings += message.topic.startswith("readings/")
                acks.append(packets.ack(PUBACK << 4, message.packet_id))
            else:
                self.answers.put_nowait(body)
        self.transport.write(b"".join(acks))

    async def ask(self, packet):
        self.transport.write(packet)
        return await asyncio.wait_for(self.answers.get(), 120)

    def report(self, name):
        reading = b'{"time":%.6f,"value":%.3f}' % (time.time(), random.random())
        return self.ask(packets.publish(f"readings/{name}", reading.ljust(110), qos=1, packet_id=1))

    def leave(self):
        self.transport.write(packets.DISCONNECT)
        self.transport.close()


async def connect(node, name, topic_filter=""):
    _, device = await asyncio.get_running_loop().create_connection(Device, "127.0.0.1", node.port)
    will = f"wills/{name}", b"gone", 0, False
    present, code = await device.ask(packets.connect(name, clean=False, keep_alive=3600, will=will))
    assert (present, code) == (not topic_filter, 0)
    if topic_filter:
        await device.ask(packets.subscribe(1, (topic_filter, 1)))
    return device


async def in_parallel(workers, items, work):
    async def worker():
        for item in left:
            await work(item)

    left = iter(items)
    await asyncio.gather(*(worker() for _ in range(workers)))


def processor_s(processes):
    """Return the time of all threads. Linux has a clock for each process, which is finer than the ticks of psutil."""
    return sum(time.clock_gettime(~one.pid << 3 | 2) for one in processes)


class Fleet:
    """The sensors of some nodes. `servers` are the NATS servers, whose time is measured separately."""

    def __init__(self, nodes, servers):
        self.nodes, self.servers = nodes, servers
        self.homes = {f"s{number}": nodes[number % len(nodes)] for number in range(SENSORS * len(nodes))}
        self.names = list(self.homes)
        self.turns = {node: itertools.cycle(self.names[first :: len(nodes)]) for first, node in enumerate(nodes)}
        self.online, self.members = {}, {}

    async def begin(self):
        """Connect all clients, use each topic once, and measure what the processes take while idle."""

        async def join(name):
            self.online[name] = await connect(self.homes[name], name, f"commands/{name}/#")
            await self.report(name)

        await in_parallel(100, self.names, join)
        for node in self.nodes:
            self.members[node] = await connect(node, f"member{node.port}", "$share/g/readings/#")
        await asyncio.sleep(2)
        before = self.used_s()
        await asyncio.sleep(IDLE_S)
        self.idle_shares = [(after - one) / IDLE_S for one, after in zip(before, self.used_s(), strict=True)]

    def used_s(self):
        return processor_s(node.process for node in self.nodes), processor_s(self.servers)

    def fall_asleep(self):
        while self.online:
            self.online.popitem()[1].leave()

    async def report(self, name):
        await self.online[name].report(name)

    async def wake_at_home(self, name):
        device = await connect(self.homes[name], name)
        await device.report(name)
        device.leave()

    async def wake_anywhere(self, name):
        self.homes[name] = random.choice(self.nodes)
        await self.wake_at_home(name)

    async def costs_us(self, load):
        """Return the processor time of the nodes and that of the servers for each reading of one round."""
        step, count = getattr(self, load.step), load.burst * load.bursts * len(self.nodes)

        async def send_bursts(node):
            numbers = itertools.count()
            for _ in range(load.bursts):
                for _ in range(sum(next(numbers) % 10 == 0 for _ in range(load.burst))):
                    command = packets.publish(f"commands/{random.choice(self.names)}/set", b"on", qos=1, packet_id=1)
                    self.members[node].transport.write(command)
                await asyncio.gather(*map(step, itertools.islice(self.turns[node], load.burst)))

        before, began, goal = self.used_s(), time.monotonic(), Device.readings + count
        await asyncio.gather(*map(send_bursts, self.nodes))
        async with asyncio.timeout(120):
            while Device.readings < goal:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        await asyncio.sleep(1)  # for the positions, which are stored once a second
        seconds, used = time.monotonic() - began, zip(before, self.used_s(), self.idle_shares, strict=True)
        return [(after - one - idle * seconds) / count * 1e6 for one, after, idle in used]


async def costs(nodes, servers):
    """Return the median costs of the nodes and of the servers, for each load."""

    async def measure(load):
        rounds = [await fleet.costs_us(load) for _ in range(ROUNDS)]
        return [statistics.median(column) for column in zip(*rounds, strict=True)]

    fleet = Fleet(nodes, servers)
    await fleet.begin()
    found = {load: await measure(load) for load in READINGS}
    fleet.fall_asleep()
    await asyncio.sleep(1)
    for load in WAKES:
        found[load] = await measure(load)
    return found


def table(results):
    """Return Markdown for the `costs` of each number of nodes, with their ratios to those of one node."""

    def cell(count, load):
        cost_us = results[count][load][0]
        ratio = f" ({cost_us / results[1][load][0]:.1f})" if count > 1 and 1 in results else ""
        return f"{cost_us:,.0f} us{ratio}"

    titles = [{0: "one broker", 1: "1 node"}.get(count, f"{count} nodes") for count in results]
    rows = [["CPU time of all nodes for", *titles], ["---", *["---:"] * len(results)]]
    rows += [[load.title, *(cell(count, load) for count in results)] for load in (*READINGS, *WAKES)]
    for load in (READINGS[1], WAKES[0]):
        cells = [f"{found[load][1]:,.0f} us" if count else "" for count, found in results.items()]
        rows.append([f"the three servers, for {load.title}", *cells])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


async def shares(nodes, sessions):
    def memory_mib():
        return [psutil.Process(node.process.pid).memory_info().rss >> 20 for node in nodes]

    async def visit(number):
        (await connect(nodes[number % len(nodes)], f"s{number}", f"commands/s{number}/#")).leave()

    before = memory_mib()
    await in_parallel(100, range(sessions), visit)
    await asyncio.sleep(6)
    found = f"the nodes grow by {[after - one for one, after in zip(before, memory_mib(), strict=True)]} MiB"
    if len(nodes) > 1:
        nodes[0].kill()
        began = time.monotonic()
        await connect(nodes[-1], "s0")
        found += f"; a sensor of a killed node waits {time.monotonic() - began:.1f} s"
    return found


@contextlib.contextmanager
def running(count):
    with tempfile.TemporaryDirectory() as folder:
        if count:
            with Cluster(Path(folder), count, **SETTINGS) as cluster:
                yield cluster.nodes, cluster.servers
        else:
            with BrokerProcess(Path(folder), **SETTINGS) as broker:
                yield [broker], []


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("nodes", nargs="*", type=int, default=[0, 1, 2, 4, 8])
    parser.add_argument("--sessions", type=int)
    arguments = parser.parse_args()
    raise_open_file_limit()
    results = {}
    for count in arguments.nodes:
        with running(count) as (nodes, servers):
            if arguments.sessions:
                print(f"{count} nodes: {asyncio.run(shares(nodes, arguments.sessions))}", flush=True)  # noqa: T201
            else:
                print(f"measuring {count} nodes", file=sys.stderr)  # noqa: T201
                results[count] = asyncio.run(costs(nodes, servers))
    if results:
        print(table(results))  # noqa: T201


if __name__ == "__main__":
    main()
