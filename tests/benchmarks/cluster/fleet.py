"""The clients of a simulated cluster, and the closed loop that saturates its nodes.

Each node has the same clients: sensors with a persistent session, a Last Will and a subscription to their commands, one
member of a group that takes all readings, and a service that sends commands.
"""

import asyncio
import itertools
import random
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from highway.cli.steps.load_generator import LoadError
from tests.benchmarks.cluster.clients import Client, Clients
from tests.benchmarks.cluster.simulation import COMMANDS, METERS, READINGS, Simulation
from tests.benchmarks.rows import varied_readings
from tests.harness.broker_process import BrokerProcess
from tests.harness.http import ask, request
from tests.harness.timing import PATIENCE_S

__all__ = ["SENSORS", "Fleet", "Sensor", "Step"]

SENSORS = 200  # of each node
READINGS_PER_COMMAND = 10
# By the nodes' clock.
SETTLE_S = 0.1
POLL_S = 0.002
DELIVERY_S = 30


@dataclass
class Sensor:
    name: str
    home: BrokerProcess
    client: Client | None = None  # None while it sleeps


Step = Callable[["Fleet", Sensor], Awaitable[None]]  # what a sensor does for one reading


class Fleet:
    """The clients of all nodes. Its methods raise LoadError if a node refuses a request, or loses a message."""

    def __init__(self, simulation: Simulation) -> None:
        self.nodes = simulation.cluster.nodes
        self._time = simulation.time
        numbers = itertools.count()
        self._sensors_of = {node: [Sensor(f"s{next(numbers)}", node) for _ in range(SENSORS)] for node in self.nodes}
        self._sensors = [sensor for sensors in self._sensors_of.values() for sensor in sensors]
        self._services: dict[BrokerProcess, Client] = {}
        self._payloads = itertools.cycle(varied_readings(20_000))
        self._chance = random.Random(1)
        self._tasks = asyncio.TaskGroup()  # of the current load; `run` replaces it
        self._clients = Clients()
        self._sent = Counter[str]()  # by log

    def close(self) -> None:
        self._clients.close()

    async def prepare(self) -> None:
        """Connect all clients, and use each topic once. Then begin the slow motion."""
        for number, node in enumerate(self.nodes):
            self._services[node] = await self._clients.connect(node.port, f"service{number}")
            member = await self._clients.connect(node.port, f"member{number}")
            for log in (READINGS, METERS):
                await member.subscribe(f"$share/application/{log}/#")
        for sensors in self._sensors_of.values():
            async with asyncio.timeout(PATIENCE_S):
                await asyncio.gather(*map(self._join, sensors))
        await self._wait_for_deliveries()
        await self.complete_history()
        await asyncio.sleep(2)  # for the work that follows so many new sessions and topics
        self._time.begin()

    async def _join(self, sensor: Sensor) -> None:
        sensor.client = await self._clients.connect(sensor.home.port, sensor.name)
        await sensor.client.subscribe(f"{COMMANDS}/{sensor.name}/#")
        await self.report(sensor)
        await self.report(sensor, log=METERS)

    # The steps.

    async def report(self, sensor: Sensor, *, log: str = READINGS, retain: bool = False) -> None:
        self._sent[log] += 1
        await sensor.client.publish(f"{log}/{sensor.name}", next(self._payloads), retain=retain)

    async def report_beside_commands(self, sensor: Sensor) -> None:
        """Report. With every tenth reading, the node's service sends a command to any sensor, on a new topic."""
        if self._sent[READINGS] % READINGS_PER_COMMAND == 0:
            self._sent[COMMANDS] += 1
            topic = f"{COMMANDS}/{self._chance.choice(self._sensors).name}/{self._sent[COMMANDS]}"
            self._tasks.create_task(self._services[sensor.home].publish(topic, b"on"))
        await self.report(sensor)

    async def wake(self, sensor: Sensor, *, roams: bool = False) -> None:
        node = self._chance.choice(self.nodes) if roams else sensor.home
        sensor.client = await self._clients.connect(node.port, sensor.name)
        await self.report(sensor)
        sensor.client.disconnect()
        sensor.client = None

    # Around the steps.

    async def settle(self, *, asleep: bool) -> None:
        """Let the nodes finish the last load. With `asleep`, the sensors disconnect first, for good."""
        for sensor in self._sensors:
            if asleep and sensor.client is not None:
                sensor.client.disconnect()
                sensor.client = None
        await self._time.sleep(SETTLE_S)

    async def run(self, step: Step, nodes: Sequence[BrokerProcess], at_once: int, seconds: float) -> int:
        """Keep `at_once` sensors of each of `nodes` busy. Return the number of steps, once all is delivered."""
        end_s = self._time.now_s() + seconds

        async def work(waiting: deque[Sensor]) -> int:
            steps = 0
            while self._time.now_s() < end_s:
                sensor = waiting.popleft()
                await step(self, sensor)
                waiting.append(sensor)
                steps += 1
            return steps

        queues = [deque(self._sensors_of[node]) for node in nodes]
        async with asyncio.timeout((seconds + DELIVERY_S) * self._time.factor), asyncio.TaskGroup() as self._tasks:
            workers = [self._tasks.create_task(work(waiting)) for waiting in queues for _ in range(at_once)]
        await self._wait_for_deliveries()
        return sum(worker.result() for worker in workers)

    async def _wait_for_deliveries(self) -> None:
        end_s = self._time.now_s() + DELIVERY_S
        while missing := self._sent - self._clients.received:
            if self._time.now_s() > end_s:
                raise LoadError(f"messages were not delivered within {DELIVERY_S} s: {dict(missing)}")
            await self._time.sleep(POLL_S)

    async def complete_history(self) -> None:
        """Have the waiting readings copied to the history, which would otherwise happen long after a short load."""
        leader = self.nodes[0]
        trim = f"/api/v1/retention/trim?log={METERS}&before=latest"  # a trim first completes the history
        answer = await asyncio.to_thread(request, leader.data / "admin.sock", trim, method="POST", timeout=600)
        (history,) = (await asyncio.to_thread(ask, leader, "status"))["history"]
        if answer.status != 200 or history["lag_records"] or history["lost"]:
            raise LoadError(f"the history is incomplete: {history}; the trim answered {answer.body.decode()}")
