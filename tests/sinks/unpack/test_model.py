"""Hold the stored readings against a plain reference, whatever happens between the messages."""

import random
from collections import defaultdict

import pytest

from tests.bridge.conftest import QUICK
from tests.harness.broker_process import wait_until
from tests.harness.depth import seeds
from tests.harness.http import ask
from tests.harness.publisher import publish_all
from tests.sinks.unpack.conftest import ENTRIES, sinks, tags, unpacked, values

pytestmark = pytest.mark.slow

SENSORS = "abc"
LOGS = ("out", "x", "y")


class Site:
    """A centre that unpacks its own messages, and those of a gateway."""

    def __init__(self, new_broker, seed):
        self.rng, self.count = random.Random(seed), 0
        self.expected = defaultdict(list)
        self.centre = new_broker(sinks=sinks(start="earliest"))
        bridge = {
            "addresses": [f"127.0.0.1:{self.centre.port}"],
            "topics": [{"from": "in/#"}],
            "backoff": QUICK["backoff"],
        }
        self.gateway = new_broker(bridges={"centre": bridge})
        self.is_paused = {"sink": False, "bridge": False}

    def send(self):
        for origin, broker in ("near", self.centre), ("far", self.gateway):
            payloads = []
            for _ in range(self.rng.choice([1, 30, 400])):
                self.count += 1
                sent = {f"{origin}-{name}": self.count for name in self.rng.sample(SENSORS, self.rng.randint(1, 3))}
                for name, value in sent.items():
                    self.expected[name].append(value)
                payloads.append(tags(**sent))
            publish_all(broker.port, f"in/{origin}", payloads)

    def kill(self):
        self.centre.restart()

    def reload(self):
        self.centre.reload(sinks=sinks(start="earliest", each="vals", to="out/{id}", max_topics=100 + self.count))

    def seek(self):
        assert self.centre.run("sink", "seek", "up", "--to", "earliest").code == 0

    def move(self):
        """Give some of the sources and of the readings other logs."""
        topics = [f"out/{origin}-{name}" for origin in ("near", "far") for name in SENSORS]
        moved = [*zip(self.rng.sample(topics, 2), LOGS[1:], strict=True), (self.rng.choice(["in/near", "in/far"]), "z")]
        self.centre.edit(topics=[*({"topic": topic, "log": log} for topic, log in moved), *ENTRIES])
        assert self.centre.run("reload", "--allow-trim").code == 0

    def pause_or_resume(self, noun):
        broker, name = (self.centre, "up") if noun == "sink" else (self.gateway, "centre")
        self.is_paused[noun] ^= True
        assert broker.run(noun, "pause" if self.is_paused[noun] else "resume", name).code == 0

    def hold_the_sink(self):
        self.pause_or_resume("sink")

    def hold_the_gateway(self):
        self.pause_or_resume("bridge")

    def finish(self):
        for broker, name in (self.centre, "up"), (self.gateway, "centre"):
            assert broker.run("bridge", "resume", name).code == 0
        wait_until(lambda: not ask(self.gateway, "bridges/centre")["lag_records"])
        unpacked(self.centre)


@pytest.mark.parametrize("seed", seeds(1))
def test_each_sensor_has_each_of_its_readings_once_and_in_order(new_broker, seed):
    site = Site(new_broker, seed)
    steps = [site.kill, site.reload, site.seek, site.move, site.move, site.hold_the_sink, site.hold_the_gateway] * 2
    site.rng.shuffle(steps)
    for step in steps:
        site.send()
        step()
    site.finish()
    assert values(site.centre, LOGS) == site.expected
    site.seek()
    site.finish()
    assert values(site.centre, LOGS) == site.expected
