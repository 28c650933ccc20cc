"""All nodes give a new subscriber the last retained message, after a delay and after its topic has moved."""

from dataclasses import replace

import pytest

from highway.broker.settings import TopicEntry
from highway.storage import LogSettings
from tests.harness import packets
from tests.jetstream.nodes import Node, add_log

DELAY_S = 600


@pytest.fixture
def delayed(server):
    nodes = [Node(server, delays={"all": DELAY_S * 1000}) for _ in range(2)]
    yield nodes
    for node in nodes:
        node.engine.end()


def retain(topic, payload):
    return packets.publish(topic, payload, retain=True)


def values_at(node):
    client = node.connect(f"s{node.storage.node}").send(packets.subscribe(1, ("#", 0)))
    return {message.topic: message.payload for message in client.drain() if message.retain}


def pass_delay(node):
    node.engine.clock.ahead_s += DELAY_S + 1
    node.follow()
    node.run_timers()


def waiting_at(node):
    return [int.from_bytes(key[-8:], "big") for key, _ in sorted(node.storage.meta.items(b"d/"))]


@pytest.mark.parametrize("end", ["close", "kill"])
def test_a_value_is_set_after_its_delay_although_its_node_has_ended(delayed, end):
    node, other = delayed
    node.connect("p").send(retain("valve", b"closed"))
    getattr(node.engine, end)()
    assert values_at(other) == {}
    pass_delay(other)
    assert values_at(other) == {"valve": b"closed"}
    other.kill()
    other.run_timers()
    assert values_at(other) == {"valve": b"closed"}
    assert waiting_at(other) == []


def test_delayed_values_of_nodes_that_have_not_seen_each_other_have_the_order_of_the_log(delayed):
    node, other = delayed
    first, second = node.connect("p"), other.connect("q")
    for topic in ("plain", "a", "b"):  # three appends in one message of the stream
        first.feed(packets.publish(topic, b"first", retain=topic != "plain"))
    node.settle()
    second.send(packets.publish("plain", b"") + retain("c", b"second") + retain("a", b"second"))
    node.follow()
    assert waiting_at(node) == waiting_at(other) == [1, 2, 4, 5]
    for one in (other, node, node, other):
        pass_delay(one)
        assert values_at(one) == {"a": b"second", "b": b"first", "c": b"second"}
    assert waiting_at(node) == waiting_at(other) == []


def test_a_delayed_value_of_another_node_does_not_replace_a_later_one_in_a_new_log(delayed):
    node, other = delayed
    node.connect("p").send(retain("new/1", b"old"))
    for one in delayed:
        add_log(one)
    other.connect("q").send(retain("new/1", b"new"))
    for one in delayed:
        pass_delay(one)
        assert one.broker.core.retained.get(b"new/1").payload == b"new"


def test_a_value_in_a_new_log_replaces_one_that_a_late_node_has_stored_in_the_former_log(pair):
    node, other = pair
    late, publisher = other.connect("late"), node.connect("p")
    node.storage.change_logs([LogSettings("new")])
    node.broker.reconfigure(replace(node.settings, entries=(TopicEntry(b"new/#", "new"), *node.settings.entries)))
    node.settle()
    late.send(packets.publish("plain", b"") * 9 + retain("new/1", b"old"))
    node.follow()
    publisher.send(retain("new/1", b"new"))
    assert values_at(node) == {"new/1": b"new"}


@pytest.mark.parametrize("knows_of_deletion", [True, False])
def test_a_value_keeps_its_delay_although_its_message_is_deleted(delayed, knows_of_deletion):
    node, other = delayed
    subscriber = other.connect("live").send(packets.subscribe(1, ("#", 0)))
    node.connect("p").send(retain("valve", b"closed"))
    other.follow()
    node.storage.trim("all", 1, lambda _: None)
    node.settle()
    if knows_of_deletion:
        other.follow()
    other.run_timers()
    assert subscriber.payloads() == []
    other.broker.dispatcher.retained.follow(b"r/valve", None)
    assert values_at(other) == {}
    pass_delay(other)
    assert values_at(other) == {"valve": b"closed"}
