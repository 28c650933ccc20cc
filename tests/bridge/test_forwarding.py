"""Forwarding from the log to another Highway: exactly once, in order, through the faults of a bad link."""

import pytest

from tests.harness.log_reader import read_log

pytestmark = pytest.mark.slow


def publish(client, topic, first, count):
    for number in range(first, first + count):
        client.publish(topic, b"%d" % number)


def stored(pair, topic="site7/plant/a"):
    return [record.payload for record in read_log(pair.central.port, "site7/#") if record.topic == topic]


def numbers(count):
    return [b"%d" % number for number in range(count)]


def test_messages_arrive_once_and_in_order(new_pair):
    pair = new_pair()
    publish(pair.gateway.client("device"), "plant/a", 0, 100)
    pair.wait_until_sent()
    assert stored(pair) == numbers(100)


def test_messages_that_were_stored_while_the_link_was_away_are_sent_at_the_connect(new_pair):
    pair = new_pair()
    pair.proxy.refuse()
    publish(pair.gateway.client("device"), "plant/a", 0, 100)
    assert pair.wait_for(lambda status: status["lag_records"] == 100)["state"] != "connected"
    pair.proxy.flow()
    pair.wait_until_sent()
    assert stored(pair) == numbers(100)


@pytest.mark.sampled
@pytest.mark.parametrize("fault", ["reset", "close", "strand"])
def test_each_message_is_stored_once_though_the_link_breaks(new_pair, fault):
    pair = new_pair(ack_timeout="300ms")
    device = pair.gateway.client("device")
    for first in range(0, 1000, 100):
        publish(device, "plant/a", first, 100)
        if fault == "strand":
            pair.proxy.strand()
        else:
            pair.proxy.cut(reset=fault == "reset")
    pair.wait_until_sent()
    assert stored(pair) == numbers(1000)


def test_each_message_is_stored_once_though_both_brokers_are_killed(new_pair):
    pair = new_pair()
    for first in range(0, 600, 100):
        publish(pair.gateway.client("device"), "plant/a", first, 100)
        (pair.gateway if first % 200 else pair.central).restart()
    pair.wait_until_sent()
    assert stored(pair) == numbers(600)
