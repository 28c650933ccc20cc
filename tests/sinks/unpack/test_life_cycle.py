"""A Sparkplug device that a rebirth leaves out goes offline exactly once."""

import json
import random
from collections import defaultdict
from types import SimpleNamespace

import pytest

from highway import Broker
from highway.server.health.kinds import ProblemKind
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.depth import seeds
from tests.harness.http import ask
from tests.server.health.conftest import site  # noqa: F401  a fixture
from tests.sinks.mail_server import IGNORE_PGPY
from tests.sinks.unpack.conftest import stored, unpacked
from tests.sinks.unpack.edge_node import PLANT, EdgeNode, states

# ruff: noqa: F811  the fixture
pytestmark = IGNORE_PGPY


def sink_of(site):
    return site.reloader.bridges.by_name["plant"]


def pass_time(site, seconds):
    site.pass_time(seconds)
    site.call(sink_of(site).positions.wake.set)  # the timers of the event loop don't follow the test's clock


def settled_states(site):
    """Return the states once no timeout runs any more."""
    unpacked(site, "plant")
    wait_until(lambda: pass_time(site, 10) or site.call(sink_of(site)._timeouts.next_check_s) is None, every=0.02)
    return states(site)


def pause(site):
    site.command("sink", "pause", "plant")
    wait_until(lambda: ask(site, "bridges/plant")["state"] == "paused")


class Reference:
    """The rules of the manual, for messages that are unpacked at once."""

    def __init__(self):
        self.states = defaultdict(list)
        self.born = set()  # since the last NBIRTH
        self.left_s = {}

    def note(self, kind, device):
        if kind == "NBIRTH":
            self.left_s = {one: self.left_s.get(one, 30) for one, found in self.states.items() if found[-1]}
            self.born.clear()
        elif kind == "DBIRTH":
            self.born.add(device)
            self.left_s.pop(device, None)
            self.states[device].append(True)
        elif kind == "NDEATH":
            self.die([one for one, found in self.states.items() if found[-1]])
        elif device in self.born or device in self.left_s:
            self.die([device])

    def wait(self, seconds):
        self.left_s = {device: left - seconds for device, left in self.left_s.items()}
        self.die([device for device, left in self.left_s.items() if left < 0])

    def die(self, devices):
        for device in devices:
            self.left_s.pop(device, None)
            self.states[device].append(False)


def crash_before_storing(site):
    """From now until the next start, the sink's readings are stored, but not its positions, births and timeouts."""
    sink_of(site).positions._store = lambda _: None


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2))
def test_crashes_backlogs_and_seeks_change_no_state(site, seed, monkeypatch):
    for module in "timeouts", "life_cycle":  # a second becomes a minute, so that a slow machine misses no deadline
        monkeypatch.setattr(f"highway.sinks.unpack.{module}.TIMEOUT_MS", 30 * 60_000)
    site.start(**PLANT)
    rng, node, reference = random.Random(seed), EdgeNode(site), Reference()
    node.birth()
    steps = [
        site.restart,
        lambda: crash_before_storing(site),
        lambda: pause(site),
        lambda: site.command("sink", "resume", "plant"),
        lambda: site.command("sink", "seek", "plant", "--to", "earliest"),
    ] * 3
    rng.shuffle(steps)
    for step in steps:
        for kind in rng.choices(["NBIRTH", "DBIRTH", "DDEATH", "NDEATH", "wait"], [3, 5, 1, 1, 6], k=10):
            if kind == "wait":
                pass_time(site, 20 * 60)
                reference.wait(20)
            else:
                device = rng.choice("abc") if kind.startswith("D") else ""
                node.send(kind, device)
                reference.note(kind, device)
        step()
    site.command("sink", "resume", "plant")
    pass_time(site, 3600)
    reference.wait(60)
    assert settled_states(site) == reference.states
    site.command("sink", "seek", "plant", "--to", "earliest")
    assert settled_states(site) == reference.states


@pytest.mark.slow
def test_a_timeout_survives_a_kill_and_expires_without_another_message(new_broker):
    broker = new_broker(**PLANT)
    node = EdgeNode(SimpleNamespace(running=broker))
    node.birth("a", "b")
    node.birth("a")
    unpacked(broker, "plant")
    broker.restart()
    wait_until(lambda: states(broker)["b"] == [True, False], timeout=120, every=0.5)
    broker.restart()
    node.send("NDEATH")
    unpacked(broker, "plant")
    assert states(broker) == {"a": [True, True, False], "b": [True, False]}


@pytest.mark.slow
def test_a_timeout_waits_for_the_births_that_a_gateway_still_has(site):
    site.start(**PLANT)
    bridge = {"addresses": [f"127.0.0.1:{site.running.port}"], "topics": [{"from": "spBv1.0/#"}], "keepalive": "12h"}
    data = site.folder / "gateway"
    with Broker({"data_dir": str(data), "listeners": {"local": {"port": 0}}, "bridges": {"up": bridge}}) as running:
        gateway = SimpleNamespace(running=running, data=data)
        node = EdgeNode(gateway)
        node.birth("a", "b")
        node.birth()
        wait_until(lambda: len(stored(site)["out/n"]) == 2)
        assert highway("bridge", "pause", "up", "--data-dir", data).code == 0
        wait_until(lambda: ask(gateway, "bridges/up")["state"] == "paused")
        node.send("DBIRTH", "a")
        pass_time(site, 600)
        wait_until(lambda: site.call(sink_of(site)._timeouts.next_check_s) != 0)
        assert highway("bridge", "resume", "up", "--data-dir", data).code == 0
        wait_until(lambda: len(states(site)["a"]) > 1)
        assert settled_states(site) == {"a": [True, True], "b": [True, False]}


def test_the_births_of_0_5_0_time_out_unless_the_log_has_their_death(site):
    site.start(**PLANT)
    node = EdgeNode(site)
    node.birth("a", "b")
    node.send("DDEATH", "a")
    unpacked(site, "plant")

    def store_as_0_5_0():
        sink_of(site).positions.store()
        crash_before_storing(site)
        storage = site.core.storage
        births = [(key, json.dumps(json.loads(value)[:3]).encode()) for key, value in storage.meta.items(b"S/plant\0b")]
        storage.put([*births, (b"S/plant\0lin", b'{"topic_filters": ["spBv1.0/#"], "end": 4, "holes": []}')])

    site.call(store_as_0_5_0)
    site.restart()
    node.birth()
    assert settled_states(site) == {"a": [True, False], "b": [True, False]}


@pytest.mark.slow
def test_an_added_sink_asks_connected_nodes_for_a_rebirth_and_blames_no_path(site):
    site.start()
    node, gone = EdgeNode(site), EdgeNode(site, "gone")
    node.birth("a")
    gone.birth("a")
    gone.send("NDEATH")
    site.start(**PLANT)
    node.data("a", 2)
    wait_until(lambda: site.call(site.health.monitor.values.problems))
    site.restart()
    (finding,) = site.found(ProblemKind.REBIRTH_NEEDED, ProblemKind.UNCHECKED)
    assert "a rebirth of edge node spBv1.0/g/n for" in finding.text
    node.birth("a")
    wait_until(lambda: not site.found(ProblemKind.REBIRTH_NEEDED, ProblemKind.UNCHECKED))
