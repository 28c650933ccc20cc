"""Topics that begin with `$` are never logged. Connected subscribers receive them, and they can be retained."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5

BRIDGE_STATE = "$SYS/broker/connection/site7/state"


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    return BrokerHarness(tmp_path)


@pytest.mark.parametrize(
    ("topic", "reason_code"),
    [
        ("$SYS/broker/uptime", 0x87),
        ("$SYS/broker/connection/site7", 0x87),
        ("$SYS/broker/connection/site7/x/state", 0x87),
        ("$share/g/t", 0x87),
        ("$replay/earliest/t", 0x87),
        (BRIDGE_STATE, 0x10),
        ("$x/y", 0x10),
    ],
)
def test_publishing_to_reserved_topics_is_refused_except_bridge_states(
    harness: BrokerHarness, topic: str, reason_code: int
) -> None:
    peer = harness.connect5("c")
    peer.send(packets5.publish(topic, b"x", qos=1, packet_id=1))
    assert [ack.reason_code for ack in peer.acks()] == [reason_code]


def test_a_retained_message_on_a_dollar_topic_survives_a_restart(harness: BrokerHarness) -> None:
    watcher = harness.connect("w").send(packets.subscribe(1, (BRIDGE_STATE, 0)))
    watcher.take()
    harness.connect("bridge").send(packets.publish(BRIDGE_STATE, b"1", qos=1, packet_id=1, retain=True))
    assert [(message.payload, message.retain) for message in watcher.messages()] == [(b"1", False)]
    harness.restart()
    late = harness.connect("late").send(packets.subscribe(1, (BRIDGE_STATE, 0), ("#", 0)))
    assert [(message.topic, message.payload, message.retain) for message in late.messages()] == [
        (BRIDGE_STATE, b"1", True)
    ]
    harness.connect("bridge").send(packets.publish(BRIDGE_STATE, b"", retain=True))
    assert harness.connect("x").send(packets.subscribe(1, (BRIDGE_STATE, 0))).messages() == []


def test_a_qos_2_message_on_a_dollar_topic_is_delivered_once_across_a_crash(harness: BrokerHarness) -> None:
    harness.connect("p", clean=False).send(packets.publish("$x/y", b"once", qos=2, packet_id=7))
    harness.kill()
    watcher = harness.connect("w").send(packets.subscribe(1, ("$x/y", 0)))
    watcher.take()
    again = harness.connect("p", clean=False).send(packets.publish("$x/y", b"once", qos=2, packet_id=7, dup=True))
    assert again.take()[-1] == (0x50, b"\0\7")
    assert watcher.messages() == []


def subscribe_slowly(harness, topic_filter, next_filter):
    """Return a publisher, and a subscriber whose second SUBACK waits for the disk."""
    door = harness.connect("door")
    office = harness.connect("office", clean=False).send(packets.subscribe(1, (topic_filter, 2)))
    office.take()
    door.feed(packets.publish("unwritten", b"1"))
    office.feed(packets.subscribe(2, (next_filter, 2)))
    assert office.take() == []
    return door, office


@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize(
    "filters", [("$x/y", "$x/y"), ("$x/y", "other"), ("other", "$x/y"), ("$share/g/$x/y", "other")], ids=" then ".join
)
def test_messages_that_come_while_a_suback_waits_follow_it(harness, filters, qos):
    """3.1.1 [MQTT-3.8.4-3], 5.0 [MQTT-3.8.4-4]"""
    door, office = subscribe_slowly(harness, *filters)
    for number in (1, 2):
        door.feed(packets.publish("$x/y", b"%d" % number, qos=qos, packet_id=number))
    harness.settle()
    suback, *others = office.take()
    assert suback == (0x90, b"\0\2\2")
    assert [packets.parse_publish(*packet).payload for packet in others] == [b"1", b"2"]


def test_only_a_write_buffer_of_messages_waits_for_a_suback(tmp_path):
    harness = BrokerHarness(tmp_path, write_buffer_bytes=2000)
    door, office = subscribe_slowly(harness, "$x/y", "other")
    door.send(packets.publish("$x/y", bytes(1000)) * 5)
    assert (len(office.messages()), harness.broker.core.counters.dropped_slow) == (2, 3)


def test_a_message_that_waited_for_a_suback_comes_on_the_next_connection(harness):
    door, office = subscribe_slowly(harness, "$x/y", "other")
    door.feed(packets.publish("$x/y", b"1", qos=1, packet_id=1))
    office.drop()
    assert harness.connect("office", clean=False).payloads() == [b"1"]


def test_only_a_write_buffer_of_replies_waits_behind_such_a_message(tmp_path):
    harness = BrokerHarness(tmp_path, write_buffer_bytes=2000)
    harness.connect("p").send(packets.publish("large", bytes(1000)))
    door, office = subscribe_slowly(harness, "$x/y", "other")
    door.feed(packets.publish("$x/y", b"1"))
    office.send(b"".join(packets.subscribe(number, ("$fetch/0/large", 0)) for number in range(3, 8)))
    codes = [body[-1] for first_byte, body in office.take() if first_byte == 0x90]
    assert codes == [2, 0, 0, 0x80, 0x80, 0x80]
