"""A gateway in the test's event loop, whose bridge connects to a real broker. Its timers are short, and it can be killed."""

import asyncio
from contextlib import ExitStack
from unittest.mock import patch

from highway.bridge import handshake
from highway.bridge.bridge import Bridge
from highway.bridge.retained_copies import RemoteQueue
from highway.config.forwarders.bridges import BridgeSection
from highway.tasks import stop_tasks
from tests.broker.harness import HARNESSES, BrokerHarness
from tests.harness.timing import PATIENCE_S

TICK_S = 0.01
TURN_S = 0.002


class ConnectedGateway(ExitStack):
    """The link is down until `connect`. The client id is `site7`."""

    def __init__(self, directory, port, pause_s=TURN_S):
        """`pause_s` is the time between the pings with which the bridge finds the end of a backlog."""
        super().__init__()
        self.bridge = None
        self.stored = []  # the topic and the payload of each message
        self.logins = 0  # those that were accepted since the last `connect`
        self._port = port
        self._quiet_s = max(TICK_S, pause_s)
        self._connection = None
        self._is_up = asyncio.Event()
        self._open_connection = handshake.connect
        self.enter_context(patch.object(handshake, "connect", self._log_in))
        self.enter_context(patch("highway.bridge.bridge.TICK_S", TICK_S))
        self.enter_context(patch.object(handshake, "LOGIN_PAUSE_S", 0))
        loop = asyncio.get_running_loop()
        self.enter_context(
            patch.object(RemoteQueue, "_pause", lambda queue, wait: loop.call_later(pause_s, queue._ping, wait))
        )
        self._harness = BrokerHarness(directory)
        self.callback(self._harness.dispose)
        self._read_from_now()

    def _read_from_now(self):
        HARNESSES.remove(self._harness)
        self._reader = self._harness.connect5("reader")
        self._reader.subscribe(("#", 0x20))  # without retained messages

    async def _log_in(self, *arguments):
        await self._is_up.wait()
        self._connection, connack = await self._open_connection(*arguments)
        self.logins += 1
        return self._connection, connack

    async def until(self, condition):
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                self._harness.advance(TURN_S)
                self.stored += [(one.topic, one.payload) for one in self._reader.messages()]
                await asyncio.sleep(TURN_S)

    async def _run(self, coroutine):
        task = asyncio.ensure_future(coroutine)
        await self.until(task.done)
        task.result()

    async def start_bridge(self, **keys):
        """Start the bridge, or replace it as a reload does."""
        await self.stop_bridge()
        section = BridgeSection(addresses=[f"127.0.0.1:{self._port}"], notifications="off", backoff="10ms", **keys)
        self.bridge = Bridge(self._harness.broker, "up", section, "site7")

    async def stop_bridge(self):
        bridge, self.bridge = self.bridge, None
        if bridge is not None:
            await self._run(bridge.close())

    async def kill(self):
        """Kill the gateway, and start it again without a bridge."""
        bridge, self.bridge = self.bridge, None
        bridge.positions.store = lambda: None
        await stop_tasks(bridge._task)
        self._harness.kill()
        self._read_from_now()

    async def connect(self):
        """Connect, and wait until the bridge has taken its backlog and changed its subscriptions."""
        self.logins = 0
        self._is_up.set()
        await self.until(lambda: self.bridge.state == "connected")
        await self.settle()

    async def disconnect(self):
        self._is_up.clear()
        self._connection.abort("the link is down")
        await self.until(lambda: self.bridge.state != "connected")

    async def wait_for(self, messages):
        """Wait for messages. `messages` has the number of copies, by topic and payload."""
        await self.until(lambda: all(self.stored.count(one) >= copies for one, copies in messages.items()))
        await self.settle()

    async def settle(self):
        """Wait until the other broker has answered everything, and the bridge has written nothing for some ticks."""
        connection, written = self._connection, None
        while written != connection.traffic.written:
            connection.ping()
            written = connection.traffic.written
            await self.until(lambda: not connection.unanswered_pings or connection is not self._connection)
            assert connection is self._connection, f"the connection has ended: {self.bridge.error}"
            for _ in range(3):
                await self._run(asyncio.sleep(self._quiet_s))
