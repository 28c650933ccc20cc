"""Catching up costs by the messages that a client has missed, not by the filters that it holds."""

import pytest

from highway.broker.logs.next_messages import MANY_FILTERS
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


@pytest.mark.parametrize("topics", [["a/0"], ["a/0", "b/1", "a/2", "b/3"]], ids=["one log", "two logs"])
@pytest.mark.parametrize("filters", [1000, MANY_FILTERS + 1])
def test_a_subscription_between_messages_costs_the_same_with_many_filters(tmp_path, topics, filters):
    few, many = (calls_of_a_further_subscription(tmp_path / str(count), count, topics) for count in (100, filters))
    assert many < 1.2 * few
