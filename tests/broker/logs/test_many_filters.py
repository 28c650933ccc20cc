"""Catching up costs by the messages that a client has missed, not by the filters that it holds."""

import pytest

from highway.broker.logs.next_messages import MANY_FILTERS
from highway.broker.sessions.retained_snapshot import RetainedSnapshot
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.timing import calls_of

ENTRIES = (b"a/#", "a", Durability.BALANCED), (b"#", "other", Durability.BALANCED)


def calls_of_a_further_subscription(directory, filters, topics):
    controller = BrokerHarness(directory, ENTRIES, max_subscriptions=10_000).connect("controller", clean=False)
    controller.send(packets.subscribe(1, *[(f"{'ab'[number % 2]}/{number}", 1) for number in range(filters)]))
    controller.send(packets.publish("a/further", b"") + packets.publish("b/warm", b""))
    readings = b"".join(packets.publish(topic, b"21") for topic in topics)
    calls = calls_of(lambda: controller.send(readings + packets.subscribe(1, ("a/further", 1)) + readings))
    assert [message.topic for message in controller.messages()] == topics * 2
    return calls


@pytest.mark.slow
@pytest.mark.interpreted("counts calls")
@pytest.mark.parametrize("topics", [["a/0"], ["a/0", "b/1", "a/2", "b/3"]], ids=["one log", "two logs"])
@pytest.mark.parametrize("filters", [1000, MANY_FILTERS + 1])
def test_a_subscription_between_messages_costs_the_same_with_many_filters(tmp_path, topics, filters):
    few, many = (calls_of_a_further_subscription(tmp_path / str(count), count, topics) for count in (100, filters))
    assert many < 1.2 * few


def calls_of_a_return(directory, filters):
    harness = BrokerHarness(directory, max_subscriptions=20_000)
    topics = [f"meter/{number}" for number in range(filters)]
    harness.connect("app", clean=False).send(packets.subscribe(1, *[(topic, 0) for topic in topics])).drop()
    harness.connect("meters").send(b"".join(packets.publish(topic, bytes(2000)) for topic in topics[1:]))
    got = []
    calls = calls_of(lambda: got.extend(harness.connect("app", clean=False).drain()))
    assert [message.topic for message in got] == topics[1:]
    return calls


@pytest.mark.interpreted("counts calls")
@pytest.mark.slow
def test_a_return_with_ten_times_the_filters_and_messages_costs_ten_times_as_much(tmp_path):
    few, many = (calls_of_a_return(tmp_path / str(count), count) for count in (300, 3000))
    assert many < 13 * few


@pytest.mark.interpreted("watches the calls of a compiled function")
def test_a_subscribe_whose_filters_take_long_lets_others_run_after_each(tmp_path, monkeypatch):
    harness, turns = BrokerHarness(tmp_path), []
    read_by, sleep = harness.broker.logs.read_by, type(harness.broker.core).sleep

    def read_slowly(subscription):
        harness.clock.advance(0.02)
        return read_by(subscription)

    monkeypatch.setattr(harness.broker.logs, "read_by", read_slowly)
    monkeypatch.setattr(type(harness.broker.core), "sleep", lambda *call: turns.append(None) or sleep(*call))
    app = harness.connect5("app")
    assert app.subscribe(*[(f"dev/+/{number}", 1) for number in range(10)]) == [1] * 10
    assert len(turns) == 9


@pytest.mark.interpreted("counts calls")
def test_the_retained_messages_of_a_wildcard_are_compared_in_several_turns(tmp_path, monkeypatch):
    harness, compared = BrokerHarness(tmp_path), []
    topics = [f"dev/{number}/{'state' if number % 400 == 7 else 'other/state'}" for number in range(1000)]
    harness.connect("office").send(b"".join(packets.publish(topic, b"on", retain=True) for topic in topics))
    next_message = RetainedSnapshot.next

    def count_next(*arguments):
        found = []
        compared.append(calls_of(lambda: found.append(next_message(*arguments))))
        return found[0]

    monkeypatch.setattr(RetainedSnapshot, "next", count_next)
    app = harness.connect("app").send(packets.subscribe(1, ("dev/+/state", 0)))
    assert [message.topic for message in app.drain()] == ["dev/7/state", "dev/407/state", "dev/807/state"]
    assert max(compared) < sum(compared) / 2
