"""A broker that watches the temperatures of a cold store."""

import asyncio
import json

from highway.alarms.silence.watch import DeviceWatch
from highway.alarms.values.check import ValueAlarms
from highway.config.sources import Source
from highway.history.last_value_cache import LastValueCache
from tests.broker.harness import BrokerHarness, FakeClient
from tests.harness import packets

MINUTE_MS = 60_000


def cold(log="cold", **alarm):
    """Return an entry with an alarm on `temp`."""
    return {"topic": "cold/+", "log": log, "time_field": "at", "fields": {"temp": {"alarm": alarm} if alarm else {}}}


class Site:
    """A broker with a manual clock, whose check runs only when the test says so, and a subscriber with a session."""

    def __init__(self, directory, runner, **options):
        self.directory, self.runner = directory, runner
        self.harness = BrokerHarness(directory, **options)
        self.clock = self.harness.clock
        self.yesterday_ms = self.clock.now_ms() - 24 * 60 * MINUTE_MS
        self.harness.connect("pager", clean=False).send(packets.subscribe(1, ("$highway/alarms/#", 1))).drop()
        self._configure([])
        self.kill()

    def _configure(self, entries):
        self.settings = Source(values={"data_dir": str(self.directory), "topics": list(entries)}, environ={}).load()
        self.harness.logs, self.harness.settings = list(self.settings.logs), self.settings.broker

    def reload(self, *entries):
        before = {log.name for log in self.settings.logs}
        self._configure(entries)
        self.harness.storage.change_logs(self.settings.logs, before - {log.name for log in self.settings.logs})
        self.harness.broker.reconfigure(self.settings.broker)
        self.values.use_entries()
        self.harness.settle()

    def kill(self, *entries):
        """Start again, with other entries if there are any."""
        if entries:
            self._configure(entries)
        self.harness.kill()
        self.values = ValueAlarms(self.harness.broker, lambda: self.settings)

    def run(self, coroutine, turns=None):
        """Run a coroutine, or abandon it after some turns, in the last of which the storage writes nothing."""

        async def beside_the_broker():
            task, turn = asyncio.ensure_future(coroutine), 0
            while not task.done():
                await asyncio.sleep(0)
                turn += 1
                if turn == turns and task.cancel():
                    await asyncio.wait([task])
                    return None
                self.harness.settle()
            return task.result()

        return self.runner.run(beside_the_broker())

    def send(self, topic, *payloads):
        encoded = (one if isinstance(one, bytes) else json.dumps(one).encode() for one in payloads)
        self.harness.connect("probe").send(b"".join(packets.publish(topic, one) for one in encoded)).drop()

    def now_ms(self):
        """Return the time that a message gets now. Each start adds a millisecond to that of the clock."""
        time = self.harness.storage.time
        return time.wall_ms(time.now_ms())

    def lose(self, topic, payload):
        """Connect a device that has a will, and cut its power."""
        connect = packets.connect("device", will=(topic, json.dumps(payload).encode(), 1, False))
        FakeClient(self.harness, "device", clean=True, connect=connect).drop()

    def temps(self, *values, topic="cold/1", minute=0):
        """Send a backlog of yesterday, with a reading for each minute."""
        times = range(self.yesterday_ms + minute * MINUTE_MS, self.clock.now_ms(), MINUTE_MS)
        self.send(topic, *({"temp": value, "at": time_ms} for value, time_ms in zip(values, times, strict=False)))

    def alarms(self):
        """Check all messages, and return the alarms that the subscriber hasn't got yet."""
        while self.run(self.values.check()):
            pass
        pager = self.harness.connect("pager", clean=False)
        messages = pager.drain()
        pager.drop()
        found = [json.loads(message.payload) for message in messages]
        assert [message.topic for message in messages] == [f"$highway/alarms/{one['topic']}" for one in found]
        return found

    def changes(self):
        return [(one["state"], one["value"]) for one in self.alarms()]


class WatchedSite(Site):
    """A site that knows its devices and, if it has any, its outages."""

    has_outages = True

    def kill(self, *entries):
        if entries:
            self._configure(entries)
        self.harness.kill()
        self.watch = DeviceWatch(self.harness.broker, lambda: self.settings)
        watch = self.watch if self.has_outages else None
        self.values = ValueAlarms(self.harness.broker, lambda: self.settings, watch)
        self.polled = LastValueCache(self.harness.broker)
        self.run(self.watch._load())
        while self.run(self.watch._read_newest(self.watch._unread)):
            pass


def shown(site, cache, *topics):
    """Return the last good value and the quality of each field of some topics."""
    found = site.run(cache.find([topic.encode() for topic in topics], lambda: False))
    return {
        (topic.decode(), name): (state.good and state.good.value, state.is_good)
        for topic, search in found.items()
        for name, state in search.last.fields.items()
    }
