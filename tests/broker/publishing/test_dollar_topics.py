"""Messages of clients on topics that begin with `$` are in a log like all others. The broker's own messages are not."""

from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.settings import TopicEntry
from highway.mqtt import PublishPacket, publish_first_byte
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.broker.steps import numbers_of
from tests.harness import packets, packets5

BRIDGE_STATE = "$SYS/broker/connection/site7/state"


@pytest.mark.slow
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


@pytest.mark.slow
def test_a_qos_2_message_on_a_dollar_topic_is_delivered_once_across_a_crash(harness: BrokerHarness) -> None:
    harness.connect("p", clean=False).send(packets.publish("$x/y", b"once", qos=2, packet_id=7))
    harness.kill()
    watcher = harness.connect("w").send(packets.subscribe(1, ("$x/y", 0)))
    watcher.take()
    again = harness.connect("p", clean=False).send(packets.publish("$x/y", b"once", qos=2, packet_id=7, dup=True))
    assert again.take()[-1] == (0x50, b"\0\7")
    assert watcher.messages() == []


def publish_numbers(harness, topic, numbers, qos=1):
    packet_list = [packets.publish(topic, b"%d" % number, qos=qos, packet_id=number + 1) for number in numbers]
    harness.connect("device").send(b"".join(packet_list))


@pytest.mark.slow
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("topic_filter", ["$aws/+/shadow", "$share/g/$aws/#"])
def test_a_subscriber_with_a_small_window_gets_every_message(tmp_path, topic_filter, qos):
    harness = BrokerHarness(tmp_path, max_inflight=20)
    reader = harness.connect("reader").send(packets.subscribe(1, (topic_filter, qos)))
    publish_numbers(harness, "$aws/pump/shadow", range(100), qos)
    assert numbers_of(reader) == list(range(100))


@pytest.mark.parametrize(
    ("topic_filter", "topic"),
    [("$aws/#", "$aws/a"), ("$share/g/$aws/#", "$aws/a"), ("$SYS/+/connection/#", BRIDGE_STATE)],
)
def test_an_offline_session_gets_messages_and_wills_after_a_restart(harness, topic_filter, topic):
    harness.connect("reader", clean=False).send(packets.subscribe(1, (topic_filter, 1))).drop()
    publish_numbers(harness, topic, range(3))
    harness.unsettled(packets.connect("dying", will=(topic, b"3", 1, False))).send(b"").drop()
    harness.restart()
    assert numbers_of(harness.connect("reader", clean=False)) == [0, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("topic_filter", ["#", "+/a", "$share/g/#"])
def test_wildcards_match_no_dollar_topic_in_the_log_that_they_read(harness, topic_filter):
    live = harness.connect("live").send(packets.subscribe(1, (topic_filter.replace("/g/", "/h/"), 1)))
    harness.connect("away", clean=False).send(packets.subscribe(1, (topic_filter, 1))).drop()
    for number in range(0, 200, 40):
        publish_numbers(harness, "$aws/a", range(number + 1, number + 40))
        publish_numbers(harness, "plant/a", [number])
    wanted = list(range(0, 200, 40))
    assert numbers_of(live) == wanted
    harness.restart()
    assert numbers_of(harness.connect("away", clean=False)) == wanted
    assert numbers_of(harness.connect("late").send(packets.subscribe(1, ("$replay/-5/#", 1)))) == wanted


def test_the_brokers_own_topics_reach_no_log(harness):
    logs = harness.broker.logs
    assert logs.holding([b"$SYS/broker/uptime", b"$SYS/highway/#", b"$gap/#", b"$end/other"]) == set()
    assert logs.holding([b"$SYS/#"]) == logs.holding([b"$aws/#"]) == {logs.feeds["other"]}
    assert logs.topics_of("other") == ["#"]


@pytest.mark.parametrize("is_per_topic", [False, True])
def test_topics_keep_their_order_when_they_move_between_an_entry_and_the_rest(tmp_path, is_per_topic):
    entries = (b"$aws/#", "aws", Durability.FAST), (b"#", "other", Durability.FAST), (b"a", "all", Durability.FAST)
    harness = BrokerHarness(tmp_path, entries, per_topic={"aws": 5} if is_per_topic else {})
    aws, other, _ = harness.settings.entries
    harness.connect("reader", clean=False).send(packets.subscribe(1, ("$aws/+", 1))).drop()
    for number, chosen in enumerate([(other,), (other, aws), (other,), (TopicEntry(b"#", "all"),), (aws, other)]):
        harness.settings = replace(harness.settings, entries=chosen)
        harness.broker.reconfigure(harness.settings)
        publish_numbers(harness, "$aws/a", [number])
    assert harness.broker.logs.find(b"$aws/a").log.name == ("aws/$aws/a" if is_per_topic else "aws")
    harness.restart()
    assert numbers_of(harness.connect("reader", clean=False)) == list(range(5))
    assert numbers_of(harness.connect("late").send(packets.subscribe(1, ("$replay/earliest/$aws/#", 1)))) == [*range(5)]
    assert harness.broker.logs.holding([b"$gap/#"]) == set()


@pytest.mark.slow
@pytest.mark.parametrize("request_filter", ["$replay/earliest/$aws/#", "$log/0/+/$aws/a", "$fetch/0/$aws/a"])
@pytest.mark.parametrize(("allowed", "numbers"), [(b"$aws/#", [7]), (b"#", [])])
def test_reading_the_log_needs_permission_for_the_dollar_topic(tmp_path, request_filter, allowed, numbers):
    live, stored = (
        frozenset({Permission.PUBLISH, Permission.SUBSCRIBE}),
        frozenset({Permission.REPLAY, Permission.FETCH}),
    )
    acl = AclRule(True, live, b"$aws/#"), AclRule(True, stored, allowed)
    harness = BrokerHarness(tmp_path, acl=acl)
    publish_numbers(harness, "$aws/a", [7])
    assert numbers_of(harness.connect("reader").send(packets.subscribe(1, (request_filter, 1)))) == numbers


def publish_own(harness, payload, qos=0):
    harness.broker.dispatcher.publish_own_value(PublishPacket(b"$x/y", publish_first_byte(qos, retain=True), payload))


def subscribe_slowly(harness, topic_filter, next_filter):
    """Return a publisher, and a subscriber whose second SUBACK waits for the disk."""
    door = harness.connect("door")
    office = harness.connect("office", clean=False).send(packets.subscribe(1, (topic_filter, 2)))
    office.take()
    door.feed(packets.publish("unwritten", b"1"))
    office.feed(packets.subscribe(2, (next_filter, 2)))
    assert office.take() == []
    return door, office


@pytest.mark.slow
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


def test_only_a_write_buffer_of_own_messages_waits_for_a_suback(tmp_path):
    harness = BrokerHarness(tmp_path, write_buffer_bytes=2000)
    _, office = subscribe_slowly(harness, "$x/y", "other")
    for _ in range(5):
        publish_own(harness, bytes(1000))
    harness.settle()
    assert (len(office.messages()), harness.broker.core.counters.dropped_slow) == (2, 3)


def test_a_message_that_waited_for_a_suback_comes_on_the_next_connection(harness):
    door, office = subscribe_slowly(harness, "$x/y", "other")
    door.feed(packets.publish("$x/y", b"1", qos=1, packet_id=1))
    office.drop()
    assert harness.connect("office", clean=False).payloads() == [b"1"]


def test_only_a_write_buffer_of_replies_waits_behind_such_a_message(tmp_path):
    harness = BrokerHarness(tmp_path, write_buffer_bytes=2000)
    harness.connect("p").send(packets.publish("large", bytes(1000)))
    _, office = subscribe_slowly(harness, "$x/y", "other")
    publish_own(harness, b"1")
    office.send(b"".join(packets.subscribe(number, ("$fetch/0/large", 0)) for number in range(3, 8)))
    codes = [body[-1] for first_byte, body in office.take() if first_byte == 0x90]
    assert codes == [2, 0, 0, 0x80, 0x80, 0x80]
