"""Unpacked devices have the alarms of their last state, however the operator moves their topics and renames their sink."""

import math
import random

import pytest

from tests.harness.broker_process import wait_until
from tests.harness.depth import seeds
from tests.harness.http import ask
from tests.harness.sparkplug import INT16, metric
from tests.server.health.conftest import site  # noqa: F401  a fixture
from tests.sinks.mail_server import IGNORE_PGPY
from tests.sinks.unpack.conftest import unpacked
from tests.sinks.unpack.edge_node import PLANT, EdgeNode

# ruff: noqa: F811  the fixture
pytestmark = [IGNORE_PGPY, pytest.mark.slow]

DEVICES = "abc"
SOURCE, ENTRY = PLANT["topics"]
FIELDS = {
    "p": {"alarm": {"above": 5, "for": "10s"}},
    "online": {"type": "boolean", "alarm": {"equals": False, "for": "10s"}},
}


class Plant:
    """A broker with a Sparkplug sink. Each step changes some devices, whose timers then run across the edit."""

    def __init__(self, site, seed):
        self.site = site
        self.chance = random.Random(seed)
        self.node = EdgeNode(site)
        self.sink = "plant"
        self.entry = ENTRY | {"alarm_time": "arrival", "fields": FIELDS}
        self.is_wrong = {(device, field): False for device in DEVICES for field in FIELDS}
        site.start(topics=[SOURCE, self.entry], sinks=PLANT["sinks"])
        self.node.birth(*DEVICES)

    def _apply(self, *, has_sink=True, **keys):
        sinks = {self.sink: PLANT["sinks"]["plant"]} if has_sink else {}
        self.site.write(topics=[SOURCE, self.entry | keys], sinks=sinks)
        if self.chance.random() < 0.3:
            self.site.restart()
        else:
            self.site.command("reload", "--allow-trim")

    def _change_devices(self):
        for device in self.chance.sample(DEVICES, 2):
            self.is_wrong[device, "online"] ^= True
            if self.is_wrong[device, "online"]:
                self.node.send("DDEATH", device)
            else:
                pressure = self.chance.choice([1, 9])
                self.is_wrong[device, "p"] = pressure > 5
                self.node.send("DBIRTH", device, metric("p", INT16, pressure))
        unpacked(self.site, self.sink)

    def rename_the_sink(self):
        self._change_devices()
        self.sink += "x"
        self._apply()

    def remove_the_sink(self):
        self._change_devices()
        self._apply(has_sink=False)
        self.compare()
        self._apply()

    def move(self):
        self._change_devices()
        self.entry["log"] = "hall" if self.entry["log"] == "out" else "out"
        self._apply()

    def mistype(self):
        unpacked(self.site, self.sink)
        self._apply(topic="typo/#")
        self._change_devices()
        self._apply()

    def compare(self):
        def open_alarms():
            self.site.pass_time(5)
            self.site.call(self.site.health.monitor.values._wake.set)
            return {(one["topic"][-1], one["field"]) for one in ask(self.site, "alarms")["alarms"]}

        expected = {alarm for alarm, is_wrong in self.is_wrong.items() if is_wrong}
        wait_until(lambda: open_alarms() == expected, every=0.1, what=f"the alarms {expected}")


@pytest.mark.parametrize("seed", seeds(2))
def test_alarms_survive_moved_topics_and_renamed_sinks(site, seed, monkeypatch):
    monkeypatch.setattr("highway.broker.operations.broker_uptime.BREAK_S", math.inf)  # a clock step is no outage
    plant = Plant(site, seed)
    steps = [plant.rename_the_sink, plant.move, plant.mistype] * 2 + [plant.remove_the_sink]
    plant.chance.shuffle(steps)
    for step in steps:
        step()
        plant.compare()
