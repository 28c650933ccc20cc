"""A real broker with a real bridge or sink, in simulated time, and one of `refusing_targets`."""

import asyncio
from contextlib import ExitStack, closing
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

from highway.bridge.bridge import Bridge
from highway.broker import Broker
from highway.config import Source
from highway.mqtt import PublishPacket, publish_first_byte
from highway.sinks.creation import new_sink
from highway.sinks.database import DatabaseSink
from highway.sinks.posting import PostingTarget
from highway.storage import Storage
from highway.tasks import stop_tasks
from tests.forwarding.refusing_targets import TARGETS, Database, Highway, MqttTarget
from tests.harness.authenticator import EveryoneAuthenticator
from tests.harness.clock import ManualClock
from tests.harness.simulated_time import SimulatedLoop
from tests.harness.unsynced_disk import UnsyncedDisk

_TIMED = ("bridge.bridge", "bridge.suspect_messages", "forwarding.forwarder", "forwarding.policy")


class Site(ExitStack):
    """A broker with the logs `a` and `b`, whose messages one forwarder sends to `target`.

    A bridge also sends the log `c`, with QoS 0. `keys` are settings of the forwarder.
    """

    def __init__(self, directory, kind, **keys):
        super().__init__()
        self.loop = self.enter_context(closing(SimulatedLoop(ManualClock())))
        clock = SimpleNamespace(monotonic=self.loop.time, strftime=lambda _: "12:00")
        for module in _TIMED:
            self.enter_context(patch(f"highway.{module}.time", clock))
        self.target = TARGETS[kind](self.loop)
        self.topics = []  # the topic of each published number
        self._numbers = {"a": [], "b": []}  # the number at each offset, by log
        if isinstance(self.target, Highway):
            self.callback(self.target.start(directory / "centre"))
        self.callback(lambda: self.loop.run_until_complete(stop_tasks(*asyncio.all_tasks(self.loop))))
        values = {"topics": [{"topic": f"{log}/#", "log": log} for log in "abc"]}
        if isinstance(self.target, MqttTarget):
            values["bridges"] = {"up": self._bridge_keys() | keys}
        else:
            values["sinks"] = {"up": self._sink_keys() | keys}
        self._directory = directory / "site"
        self._values = values
        self.loop.run_until_complete(self._start())
        self.callback(lambda: self.loop.run_until_complete(self._stop()))

    def _bridge_keys(self):
        server = self.loop.run_until_complete(asyncio.start_server(self.target.serve, "127.0.0.1", 0))
        self.callback(server.close)
        return {
            "addresses": [f"127.0.0.1:{server.sockets[0].getsockname()[1]}"],
            "protocol": self.target.protocol,
            "topics": ["a/# out 1", "b/# out 1", "c/# out 0"],
            "notifications": "off",
        }

    def _sink_keys(self):
        keys = {"topics": ["a/#", "b/#"], "payload": True}
        if isinstance(self.target, Database):
            return keys | {"postgresql": {"url": "postgresql://127.0.0.1/site", "table": "readings"}}
        # Without sockets, which would take most of the time.
        self.enter_context(patch.multiple(PostingTarget, connect=AsyncMock(), _request=staticmethod(self.target.post)))
        return keys | {"http": {"url": "http://127.0.0.1"}}

    async def _start(self):
        settings, loop = Source(values=self._values, data_dir=self._directory, environ={}).load(), self.loop
        parts = {"scheduler": loop, "clock": loop.clock, "filesystem": UnsyncedDisk()}
        self._storage = Storage.open(self._directory, settings.logs, threads=False, **parts)
        loop.when_idle[:] = [self._storage.settle]
        self.broker = Broker(settings.broker, self._storage, loop, loop.clock, EveryoneAuthenticator())
        if isinstance(self.target, MqttTarget):
            self.forwarder = Bridge(self.broker, "up", settings.file.bridges["up"], "site")
        elif isinstance(self.target, Database):
            self.target.configure(settings.file.sinks["up"])
            self.forwarder = DatabaseSink(self.broker, "up", settings.file.sinks["up"], "site", self.target)
        else:
            self.forwarder = new_sink(self.broker, "up", settings.file.sinks["up"], "site")

    async def _stop(self):
        await self.forwarder.close()
        self.broker.close()
        self._storage.close()
        self.loop.when_idle.clear()

    async def stop_and_start(self):
        await self._stop()
        await self._start()

    def restart(self, **keys):
        """Restart the broker. `keys` replace settings of the forwarder."""
        self._values["bridges" if isinstance(self.target, MqttTarget) else "sinks"]["up"] |= keys
        self.loop.run_until_complete(self.stop_and_start())

    def filters(self, *topic_filters):
        """Return the forwarder's `topics` for some filters."""
        return [f"{one} out 1" if isinstance(self.target, MqttTarget) else one for one in topic_filters]

    def publish(self, *topics, is_bad=False):
        """Publish the next number on each topic."""
        for topic in topics:
            number = len(self.topics)
            self.topics.append(topic)
            self._numbers[topic[0]].append(number)
            if is_bad:
                self.target.bad.add(number)
            self._publish(topic, self.target.payload(number))

    def publish_stream(self):
        """Publish a message that a bridge sends with QoS 0."""
        self._publish("c/0", b"0")

    def _publish(self, topic, payload):
        self.broker.dispatcher.publish(PublishPacket(topic.encode(), publish_first_byte(1), payload), [])

    async def next_second(self):
        await asyncio.sleep(1)
        await self.forwarder.tick()

    def run(self, seconds, until=lambda: False):
        async def tick():
            for _ in range(seconds):
                await self.next_second()
                if until():
                    return

        self.loop.run_until_complete(tick())

    def dead_letters(self):
        """Return the numbers of the dead letters."""
        return {
            number
            for track in self.forwarder.positions.logs.values()
            for first, last, _ in track.refusals.dead_letters.runs()
            for number in self._numbers[track.source.name][first : last + 1]
        }

    def blocking(self):
        """Return the numbers of the refused messages for which their topics wait."""
        return {self._numbers[one["log"]][one["from"]] for one in self.forwarder.status()["waiting_topics"]}

    def drain(self, within_s):
        """Wait until nothing is left to send, and check that exactly the bad messages are dead letters."""
        self.run(within_s, until=lambda: not self.forwarder.lag_records)
        status = self.forwarder.status()
        assert not status["lag_records"], status
        assert status["set_aside"] == status["skipped"] == len(self.target.bad), (status, self.target.bad)
        assert set(self.target.taken) == set(range(len(self.topics))) - self.target.bad

    def is_in_order(self):
        """Return whether each topic's messages have first arrived in their order."""
        arrived = list(dict.fromkeys(self.target.taken))
        by_topic = sorted(arrived, key=self.topics.__getitem__)
        return by_topic == sorted(sorted(arrived), key=self.topics.__getitem__)
