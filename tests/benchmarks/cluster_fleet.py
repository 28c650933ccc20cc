"""What a fleet costs the nodes of a cluster: `python -m tests.benchmarks.cluster_fleet [NODES]...`; 0 is one broker.

Each node has 300 sensors with a stored session, a will and a filter for commands, and one member of a group that takes
all readings. Every tenth reading has a command. Both logs are SAFE. The result is the processor time of all nodes for
one reading, less what they take while idle.

    connected   the sensors stay connected, and each has one reading in flight
    same node   48 sensors of each node are awake: CONNECT, one reading, DISCONNECT
    any node    the same at a random node, as behind a load balancer

With `--sessions N`, it instead spreads N sleeping sensors over the nodes, prints the memory of each node, kills one, and
measures how long the first of its sensors waits at another node.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import tempfile
import time
from collections import deque
from pathlib import Path

import psutil

from highway.process import raise_open_file_limit
from tests.benchmarks.cluster import processor_s
from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.jetstream.cluster import Cluster

SETTINGS = {
    "topics": [{"topic": f"{log}/#", "log": log, "durability": "SAFE"} for log in ("readings", "commands", "wills")],
    "limits": {"connect_rate_per_address": "6000000/m", "connect_timeout": "60s", "max_sessions": 1_000_000},
}
SENSORS, AWAKE = 300, 48  # of each node
READINGS, WAKES = 100, 8  # of each sensor
CONNACK, PUBLISH, PUBACK = 2, 3, 4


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
    present, code = await device.ask(packets.connect(name, clean=False, will=(f"wills/{name}", b"gone", 0, False)))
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


class Fleet:
    def __init__(self, nodes):
        self.nodes = nodes
        self.homes = {f"s{number}": nodes[number % len(nodes)] for number in range(SENSORS * len(nodes))}
        self.names = list(self.homes)

    def processor_s(self):
        return sum(map(processor_s, self.nodes))

    async def cost_us(self, count, workers, step):
        """Return the processor time for each of `count` readings, which `step` sends."""

        async def with_command(number):
            if number % 10 == 0:
                command = packets.publish(f"commands/{random.choice(self.names)}/set", b"on", qos=1, packet_id=1)
                random.choice(self.commanders).transport.write(command)
            await step()

        before, began, goal = self.processor_s(), time.monotonic(), Device.readings + count
        await in_parallel(workers, range(count), with_command)
        while Device.readings < goal:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await asyncio.sleep(1)
        return (self.processor_s() - before - self.idle_share * (time.monotonic() - began)) / count * 1e6

    async def measure(self):
        online, asleep = deque(), deque(self.names)

        async def join(name):
            online.append((name, await connect(self.homes[name], name, f"commands/{name}/#")))

        async def report():
            name, device = online.popleft()
            await device.report(name)
            online.append((name, device))

        async def wake(choose):
            name = asleep.popleft()
            device = await connect(choose(name), name)
            await device.report(name)
            device.leave()
            asleep.append(name)

        await in_parallel(100, self.names, join)
        self.commanders = [await connect(node, f"member{node.port}", "$share/g/readings/#") for node in self.nodes]
        await asyncio.sleep(2)
        before = self.processor_s()
        await asyncio.sleep(5)
        self.idle_share, count, awake = (self.processor_s() - before) / 5, len(self.names), AWAKE * len(self.nodes)
        yield "connected", await self.cost_us(count * READINGS, count, report)
        for _, device in online:
            device.leave()
        yield "same node", await self.cost_us(count * WAKES, awake, lambda: wake(self.homes.get))
        if len(self.nodes) > 1:
            yield (
                "any node",
                await self.cost_us(count * WAKES, awake, lambda: wake(lambda _: random.choice(self.nodes))),
            )


async def costs(nodes):
    return ", ".join([f"{load} {cost_us:.0f} us" async for load, cost_us in Fleet(nodes).measure()])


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
                yield cluster.nodes
        else:
            with BrokerProcess(Path(folder), **SETTINGS) as broker:
                yield [broker]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("nodes", nargs="*", type=int, default=[0, 1, 4])
    parser.add_argument("--sessions", type=int)
    arguments = parser.parse_args()
    raise_open_file_limit()
    for count in arguments.nodes:
        with running(count) as nodes:
            found = asyncio.run(shares(nodes, arguments.sessions) if arguments.sessions else costs(nodes))
        print(f"{count} nodes: {found}", flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
