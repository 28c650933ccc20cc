"""A gateway with alarm rules, its bridge and its centre, in simulated time. Both brokers run their alarm monitors."""

import asyncio
import json
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

from highway.alarms.alarm import parse_alarm
from highway.alarms.monitor import Monitor
from highway.bridge.bridge import Bridge
from highway.bridge.connection import BridgeConnection
from highway.bridge.handshake import _peer_of
from highway.broker.settings import TopicEntry
from highway.config import Source
from highway.config.forwarders.bridges import BridgeSection
from highway.tasks import stop_tasks
from tests.bridge.in_process import publish
from tests.bridge.metered_site import Link
from tests.broker.harness import HARNESSES, BrokerHarness
from tests.harness.clock import ManualClock
from tests.harness.simulated_time import SimulatedLoop

ALARM_ITEM = {"from": "$highway/alarms/#", "to": "site7/%t"}
NORMAL, WARM = -20, -3
SETTLE_S = 6  # the centre sends its list after 2 s, and the bridge compares once a second
_TIMED = ("bridge.bridge", "forwarding.forwarder", "forwarding.policy")


def _entries(*, is_per_topic):
    return [
        {"topic": "cold/+", "log": "cold", "fields": {"temp": {"alarm": {"above": -15}}}},
        {"topic": "unused/a", "log": "a"},
        {"topic": "unused/b", "log": "b"},
        {"topic": "#", "log": "rest", "per_topic": is_per_topic},
    ]


class Monitored(BrokerHarness):
    """A broker with topic entries as a configuration has them, and its alarms."""

    def __init__(self, directory, clock, entries):
        configuration = self._configuration = Source(values={"topics": entries}, data_dir=directory, environ={}).load()
        super().__init__(directory, clock=clock)
        self.logs, self.settings = list(configuration.logs), configuration.broker
        self.restart()

    def start(self):
        super().start()
        HARNESSES.remove(self)

    def start_monitor(self):
        self.monitor = Monitor(self.broker, lambda: self._configuration)
        self.monitor.start()

    async def open_alarms(self):
        found = [alarm async for alarm in self.monitor.board.open()]
        return {(one.sensor.decode().removeprefix("site7/"), one.state, one.since_ms) for one in found}


class Site(ExitStack):
    """The link is down until `connect`. Run the coroutines on `loop`. Each action has a commit time of its own."""

    def __init__(self, folder, *, is_per_topic=False):
        super().__init__()
        self.loop = self.enter_context(closing(SimulatedLoop(ManualClock())))
        clock = SimpleNamespace(monotonic=self.loop.time, strftime=lambda _: "12:00")
        for module in _TIMED:
            self.enter_context(patch(f"highway.{module}.time", clock))
        self.gateway = Monitored(folder / "gateway", self.loop.clock, _entries(is_per_topic=is_per_topic))
        self.centre = Monitored(folder / "centre", self.loop.clock, [])
        self.callback(self.gateway.dispose)
        self.callback(self.centre.dispose)
        self.callback(lambda: self.loop.run_until_complete(stop_tasks(*asyncio.all_tasks(self.loop))))
        self.loop.when_idle.append(self._settle)
        self.bridge = self._link = None
        self._is_up = asyncio.Event()
        self._office = self.centre.connect5("office")
        self._office.subscribe(("#", 0))
        self.loop.call_soon(self.gateway.start_monitor)
        self.loop.call_soon(self.centre.start_monitor)

    def _settle(self):
        self.gateway.settle()
        self.centre.settle()
        if self._link is not None:
            self._link.answer()

    async def _log_in(self, _address, packet, **_):
        await self._is_up.wait()
        self._link = Link(self.centre, packet)
        connection = BridgeConnection(packet.protocol_version, self._link.reader, self._link, None)
        return connection, _peer_of(packet, await anext(connection.packets))

    async def configure(self, items, how="reload", **keys):
        """Replace the bridge by a "reload", a "restart" or a "kill"."""
        if how == "kill":
            self.bridge.positions.store = lambda: None
            await self.gateway.broker.core.tasks.close()
        elif self.bridge is not None:
            await self.bridge.close()
        if how == "restart":
            await self.gateway.monitor.close()
        await asyncio.sleep(0.1)
        if how != "reload":
            getattr(self.gateway, how)()
            self.gateway.start_monitor()
        topics = [{"from": one} if isinstance(one, str) else one for one in items]
        section = BridgeSection(addresses=["centre:1"], topics=topics, notifications="off", backoff="10ms", **keys)
        self.bridge = Bridge(self.gateway.broker, "up", section, "site7", monitor=self.gateway.monitor)
        self.bridge._handshake.connect = self._log_in
        await self.wait(1)

    def move(self, topic_filter, log):
        """Store the topics of a filter in the log "a" or "b" from now on."""
        gateway = self.gateway
        entries = TopicEntry(topic_filter, log), *gateway._configuration.broker.entries
        gateway.settings = replace(gateway.settings, entries=entries)
        gateway.broker.reconfigure(gateway.settings)

    async def wait(self, seconds):
        for _ in range(seconds):
            await asyncio.sleep(1)
            await self.bridge.tick()

    async def publish(self, topic, payload):
        publish(self.gateway, topic, payload.encode())
        await asyncio.sleep(0.01)

    async def measure(self, sensor, temp):
        await self.publish(f"cold/{sensor}", json.dumps({"temp": temp}))

    async def connect(self):
        self._is_up.set()
        await asyncio.sleep(0.1)
        assert self.bridge.state == "connected", self.bridge.error

    async def disconnect(self):
        self._is_up.clear()
        self._link.close()
        await asyncio.sleep(0.1)

    def arrived(self):
        """Return what the centre has got since the last call: the payloads by topic, and a count of each alarm."""
        readings, alarms = {}, Counter()
        for message in self._office.messages():
            if message.topic.startswith("site7/"):
                alarm = parse_alarm(message.topic.encode(), message.payload)
                alarms[message.topic, alarm.state, alarm.since_ms] += 1
            elif not message.topic.startswith("cold/"):
                readings.setdefault(message.topic, []).append(message.payload.decode())
        return readings, alarms
