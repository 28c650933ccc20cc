"""MQTT 5 receive maximum, maximum packet size and topic aliases in both directions, and the order of messages."""

import itertools
from pathlib import Path

import pytest

from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient
from tests.broker.steps import EXPIRY, reconnect
from tests.harness import packets, packets5

FAST, BALANCED, SAFE = Durability.FAST, Durability.BALANCED, Durability.SAFE


def publish(harness: BrokerHarness, topic: str, *payloads: bytes, qos: int = 1) -> None:
    peer = harness.connect("publisher")
    peer.send(b"".join(packets.publish(topic, p, qos=qos, packet_id=n) for n, p in enumerate(payloads, 1)))
    peer.drop()


def numbered(first: int, last: int) -> list[bytes]:
    return [b"m%d" % number for number in range(first, last + 1)]


def payloads(messages: list[packets5.Message]) -> list[bytes]:
    return [message.payload for message in messages]


def subscribe_and_disconnect(harness: BrokerHarness, topic_filter: str = "t/#", qos: int = 1, **limits: int) -> None:
    """Create an offline session `s` with a subscription."""
    peer = harness.connect5("s", **EXPIRY, **limits)
    peer.subscribe((topic_filter, qos))
    peer.drop()


# Receive maximum.


def test_the_receive_maximum_of_the_client_is_respected(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", receive_maximum=3)
    peer.subscribe(("t", 2))
    publish(harness, "t", *numbered(0, 9), qos=2)
    waiting = peer.messages()
    assert payloads(waiting) == numbered(0, 2)
    peer.send(packets5.ack(0x50, waiting[0].packet_id))
    assert [ack.first_byte for ack in peer.acks()] == [0x62]
    assert peer.messages() == [], "a PUBREC must not open the window"
    peer.send(packets5.ack(0x70, waiting[0].packet_id))
    (fourth,) = peer.messages()
    assert fourth.payload == b"m3"
    peer.send(packets5.ack(0x50, waiting[1].packet_id, 0x80))
    assert payloads(peer.messages()) == [b"m4"], "a refused message ends its exchange"


@pytest.mark.slow
def test_a_full_window_does_not_delay_qos_0_messages_and_answers(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", receive_maximum=1)
    peer.subscribe(("t", 1))
    publish(harness, "t", *numbered(0, 4))
    assert len(peer.messages()) == 1
    assert peer.subscribe(("u", 0)) == [0]
    peer.send(packets.PINGREQ)
    assert peer.take() == [(0xD0, b"")]
    peer.send(packets5.publish("x", b"y", qos=1, packet_id=9))
    assert [ack.packet_id for ack in peer.acks()] == [9]
    assert peer.unsubscribe("u") == [0]


def test_each_connection_starts_with_its_full_receive_maximum(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", **EXPIRY, receive_maximum=1)
    peer.subscribe(("t", 1))
    publish(harness, "t", b"m0")
    assert payloads(peer.messages()) == [b"m0"]
    peer.drop()
    publish(harness, "t", *numbered(1, 4))
    peer = reconnect(harness, receive_maximum=4)
    first = peer.messages()
    assert payloads(first) == numbered(0, 3)
    assert [message.dup for message in first] == [True, False, False, False]
    for message in first:
        peer.send(packets5.ack(0x40, message.packet_id))
    assert payloads(peer.drain()) == [b"m4"]


@pytest.mark.parametrize("qos", [1, 2])
def test_a_receive_maximum_below_the_number_of_unacknowledged_messages_is_respected(
    harness: BrokerHarness, qos: int
) -> None:
    peer = harness.connect5("s", **EXPIRY, receive_maximum=8)
    peer.subscribe(("t", qos))
    publish(harness, "t", *numbered(0, 11), qos=qos)
    sent = peer.messages()
    assert len(sent) == 8
    peer.drop()
    peer = reconnect(harness, receive_maximum=2)
    again = peer.messages()
    assert payloads(again) == numbered(0, 1)
    assert [message.packet_id for message in again] == [message.packet_id for message in sent[:2]]
    for message in again:
        peer.send(packets5.ack(0x40 if qos == 1 else 0x50, message.packet_id))
        if qos == 2:
            peer.send(packets5.ack(0x70, message.packet_id))
    rest = peer.drain()
    assert payloads(rest) == numbered(2, 11)
    assert [message.dup for message in rest] == [True] * 6 + [False] * 4


def test_packet_ids_in_use_are_skipped_when_they_wrap(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", receive_maximum=5)
    peer.subscribe(("t", 1))
    session = harness.broker.sessions["s"]
    publish(harness, "t", b"held")
    (held,) = peer.messages()
    session.inflight.next_id = 65_534
    publish(harness, "t", *numbered(0, 3))
    ids = [message.packet_id for message in peer.messages()]
    assert ids == [65_534, 65_535, 2, 3]
    assert held.packet_id == 1


def publishes(qos: int, first: int, last: int, *, topic: str = "t", dup: bool = False) -> bytes:
    return b"".join(packets5.publish(topic, b"", qos=qos, packet_id=n, dup=dup) for n in range(first, last + 1))


@pytest.mark.slow
def test_the_receive_maximum_of_the_broker_defaults_to_65535(harness: BrokerHarness) -> None:
    peer = harness.connect5("p")
    assert "receive_maximum" not in peer.connack.properties, "no value means 65,535"
    peer.send(publishes(2, 1, 65_535))
    assert len(peer.acks()) == 65_535
    peer.send(publishes(2, 9, 9, dup=True))
    assert [ack.reason_code for ack in peer.acks()] == [0]
    peer.send(publishes(1, 9, 9))
    assert peer.disconnected_with() == 0x93


@pytest.mark.parametrize("qos", [1, 2])
def test_a_client_that_exceeds_the_receive_maximum_of_the_broker_is_disconnected(tmp_path: Path, qos: int) -> None:
    harness = BrokerHarness(tmp_path, ((b"#", "safe", SAFE),), receive_maximum=5)
    peer = harness.connect5("p")
    for _ in range(3):
        peer.send(publishes(qos, 1, 5))
        assert len(peer.acks()) == 5
        if qos == 2:
            peer.send(b"".join(packets5.ack(0x62, n) for n in range(1, 6)))
            assert len(peer.acks()) == 5
    peer.send(publishes(qos, 1, 3) + publishes(qos, 4, 6, topic="u"))
    *acks, last = peer.take()
    assert (peer.link.closed, packets5.parse_disconnect(*last)[0]) == (True, 0x93)
    assert 3 <= len(acks) <= 5, "messages within the limit may be stored"
    assert harness.storage.logs["safe"].log_end_offset == 15 + len(acks)


def test_the_receive_maximum_counts_qos_1_and_2_but_not_qos_0(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, receive_maximum=5)
    peer = harness.connect5("p")
    peer.send(publishes(2, 1, 4) + packets5.publish("t", b"") * 20 + publishes(1, 5, 5) + publishes(1, 5, 5))
    assert peer.disconnected_with() == 0x93


def test_the_receive_maximum_does_not_count_resent_messages_or_clients_before_mqtt_5(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, receive_maximum=5)
    peer = harness.connect5("p")
    peer.send(publishes(2, 1, 5))
    for _ in range(3):
        peer.send(publishes(2, 1, 5, dup=True))
    assert len(peer.acks()) == 20
    old = harness.connect("o")
    old.take()
    old.send(b"".join(packets.publish("t", b"", qos=2, packet_id=n) for n in range(1, 50)))
    assert len(old.take()) == 49


def test_each_connection_of_a_publisher_starts_with_the_full_receive_maximum(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, receive_maximum=5)
    harness.connect5("p", **EXPIRY).send(publishes(2, 1, 5)).drop()
    peer = harness.connect5("p", clean_start=False, **EXPIRY)
    peer.send(publishes(2, 1, 2, dup=True) + publishes(2, 11, 13))  # 3 to 5 have their PUBREC
    assert len(peer.acks()) == 5
    peer.send(b"".join(packets5.ack(0x62, n) for n in (3, 4, 5, 1)) + publishes(2, 14, 14))
    assert [ack.first_byte for ack in peer.acks()] == [0x70] * 4 + [0x50]
    peer.send(publishes(2, 15, 15))
    assert peer.disconnected_with() == 0x93


# Maximum packet size.


def of_size(size: int, topic: str = "t") -> bytes:
    """Return a payload with which a QoS 1 PUBLISH to `topic` without properties has `size` bytes."""
    payload = bytes(size - 2 - 2 - len(topic) - 2 - 1)
    assert len(packets5.publish(topic, payload, qos=1, packet_id=1)) == size
    return payload


def test_messages_above_the_maximum_packet_size_are_skipped(harness: BrokerHarness) -> None:
    subscribe_and_disconnect(harness, "t", maximum_packet_size=100)
    publish(harness, "t", b"first", bytes(5000), b"third")
    peer = reconnect(harness, maximum_packet_size=100)
    assert payloads(peer.drain()) == [b"first", b"third"]
    assert harness.broker.core.counters.publish_dropped == 1
    peer.drop()
    assert payloads(reconnect(harness, maximum_packet_size=100).messages()) == [], "skipped messages come again"


@pytest.mark.parametrize("live", [True, False], ids=["live", "missed"])
def test_a_message_of_exactly_the_maximum_packet_size_is_delivered(harness: BrokerHarness, *, live: bool) -> None:
    if not live:
        subscribe_and_disconnect(harness, "t", maximum_packet_size=100)
        publish(harness, "t", of_size(101), of_size(100), of_size(99))
    peer = harness.connect5("s", clean_start=live, **EXPIRY, maximum_packet_size=100)
    if live:
        peer.subscribe(("t", 1))
        publish(harness, "t", of_size(101), of_size(100), of_size(99))
    assert [message.size for message in peer.messages()] == [100, 99]


def test_subscription_identifiers_count_towards_the_packet_size(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", maximum_packet_size=200)
    levels = [(first, second, third) for first in "a+" for second in "b+" for third in "c+"]
    for number, parts in enumerate([*levels, *((*parts, "#") for parts in levels)]):
        peer.subscribe(("/".join(parts), 0), subscription_identifier=200_000_000 + number)
    publish(harness, "a/b/c", *(bytes(length) for length in range(100, 130)), qos=0)
    got = peer.messages()
    assert max(message.size for message in got) == 200
    assert {len(message.identifiers) for message in got} == {16}
    assert 0 < len(got) < 30


def test_resent_messages_respect_the_maximum_packet_size_of_the_new_connection(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t", 1))
    publish(harness, "t", b"small", bytes(1000), b"also small")
    assert len(peer.messages()) == 3
    peer.drop()
    peer = reconnect(harness, maximum_packet_size=100, receive_maximum=1)
    assert payloads(peer.drain()) == [b"small", b"also small"]
    publish(harness, "t", b"new")
    assert payloads(peer.drain()) == [b"new"]


def test_a_retained_message_above_the_maximum_packet_size_is_skipped(harness: BrokerHarness) -> None:
    for name, size in (("a", 10), ("b", 500), ("c", 10)):
        harness.connect("p").send(packets.publish(f"t/{name}", bytes(size), retain=True))
    peer = harness.connect5("s", maximum_packet_size=100)
    peer.subscribe(("t/#", 1))
    assert [message.topic for message in peer.messages()] == ["t/a", "t/c"]


def test_answers_respect_the_maximum_packet_size(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", maximum_packet_size=40)
    peer.send(packets5.subscribe(1, ("$replay/nonsense/t", 0)))
    (answer,) = peer.take()
    assert packets5.parse_suback(*answer) == (1, [0x8F], {}), "the reason string is left out"
    many = [(f"t/{number}", 0) for number in range(60)]
    peer.send(packets5.subscribe(2, *many))
    assert peer.take() == [], "a SUBACK that is too large is not sent"
    peer.send(packets5.unsubscribe(3, *(name for name, _ in many)))
    assert peer.take() == []
    peer.send(packets.PINGREQ)
    assert peer.take() == [(0xD0, b"")]


def test_a_packet_above_the_maximum_packet_size_of_the_broker_ends_the_connection(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, max_packet_bytes=1000)
    peer = harness.connect5("s")
    assert peer.connack.properties["maximum_packet_size"] == 1000
    exact = packets5.publish("t", bytes(1000 - 3 - 3 - 2 - 1), qos=1, packet_id=1)
    assert len(exact) == 1000
    peer.send(exact)
    assert [ack.packet_id for ack in peer.acks()] == [1]
    peer.send(packets5.publish("t", bytes(1000 - 3 - 3 - 2), qos=1, packet_id=2))
    assert peer.disconnected_with() == 0x95


# Topic aliases.


def test_a_topic_name_is_sent_once_and_then_replaced_by_its_alias(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", topic_alias_maximum=1)
    peer.subscribe(("t/#", 0))
    publish(harness, "t/1", b"a", qos=0)
    publish(harness, "t/2", b"b", qos=0)
    publish(harness, "t/1", b"c", b"d", qos=0)
    got = peer.messages()
    assert [(m.topic, m.all("topic_alias"), m.payload) for m in got] == [
        ("t/1", [1], b"a"),
        ("t/2", [], b"b"),  # no alias is left
        ("", [1], b"c"),
        ("", [1], b"d"),
    ]


def test_catching_up_uses_the_aliases_of_the_connection(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", topic_alias_maximum=1)
    peer.subscribe(("t/#", 2))
    publish(harness, "t/1", b"live")
    peer.link.congested = True
    publish(harness, "t/1", b"behind", b"further")
    publish(harness, "t/2", b"no alias left")
    peer.link.congested = False
    peer.client.write_buffer_drained()
    harness.settle()
    got = peer.messages()
    assert [(m.topic, m.all("topic_alias"), m.payload) for m in got] == [
        ("t/1", [1], b"live"),
        ("", [1], b"behind"),
        ("", [1], b"further"),
        ("t/2", [], b"no alias left"),
    ]


@pytest.mark.parametrize("qos", [0, 1, 2])
def test_no_aliases_are_used_unless_the_client_allows_them(harness: BrokerHarness, qos: int) -> None:
    peer = harness.connect5("s")
    peer.subscribe(("t", qos))
    publish(harness, "t", b"a", b"b", qos=qos)
    assert [(m.topic, m.properties) for m in peer.drain()] == [("t", ()), ("t", ())]


@pytest.mark.parametrize("qos", [0, 1])
def test_topic_aliases_end_with_the_connection(harness: BrokerHarness, qos: int) -> None:
    peer = harness.connect5("s", **EXPIRY, topic_alias_maximum=5)
    peer.subscribe(("t", qos))
    publish(harness, "t", b"a", qos=qos)
    publish(harness, "t", b"b", qos=qos)
    assert [message.topic for message in peer.drain()] == ["t", ""]
    peer.drop()
    publish(harness, "t", b"c", qos=qos)
    peer = reconnect(harness, topic_alias_maximum=5)
    publish(harness, "t", b"d", qos=qos)
    publish(harness, "t", b"e", qos=qos)
    assert [message.topic for message in peer.drain()] == ["t", "", ""]
    peer.drop()
    peer = reconnect(harness)
    publish(harness, "t", b"f", qos=qos)
    assert [message.topic for message in peer.drain()] == ["t"]


def test_messages_are_resent_with_the_aliases_of_the_new_connection(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", **EXPIRY, topic_alias_maximum=5)
    peer.subscribe(("t", 1))
    publish(harness, "t", b"a")
    publish(harness, "t", b"b")
    assert [message.topic for message in peer.messages()] == ["t", ""]
    peer.drop()
    assert [message.topic for message in reconnect(harness, topic_alias_maximum=5).messages()] == ["t", ""]
    assert [message.topic for message in reconnect(harness).messages()] == ["t", "t"]


def test_a_publisher_can_use_and_redefine_every_alias_up_to_the_maximum(harness: BrokerHarness) -> None:
    watcher = harness.connect5("w")
    watcher.subscribe(("#", 0))
    peer = harness.connect5("p")
    for alias in range(1, 11):
        peer.send(packets5.publish(f"t/{alias}", b"", topic_alias=alias))
    peer.send(packets5.publish("", b"x", topic_alias=10))
    peer.send(packets5.publish("u", b"y", topic_alias=10) + packets5.publish("", b"z", topic_alias=10))
    got = watcher.messages()
    assert [message.topic for message in got] == [*(f"t/{alias}" for alias in range(1, 11)), "t/10", "u", "u"]
    assert all(message.properties == () for message in got), "an alias must not be forwarded"


@pytest.mark.parametrize(
    ("topic", "alias", "reason_code"), [("t", 11, 0x94), ("t", 0, 0x94), ("", 3, 0x82), ("", None, 0x82)]
)
def test_an_invalid_alias_ends_the_connection(
    harness: BrokerHarness, topic: str, alias: int | None, reason_code: int
) -> None:
    peer = harness.connect5("p")
    values = {} if alias is None else {"topic_alias": alias}
    peer.send(packets5.publish(topic, b"x", **values))
    assert peer.disconnected_with() == reason_code
    assert harness.storage.logs["other"].log_end_offset == 0


def test_aliases_of_a_publisher_end_with_its_connection(harness: BrokerHarness) -> None:
    harness.connect5("p", **EXPIRY).send(packets5.publish("t", b"x", topic_alias=1)).drop()
    peer = harness.connect5("p", clean_start=False, **EXPIRY)
    peer.send(packets5.publish("", b"x", topic_alias=1))
    assert peer.disconnected_with() == 0x82


# Acknowledgements.


@pytest.mark.parametrize(("qos", "first_byte"), [(1, 0x50), (1, 0x70), (2, 0x40), (2, 0x70)])
def test_an_acknowledgement_of_the_wrong_type_ends_the_connection(
    harness: BrokerHarness, qos: int, first_byte: int
) -> None:
    peer = harness.connect5("s")
    peer.subscribe(("t", qos))
    publish(harness, "t", b"x", qos=qos)
    peer.send(packets5.ack(first_byte, peer.message().packet_id))
    assert peer.disconnected_with() == 0x82


@pytest.mark.parametrize("version", ["3.1.1", "5.0"])
def test_acknowledgements_of_unknown_packet_ids_are_answered_and_have_no_effect(
    harness: BrokerHarness, version: str
) -> None:
    peer: FakeClient = harness.connect("s") if version == "3.1.1" else harness.connect5("s")
    peer.take()
    peer.send(packets.ack(0x40, 9) + packets.ack(0x50, 9) + packets.ack(0x62, 9) + packets.ack(0x70, 9))
    assert peer.take() == [(0x62, b"\0\t"), (0x70, b"\0\t")]
    peer.send(packets.PINGREQ)
    assert peer.take() == [(0xD0, b"")]


@pytest.mark.parametrize(("qos", "first_byte"), [(1, 0x40), (2, 0x50)])
def test_a_message_that_the_client_refused_is_not_resent(harness: BrokerHarness, qos: int, first_byte: int) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t", qos))
    publish(harness, "t", b"refused", b"taken", qos=qos)
    first, _ = peer.messages()
    peer.send(packets5.ack(first_byte, first.packet_id, 0x97)).drop()
    peer = reconnect(harness)
    assert payloads(peer.drain()) == [b"taken"]
    peer.drop()
    harness.restart()
    assert reconnect(harness).messages() == []


def test_acknowledgements_keep_the_order_of_messages_with_different_durability_and_reason_codes(tmp_path: Path) -> None:
    harness = BrokerHarness(
        tmp_path, ((b"safe", "safe", SAFE), (b"balanced", "balanced", BALANCED), (b"fast", "fast", FAST))
    )
    harness.connect5("w").subscribe(("#", 0))
    peer = harness.connect5("p")
    topics = ["safe", "fast", "balanced", "nobody/takes/it", "fast", "safe", "fast"]
    for packet_id, topic in enumerate(topics, 1):
        peer.feed(packets5.publish(topic, b"x", qos=1, packet_id=packet_id))
    peer.feed(packets.PINGREQ)
    harness.settle()
    found = peer.take()
    assert [int.from_bytes(body[:2], "big") for first, body in found if first == 0x40] == list(range(1, 8))
    assert [body[2] for first, body in found if first == 0x40 and len(body) > 2] == [0x87]
    assert found[-1] == (0xD0, b"")


def test_pubrels_have_the_order_of_their_pubrecs(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t", 2))
    publish(harness, "t", *numbered(0, 4), qos=2)
    ids = [message.packet_id for message in peer.messages()]
    order = [ids[2], ids[0], ids[4], ids[1], ids[3]]
    peer.send(b"".join(packets5.ack(0x50, packet_id) for packet_id in order))
    assert [ack.packet_id for ack in peer.acks()] == order


# Order.


def test_messages_stay_in_order_while_a_subscriber_falls_behind_and_catches_up(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", **EXPIRY, receive_maximum=7, topic_alias_maximum=2)
    peer.subscribe(("t", 1))
    count = itertools.count()
    got: list[bytes] = []
    for step in range(30):
        publish(harness, "t", *(b"%d" % next(count) for _ in range(step % 5 + 1)))
        if step % 4 == 0:
            peer.link.congested = True
        elif step % 4 == 2:
            peer.link.congested = False
            peer.client.write_buffer_drained()
            harness.settle()
        if step % 7 == 6:
            got += payloads(peer.drain())
    peer.link.congested = False
    peer.client.write_buffer_drained()
    harness.settle()
    got += payloads(peer.drain())
    assert got == [b"%d" % number for number in range(next(count))]
