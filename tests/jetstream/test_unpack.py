"""Sinks that unpack, in a cluster that loses the node that runs them."""

import random
from types import SimpleNamespace

from highway.cli.console.exits import Exit
from tests.harness.broker_process import wait_until
from tests.harness.http import ask
from tests.harness.publisher import publish_all
from tests.harness.sparkplug import INT16, metric, payload
from tests.sinks.unpack.conftest import ENTRIES, sinks, stored, tags, unpacked, values
from tests.sinks.unpack.edge_node import PLANT, EdgeNode, states


def test_another_node_goes_on_with_each_reading_once_and_with_the_births(new_node):
    rng = random.Random(1)
    both = sinks(["in/tags"]) | {"plant": sinks(["in/spBv1.0/#"], format="sparkplug", to="plant/{node}/{device}")["up"]}
    entries = [*ENTRIES, {"topic": "plant/#", "log": "plant"}]
    owner = new_node(topics=entries, sinks=both).start()
    unpacked(owner)
    other = new_node(topics=entries, sinks=both).start()
    publish_all(other.port, "in/spBv1.0/g/NBIRTH/n", [payload(metric("p", INT16, None, alias=1), time=4)])
    wait_until(lambda: stored(other, ["plant"], "plant/"))
    sent = [dict.fromkeys(rng.sample("abc", 2), number) for number in range(1500)]
    publish_all(other.port, "in/tags", [tags(**one) for one in sent[:1000]])
    wait_until(lambda: values(other))
    owner.kill()

    publish_all(other.port, "in/tags", [tags(**one) for one in sent[1000:]])
    publish_all(other.port, "in/spBv1.0/g/NDATA/n", [payload(metric(None, INT16, -3, alias=1), time=5)])
    unpacked(other)
    assert other.run("sink", "seek", "up", "--to", "earliest").code == 0
    unpacked(other)
    unpacked(other, "plant")
    assert values(other) == {name: [one[name] for one in sent if name in one] for name in "abc"}
    assert stored(other, ["plant"], "plant/") == {"plant/n": [{"online": True}, {"time": 4}, {"p": -3, "time": 5}]}


def test_a_seek_at_another_node_skips_the_backlog_only_on_request(new_node):
    owner = new_node(topics=ENTRIES, sinks=sinks()).start()
    unpacked(owner)
    other = new_node(topics=ENTRIES, sinks=sinks()).start()
    assert other.run("sink", "pause", "up").code == 0
    wait_until(lambda: ask(other, "bridges/up")["state"] == "paused")
    publish_all(other.port, "in/tags", [tags(a=number) for number in range(3)])
    wait_until(lambda: ask(other, "bridges/up")["lag_records"] == 3)

    refused = other.run("sink", "seek", "up", "--to", "-1")
    assert (refused.code, "up to 2 unsent messages" in refused.err) == (Exit.REFUSED, True), refused
    assert other.run("sink", "seek", "up", "--to", "-2", "--skip").code == 0
    assert other.run("sink", "resume", "up").code == 0
    unpacked(other)
    assert values(other) == {"a": [1, 2]}


def test_a_device_that_a_rebirth_left_out_goes_offline_once_after_a_failover(new_node):
    owner = new_node(**PLANT).start()
    unpacked(owner, "plant")
    other = new_node(**PLANT).start()
    node = EdgeNode(SimpleNamespace(running=other))
    node.birth("a", "b")
    node.birth("a")
    wait_until(lambda: states(other).get("a") == [True, True])
    wait_until(lambda: ask(other, "devices?topic=out/n/a")["devices"])
    assert ask(other, "devices?topic=out/n/a")["devices"][0]["online"] is None  # a sink has no connection
    owner.kill()

    wait_until(lambda: states(other).get("b") == [True, False], timeout=120, every=0.5)
    node.send("NDEATH")
    assert other.run("sink", "seek", "plant", "--to", "earliest").code == 0
    unpacked(other, "plant")
    assert states(other) == {"a": [True, True, False], "b": [True, False]}
