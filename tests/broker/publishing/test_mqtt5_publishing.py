"""Acknowledgements and CONNACK properties for MQTT 5 publishers."""

from pathlib import Path

import pytest

from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient5
from tests.harness import packets5

NO_MATCHING_SUBSCRIBERS = 0x10


def publish(peer: FakeClient5, topic: str, qos: int = 1) -> int:
    """Publish a message and return the reason code of its acknowledgement."""
    (ack,) = peer.send(packets5.publish(topic, b"x", qos=qos, packet_id=1)).acks()
    return ack.reason_code


def test_puback_says_if_there_are_no_subscribers(harness: BrokerHarness) -> None:
    publisher = harness.connect5("p")
    assert publish(publisher, "t") == NO_MATCHING_SUBSCRIBERS
    reader = harness.connect5("r")
    reader.subscribe(("t", 0))
    assert publish(publisher, "t") == 0
    assert publish(publisher, "u") == NO_MATCHING_SUBSCRIBERS
    reader.unsubscribe("t")
    assert publish(publisher, "t") == NO_MATCHING_SUBSCRIBERS


def test_offline_sessions_count_as_subscribers(harness: BrokerHarness) -> None:
    publisher = harness.connect5("p")
    harness.connect5("r", session_expiry_interval=60).send(packets5.subscribe(1, ("t/+", 1))).drop()
    assert publish(publisher, "t/1") == 0
    harness.restart()
    publisher = harness.connect5("p")
    assert publish(publisher, "t/1") == 0
    harness.advance(61)
    assert publish(publisher, "t/1") == NO_MATCHING_SUBSCRIBERS


@pytest.mark.parametrize("name", ["$share/g/t", "$replay/latest/t", "$log/latest/+/t"])
def test_every_kind_of_subscription_counts_as_a_subscriber(harness: BrokerHarness, name: str) -> None:
    harness.connect5("r").subscribe((name, 1))
    assert publish(harness.connect5("p"), "t") == 0


def test_pubrec_does_not_say_if_there_are_no_subscribers(harness: BrokerHarness) -> None:
    assert publish(harness.connect5("p"), "t", qos=2) == 0


def test_each_of_many_messages_gets_its_own_reason_code(harness: BrokerHarness) -> None:
    peer = harness.connect5("p")
    peer.send(b"".join(packets5.publish("t", b"%d" % n, qos=1, packet_id=n) for n in range(1, 4)))
    assert [(ack.packet_id, ack.reason_code) for ack in peer.acks()] == [(n, 0x10) for n in range(1, 4)]


@pytest.mark.parametrize("durability", list(Durability))
@pytest.mark.parametrize("expiry", [0, 60])
def test_a_client_gets_the_pubrec_before_its_own_qos_2_message(
    tmp_path: Path, durability: Durability, expiry: int
) -> None:
    harness = BrokerHarness(tmp_path, ((b"#", "other", durability),))
    peer = harness.connect5("c", session_expiry_interval=expiry)
    peer.subscribe(("t", 2))
    peer.send(packets5.publish("t", b"x", qos=2, packet_id=301))
    assert [first >> 4 for first, _ in peer.take()] == [5, 3]


@pytest.mark.slow
def test_a_message_that_expired_before_it_was_sent_keeps_its_packet_id(harness: BrokerHarness) -> None:
    harness.connect5("s", session_expiry_interval=60).send(packets5.subscribe(1, ("t", 1))).drop()
    publisher = harness.connect5("p")
    for packet_id, seconds in enumerate((1, 100), 1):
        publisher.send(packets5.publish("t", b"x", qos=1, packet_id=packet_id, message_expiry_interval=seconds))
    harness.advance(2)
    back = harness.connect5("s", clean_start=False, session_expiry_interval=60)
    assert [message.packet_id for message in back.drain()] == [2]


def test_connack_lists_the_limits_in_the_order_of_mosquitto(tmp_path: Path) -> None:
    connack = BrokerHarness(tmp_path, receive_maximum=20).connect5("").connack
    assert connack is not None
    names = ["topic_alias_maximum", "assigned_client_identifier", "maximum_packet_size", "receive_maximum"]
    assert list(connack.properties) == names
    assert len(connack.properties["assigned_client_identifier"]) == len("auto-00000000-0000-0000-0000-000000000000")
