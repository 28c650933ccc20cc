"""A broker that watches the sensors of a road for silence."""

import asyncio
import json
from types import SimpleNamespace

from highway.alarms.silence.watch import DeviceWatch
from highway.config.schema import TopicSection
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets

ALARMS = "$highway/alarms/#"
LIMIT_S = 10


class Site:
    """A broker with a manual clock that watches `road/#`, and a subscriber with a session."""

    def __init__(self, directory):
        entries = (b"road/#", "road", Durability.BALANCED), (b"#", "other", Durability.FAST)
        self.harness = BrokerHarness(directory, entries)
        self.clock = self.harness.clock
        self.settings = SimpleNamespace(
            data_dir=directory, logs=self.harness.logs, broker=self.harness.broker.core.settings
        )
        self.runner = asyncio.Runner()
        self.reload(f"{LIMIT_S}s")
        self._watch()
        self.harness.connect("pager", clean=False).send(packets.subscribe(1, (ALARMS, 1))).drop()

    def reload(self, silent_after):
        entry = TopicSection.model_validate({"topic": "road/#", "log": "road", "silent_after": silent_after})
        self.settings.file = SimpleNamespace(topics=[entry])

    def _watch(self):
        broker = self.harness.broker
        self.watch = DeviceWatch(broker, lambda: self.settings)
        self.run(self.watch._load())

    def run(self, coroutine, each_turn=lambda: None):
        async def beside_the_broker():
            task = asyncio.ensure_future(coroutine)
            while not task.done():
                await asyncio.sleep(0)
                self.harness.settle()
                each_turn()
            return task.result()

        return self.runner.run(beside_the_broker())

    def send(self, *topics):
        self.harness.connect("probe").send(b"".join(packets.publish(topic, b"1") for topic in topics)).drop()

    def wait(self, seconds):
        for _ in range(seconds):
            self.harness.advance(1)
            self.run(self.watch._read_newest(self.watch._unread))
            self.run(self.watch.check())

    def stop(self, seconds, *, is_killed):
        if not is_killed:
            self.run(self.watch.store())
            self.watch.uptime.close()
        self.clock.advance(seconds)
        self.harness.kill() if is_killed else self.harness.restart()
        self._watch()

    def alarms(self):
        """Return the alarms that the subscriber hasn't got yet."""
        pager = self.harness.connect("pager", clean=False)
        messages = pager.drain()
        pager.drop()
        found = [json.loads(message.payload) for message in messages]
        assert [message.topic for message in messages] == [f"$highway/alarms/{one['topic']}" for one in found]
        return found

    def states(self):
        return [(one["topic"], one["state"]) for one in self.alarms()]
