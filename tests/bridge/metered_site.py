"""A gateway with `send_interval` and its centre, in the test's process. The test moves the clock and the packets."""

import asyncio
import random
from pathlib import Path
from types import SimpleNamespace

from highway.bridge.bridge import Bridge
from highway.bridge.connection import BridgeConnection
from highway.bridge.handshake import _peer_of
from highway.config.forwarders.bridges import BridgeSection
from highway.storage import Durability
from highway.tasks import stop_tasks
from tests.bridge.in_process import Centre, settled
from tests.broker.harness import BrokerHarness, FakeClient
from tests.harness import packets5
from tests.harness.timing import PATIENCE_S
from tests.storage.simulated_filesystem import SimulatedFileSystem

INTERVAL_S = 300
ITEMS = [
    {"from": "+/now/#", "to": "site7/%t", "send": "immediately"},
    {"from": "+/latest/#", "to": "site7/%t", "send": "latest"},
    {"from": "+/all/#", "to": "site7/%t"},
]
LOGS = ((b"a/#", "a", Durability.BALANCED), (b"b/#", "b", Durability.SAFE), (b"#", "other", Durability.FAST))
QUIET_TURNS = 8  # a packet needs several turns of the event loop to have its effect


class Link:
    """Stands for the stream writer of one connection."""

    def __init__(self, centre, connect):
        self.reader = asyncio.StreamReader()
        self.transport = SimpleNamespace(
            get_extra_info=lambda _: None,
            set_write_buffer_limits=lambda high: None,
            get_write_buffer_size=lambda: 0,
            abort=self.close,
        )
        self.client = FakeClient(centre, "", clean=True, connect=connect.encode())
        self.writes = []
        self.carries_answers = True
        self._is_closed = False

    def write(self, data):
        self.writes.append(data)
        self.client.send(data)

    def answer(self):
        """Pass the centre's packets to the bridge, and return whether there were any."""
        written = self.client.link.written
        if self._is_closed or not self.carries_answers or not written:
            return False
        self.reader.feed_data(bytes(written))
        written.clear()
        return True

    async def drain(self):
        pass

    def is_closing(self):
        return self._is_closed

    def close(self):
        if not self._is_closed:
            self._is_closed = True
            self.reader.feed_eof()
            self.client.drop()


class Site:
    """Topics are LOG/MODE/NAME, such as `a/latest/power`."""

    def __init__(self, folder, logs=LOGS, **settings):
        self.gateway = BrokerHarness(Path("/data"), logs, filesystem=SimulatedFileSystem(), **settings)
        self.centre = Centre(folder / "centre")
        self.keys = {"addresses": ["centre:1"], "topics": ITEMS, "send_interval": f"{INTERVAL_S}s"}
        self.keys |= {"notifications": "off", "backoff": "10ms", "ack_timeout": "1h", "keepalive": "1h"}
        self.link = None
        self._is_up = asyncio.Event()

    async def start(self, **keys):
        """Start the bridge, connect it, and go to the start of an interval."""
        await self._new_bridge(keys)
        await self.connect()
        rounds = self.bridge._rounds
        if rounds is not None:
            elapsed_ms = (self.gateway.storage.time.now_ms() - rounds._phase_ms) % rounds._interval_ms
            await self.wait((rounds._interval_ms - elapsed_ms + 1) / 1000)

    async def _new_bridge(self, keys):
        self.keys |= keys
        self.bridge = Bridge(self.gateway.broker, "up", BridgeSection(**self.keys), "site7")
        self.bridge._handshake.connect = self._log_in
        self.gateway.broker.dispatcher.watch_own_values(self.bridge.take_own_value)
        await settled(self.gateway, self.bridge.tick())
        if self._is_up.is_set():
            await self.connect()

    async def _log_in(self, _address, packet, **_):
        await self._is_up.wait()
        self.link = Link(self.centre, packet)
        connection = BridgeConnection(packet.protocol_version, self.link.reader, self.link, None)
        self.link.answer()
        return connection, _peer_of(packet, await anext(connection.packets))

    async def turn(self):
        """Run one turn of everything, and return whether the bridge has more to do."""
        self.gateway.settle()
        has_answered = self.link is not None and self.link.answer()
        await asyncio.sleep(0)
        return has_answered or (self.bridge.state == "connected" and not self.bridge.positions.wake._waiters)

    async def until(self, condition):
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                await self.turn()

    async def flow(self):
        """Let the bridge send all that it wants to."""
        quiet = 0
        async with asyncio.timeout(PATIENCE_S):
            while quiet < QUIET_TURNS:
                quiet = 0 if await self.turn() else quiet + 1

    async def wait(self, seconds=INTERVAL_S):
        self.gateway.advance(seconds)
        self.centre.advance(seconds)
        await settled(self.gateway, self.bridge.tick())
        await self.flow()

    def store(self, topic, *numbers, **options):
        device = self.gateway.connect5("device")
        device.send(b"".join(packets5.publish(topic, str(number).encode(), **options) for number in numbers))

    async def publish(self, topic, *numbers, **options):
        self.store(topic, *numbers, **options)
        await self.flow()

    def arrived(self):
        """Return the numbers that the centre has stored since the last call."""
        return self.centre.office.numbers()

    async def connect(self):
        self._is_up.set()
        await self.until(lambda: self.bridge.state == "connected")
        await self.flow()

    async def disconnect(self):
        self._is_up.clear()
        self.link.close()
        await self.until(lambda: self.bridge.state != "connected")

    async def close(self):
        closing = asyncio.ensure_future(self.bridge.close())
        await self.until(closing.done)
        closing.result()

    async def reload(self, **keys):
        await self.close()
        await self._new_bridge(keys)

    async def restart(self):
        await self.close()
        self.gateway.restart()
        await self._new_bridge({})

    async def crash(self, power_cut=None):
        """Kill the gateway, and start it again. `power_cut` is a member of `Crash`."""
        self.bridge.positions.store = lambda: None
        await stop_tasks(self.bridge._task)
        if power_cut is not None:
            self.gateway.filesystem = self.gateway.filesystem.crash(power_cut, random.Random(0))
        self.gateway.kill()
        await self._new_bridge({})


def read(harness, topic_filter):
    """Return the messages that a new subscriber gets."""
    reader = harness.connect5("reader")
    reader.subscribe((topic_filter, 0))
    messages = reader.messages()
    reader.drop()
    return messages
