"""A Sparkplug device that a rebirth leaves out goes offline exactly once."""

import json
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
from tests.sinks.unpack.random_node import crash_before_storing, failure_of, pass_time, settled_states, sink_of

# ruff: noqa: F811  the fixture
pytestmark = [pytest.mark.slow, IGNORE_PGPY]


@pytest.mark.parametrize("seed", seeds(2))
def test_crashes_backlogs_and_seeks_change_no_state_and_lose_no_reading(seed):
    report = failure_of(seed)
    assert not report, f"{report}\n\nTo repeat it: make model KIND=sparkplug SEED={seed} RUNS=1"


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
