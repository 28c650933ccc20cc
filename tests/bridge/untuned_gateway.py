"""A gateway with default limits, whose bridge and sink the server's own code runs. Its time and its disk are simulated."""

import asyncio
import json
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest

from highway.alarms.monitor import Monitor
from highway.bridge.connection import BridgeConnection
from highway.bridge.handshake import BridgeHandshake, _peer_of
from highway.config import Source
from highway.errors import HighwayError
from highway.server.bridges import Bridges
from highway.sinks.posting import Answer, PostingTarget
from highway.sinks.sink import TargetError
from highway.tasks import stop_tasks
from tests.bridge.metered_site import Link
from tests.broker.harness import HARNESSES, SMALL, BrokerHarness
from tests.broker.model.untuned import sizes
from tests.harness.clock import ManualClock
from tests.harness.simulated_time import SimulatedLoop
from tests.storage.simulated_filesystem import SimulatedFileSystem

BRIDGE, SINK = "up", "archive"
FILTERS = {BRIDGE: ["shed/#", "plant/north/#"], SINK: ["plant/#"]}
_TIMED = ("bridge.bridge", "forwarding.forwarder", "forwarding.policy")


class _InMemory(BrokerHarness):
    scale, most_room_bytes = sizes.SCALE, sizes.MOST_ROOM_BYTES // sizes.SCALE

    def __init__(self, clock):
        storage = replace(SMALL, scrub_rate=0, journal_file_bytes=128 * 1024, checkpoint_bytes=sizes.CHECKPOINT_BYTES)
        super().__init__(Path("/data"), clock=clock, filesystem=SimulatedFileSystem(), storage=storage)

    def start(self):
        super().start()
        HARNESSES.remove(self)


class Site(ExitStack):
    """Run the coroutines on `loop`, and begin with `apply("restart")`. All sizes are scaled down by `sizes.SCALE`."""

    def __init__(self):
        super().__init__()
        self.entries = set()  # the first levels of the topics that have an entry
        self.forwarders = {BRIDGE: {}, SINK: {}}  # those in the file, with their further keys
        self.reachable = set()  # the forwarders whose targets answer
        self.bridges = self._link = None
        self._posted = []
        self.loop = self.enter_context(closing(SimulatedLoop(ManualClock())))
        self.loop.clock.is_synchronised = True  # without NTP, retention wouldn't count a long downtime at once
        self.patches = self.enter_context(pytest.MonkeyPatch.context())
        sizes.scale_constants(self.patches)
        clock = SimpleNamespace(monotonic=self.loop.time, strftime=lambda _: "12:00")
        for module in _TIMED:
            self.patches.setattr(f"highway.{module}.time", clock)
        self.patches.setattr(BridgeHandshake, "connect", self._log_in)
        self.enter_context(patch.multiple(PostingTarget, connect=AsyncMock(), _request=self._post))
        self.gateway, self._centre = _InMemory(self.loop.clock), _InMemory(self.loop.clock)
        self.callback(self.gateway.dispose)
        self.callback(self._centre.dispose)
        self.callback(lambda: self.loop.run_until_complete(stop_tasks(*asyncio.all_tasks(self.loop))))
        self.loop.when_idle.append(self._settle)
        self._office = self._centre.connect5("office")
        self._office.subscribe(("#", 0))

    def _settle(self):
        self.gateway.settle()
        if self._link is not None:
            self._centre.settle()
            self._link.answer()

    # The targets.

    async def _log_in(self, _address, packet, **_):
        if BRIDGE not in self.reachable:
            raise HighwayError("the link is down")
        self._link = Link(self._centre, packet)
        connection = BridgeConnection(packet.protocol_version, self._link.reader, self._link, None)
        return connection, _peer_of(packet, await anext(connection.packets))

    async def _post(self, data, _max_answer_bytes):
        if SINK not in self.reachable:
            raise TargetError("the server is down")
        self._posted += [int(row["payload"]) for row in json.loads(data)]
        return Answer(200, "", "", 0)

    def cut_off(self, name):
        self.reachable.discard(name)
        if name == BRIDGE and self._link is not None:
            self._link.close()
            self._link = None

    def arrived(self):
        """Return the numbers that each forwarder has delivered since the last call."""
        posted, self._posted = self._posted, []
        return {BRIDGE: self._office.numbers(), SINK: posted}

    # The operator.

    def _load(self):
        values = {"topics": [{"topic": f"{level}/#"} for level in sorted(self.entries)]}
        if BRIDGE in self.forwarders:
            keys = {"addresses": ["centre:1"], "notifications": "off"}
            topics = [{"from": one} for one in FILTERS[BRIDGE]]
            values["bridges"] = {BRIDGE: keys | {"topics": topics} | self.forwarders[BRIDGE]}
        if SINK in self.forwarders:
            keys = {"topics": FILTERS[SINK], "payload": True, "http": {"url": "http://127.0.0.1"}}
            values["sinks"] = {SINK: keys | self.forwarders[SINK]}
        return Source(values=values, environ={}).load()

    async def apply(self, how, downtime_s=0):
        """Put the file into effect by a "reload", a "restart" or a "kill", in the order in which the server does."""
        gateway, settings = self.gateway, self._load()
        gateway.logs, gateway.settings = [sizes.scaled(log, sizes.SCALE) for log in settings.logs], settings.broker
        if how == "reload":
            gateway.storage.change_logs(gateway.logs)
            gateway.broker.reconfigure(gateway.settings)
        else:
            await self._stop(how)
            with patch.object(gateway, "start"):
                getattr(gateway, how)()
            self.loop.clock.advance(downtime_s)
            gateway.start()
            gateway.storage.postpone_retention()
            self.bridges = Bridges(gateway.broker, "site7")
            self.bridges.monitor = Monitor(gateway.broker, lambda: settings)
        await self.bridges.configure(settings.file.bridges, settings.file.sinks)
        if how != "reload":
            gateway.storage.begin_retention()
        await self.wait(0)

    async def _stop(self, how):
        if how == "kill":
            for forwarder in self.bridges.by_name.values():
                forwarder.positions.store = lambda: None
        elif self.bridges is not None:
            await self.bridges.close()
        await self.gateway.broker.core.tasks.close()

    async def wait(self, *pauses_s):
        """Leap over each pause, and let everything do what is then due."""
        for seconds in pauses_s:
            self.loop.clock.advance(seconds)
            await asyncio.sleep(0.05)
