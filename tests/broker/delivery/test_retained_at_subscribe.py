"""Retained messages that meet a SUBSCRIBE which waits for the disk, or which a returning client repeats."""

import pytest

from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient5
from tests.harness import packets, packets5


@pytest.mark.parametrize("is_repeated", [False, True])
@pytest.mark.parametrize("topic", ["state/door", "$state/door"])
def test_a_first_retained_message_arrives_if_it_is_published_before_the_suback(tmp_path, topic, is_repeated):
    harness = BrokerHarness(tmp_path)
    door, office = harness.connect("door"), harness.connect("office", clean=False)
    if is_repeated:
        office.send(packets.subscribe(1, (topic, 1)))
    door.feed(packets.publish("unwritten", b"1"))
    office.feed(packets.subscribe(2, (topic, 1)))
    door.feed(packets.publish(topic, b"open", qos=1, packet_id=1, retain=True))
    harness.settle()
    assert office.payloads() == [b"open"]


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["settle", "restart", "kill"])
@pytest.mark.parametrize("is_interrupted", [False, True])
def test_the_retained_copy_follows_the_message_of_the_session(tmp_path, is_interrupted, stop):
    """A gateway relies on this order to store a command once."""
    harness = BrokerHarness(tmp_path, ((b"#", "other", Durability.SAFE),))
    connect = packets5.connect("gateway", clean_start=False, session_expiry_interval=100, receive_maximum=1)
    subscribe = packets5.subscribe(1, ("door/#", 1))
    FakeClient5(harness, connect).send(subscribe).drop()
    office = harness.connect("office")
    office.send(packets.publish("door/light", b"on", qos=1, packet_id=1))
    office.send(packets.publish("door/lock", b"open", qos=1, packet_id=2, retain=True))
    if is_interrupted:
        FakeClient5(harness, connect + subscribe).drop()
    getattr(harness, stop)()
    received = [(message.payload, message.retain) for message in FakeClient5(harness, connect + subscribe).drain()]
    assert received == [(b"on", False), (b"open", False), (b"open", True)]
