"""MQTT 5 properties, message expiry, clients of different versions, and refused messages."""

from pathlib import Path
from typing import Any

import pytest

from highway.errors import DiskFullError
from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient, FakeClient5
from tests.harness import packets, packets5

FAST, SAFE = Durability.FAST, Durability.SAFE
EXPIRY = {"session_expiry_interval": 3000}
EVERYTHING = {
    "payload_format_indicator": 1,
    "content_type": "text/plain",
    "user_property": [("b", "1"), ("a", "2"), ("b", "1"), ("", "")],
    "response_topic": "answers/here",
    "correlation_data": b"\x00\xff",
}
AS_PAIRS = (
    ("payload_format_indicator", 1),
    ("content_type", "text/plain"),
    ("user_property", ("b", "1")),
    ("user_property", ("a", "2")),
    ("user_property", ("b", "1")),
    ("user_property", ("", "")),
    ("response_topic", "answers/here"),
    ("correlation_data", b"\x00\xff"),
)


def publish(
    harness: BrokerHarness,
    payload: bytes = b"x",
    *,
    topic: str = "t",
    qos: int = 1,
    retain: bool = False,
    **values: Any,
) -> None:
    peer = harness.connect5("publisher")
    peer.send(packets5.publish(topic, payload, qos=qos, packet_id=1, retain=retain, **values)).drop()


def subscribe_and_disconnect(harness: BrokerHarness, qos: int = 1) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t", qos))
    peer.drop()


def reconnect(harness: BrokerHarness, **values: int) -> FakeClient5:
    return harness.connect5("s", clean_start=False, **EXPIRY, **values)


# Properties.


@pytest.mark.slow
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_properties_are_forwarded_unchanged_and_in_order(harness: BrokerHarness, qos: int) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t", qos))
    publish(harness, b"live", qos=qos, retain=True, **EVERYTHING)
    assert peer.message().properties == AS_PAIRS
    if qos:
        peer.drop()
        peer = reconnect(harness)
        again = peer.message()
        assert (again.dup, again.properties) == (True, AS_PAIRS)
    peer.drop()
    publish(harness, b"missed", qos=qos, **EVERYTHING)
    harness.restart()
    assert [m.properties for m in reconnect(harness).messages()][-1] == AS_PAIRS
    other = harness.connect5("o")
    other.subscribe(("t", qos))
    assert other.message().properties == AS_PAIRS, "retained"
    other.subscribe(("$replay/earliest/t", qos))
    assert [m.properties for m in other.messages()] == [AS_PAIRS, AS_PAIRS]


def test_a_request_is_answered_on_its_response_topic(harness: BrokerHarness) -> None:
    asker, answerer = harness.connect5("a"), harness.connect5("b")
    asker.subscribe(("answers/#", 1))
    answerer.subscribe(("ask/time", 1))
    asker.send(
        packets5.publish("ask/time", b"?", qos=1, packet_id=1, response_topic="answers/a", correlation_data=b"42")
    )
    request = answerer.message()
    topic, data = dict(request.properties)["response_topic"], dict(request.properties)["correlation_data"]
    answerer.send(packets5.publish(topic, b"noon", qos=1, packet_id=1, correlation_data=data))
    (answer,) = [m for m in asker.messages() if m.topic == "answers/a"]
    assert (answer.payload, answer.properties) == (b"noon", (("correlation_data", b"42"),))


@pytest.mark.parametrize(("values", "reason_code"), [({"response_topic": "a/+"}, 0x82), ({"response_topic": ""}, 0x82)])
def test_a_response_topic_must_be_a_valid_topic_name(
    harness: BrokerHarness, values: dict[str, Any], reason_code: int
) -> None:
    peer = harness.connect5("p")
    peer.send(packets5.publish("t", b"x", **values))
    assert peer.disconnected_with() == reason_code


def test_the_broker_adds_no_properties_to_a_message(harness: BrokerHarness) -> None:
    peer = harness.connect5("s")
    peer.subscribe(("t", 1))
    publish(harness)
    harness.connect("old").send(packets.publish("t", b"x"))
    assert [m.properties for m in peer.messages()] == [(), ()]


# Message expiry.


def test_an_expired_message_is_skipped(harness: BrokerHarness) -> None:
    subscribe_and_disconnect(harness)
    publish(harness, b"short", message_expiry_interval=10)
    publish(harness, b"long", message_expiry_interval=100)
    publish(harness, b"for ever")
    harness.advance(10)
    got = reconnect(harness).messages()
    assert [(m.payload, m.all("message_expiry_interval")) for m in got] == [(b"long", [90]), (b"for ever", [])]


def test_a_live_message_has_its_full_expiry_interval(harness: BrokerHarness) -> None:
    peer = harness.connect5("s")
    peer.subscribe(("t", 0))
    publish(harness, qos=0, message_expiry_interval=10, user_property=[("a", "b")])
    assert peer.message().properties == (("message_expiry_interval", 10), ("user_property", ("a", "b")))


def test_the_expiry_interval_includes_the_time_of_a_restart(harness: BrokerHarness) -> None:
    subscribe_and_disconnect(harness)
    publish(harness, message_expiry_interval=100)
    harness.advance(30)
    harness.restart()
    harness.advance(30)
    assert reconnect(harness).message().all("message_expiry_interval") == [40]


def test_a_retained_message_expires(harness: BrokerHarness) -> None:
    publish(harness, retain=True, message_expiry_interval=50)
    for seconds, left in ((20, [30]), (20, [10])):
        harness.advance(seconds)
        harness.restart()
        peer = harness.connect5("s")
        peer.subscribe(("t", 0))
        assert peer.message().all("message_expiry_interval") == left
    harness.advance(10)
    peer.subscribe(("t", 0))
    assert peer.messages() == []


def test_a_replay_leaves_out_expired_messages(harness: BrokerHarness) -> None:
    publish(harness, b"a", message_expiry_interval=10)
    publish(harness, b"b", message_expiry_interval=30)
    harness.advance(15)
    peer = harness.connect5("s")
    peer.subscribe(("$replay/earliest/t", 0))
    assert [(m.payload, m.all("message_expiry_interval")) for m in peer.messages()] == [(b"b", [15])]


def test_mqtt_3_1_1_subscribers_get_no_expired_messages(harness: BrokerHarness) -> None:
    harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 1))).drop()
    publish(harness, b"a", message_expiry_interval=10)
    publish(harness, b"b", message_expiry_interval=100, user_property=[("a", "b")])
    harness.advance(15)
    assert [m.payload for m in harness.connect("s", clean=False).messages()] == [b"b"]


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["settle", "restart", "kill"])
@pytest.mark.parametrize("kind", ["logged", "retained", "shared"])
def test_an_expired_qos_1_message_is_not_resent(harness, kind, stop):
    peer = harness.connect5("s", **EXPIRY)
    topic_filter = "$share/g/t/+" if kind == "shared" else "t/+"
    if kind != "retained":
        peer.subscribe((topic_filter, 1))
    publish(harness, b"open", topic="t/a", retain=True, message_expiry_interval=10)
    publish(harness, b"close", topic="t/b", retain=True, message_expiry_interval=100)
    if kind == "retained":
        peer.subscribe((topic_filter, 1))
    assert sorted(peer.payloads()) == [b"close", b"open"]
    harness.advance(20)
    getattr(harness, stop)()

    got = reconnect(harness).messages()
    assert [(one.payload, one.all("message_expiry_interval")) for one in got] == [(b"close", [80])]
    assert harness.broker.core.counters.skipped == {"expired": 1}


def test_a_qos_2_message_that_was_sent_once_does_not_expire(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t", 2))
    publish(harness, qos=2, message_expiry_interval=10)
    first = peer.message()
    peer.drop()
    harness.advance(20)
    harness.restart()
    again = reconnect(harness).message()
    assert (again.packet_id, again.dup, again.all("message_expiry_interval")) == (first.packet_id, True, [0])


def test_a_qos_2_exchange_can_be_completed_after_its_message_expired(harness: BrokerHarness) -> None:
    peer = harness.connect5("p", **EXPIRY)
    peer.send(packets5.publish("t", b"x", qos=2, packet_id=3, message_expiry_interval=1))
    harness.advance(10)
    peer.send(packets5.publish("t", b"x", qos=2, packet_id=3, dup=True, message_expiry_interval=1))
    peer.send(packets5.ack(0x62, 3))
    assert [(ack.first_byte, ack.reason_code) for ack in peer.acks()] == [(0x50, 0), (0x50, 0), (0x70, 0)]


def test_a_clock_that_is_set_back_expires_no_messages(harness: BrokerHarness) -> None:
    subscribe_and_disconnect(harness)
    publish(harness, message_expiry_interval=100)
    harness.clock.step(-50)
    harness.settle()
    assert reconnect(harness).message().all("message_expiry_interval") == [100]


# Different versions.


@pytest.mark.parametrize("qos", [0, 1, 2])
def test_both_versions_receive_messages_of_the_other_live_retained_and_replayed(
    harness: BrokerHarness, qos: int
) -> None:
    old, new = harness.connect("old"), harness.connect5("new", topic_alias_maximum=2)
    old.send(packets.subscribe(1, ("t/#", qos)))
    new.subscribe(("t/#", qos), subscription_identifier=5)
    writer = harness.connect("writer")
    publish(harness, b"new", topic="t/new", qos=qos, retain=True, message_expiry_interval=50, **EVERYTHING)
    writer.send(packets.publish("t/old", b"old", qos=qos, packet_id=1, retain=True))
    as_5 = (("message_expiry_interval", 50), *AS_PAIRS)

    def check(seen_old: list[packets.Message], seen_new: list[packets5.Message], identifier: int) -> None:
        assert sorted((m.topic.removeprefix("$replay/earliest/"), m.payload, m.qos) for m in seen_old) == [
            ("t/new", b"new", qos),
            ("t/old", b"old", qos),
        ]
        assert sorted((m.payload, m.qos, m.identifiers) for m in seen_new) == [
            (b"new", qos, [identifier]),
            (b"old", qos, [identifier]),
        ]
        kept = {
            m.payload: tuple(p for p in m.properties if p[0] not in ("topic_alias", "subscription_identifier"))
            for m in seen_new
        }
        assert kept == {b"new": as_5, b"old": ()}

    check(old.messages(), new.messages(), 5)
    old, new = harness.connect("old"), harness.connect5("new")
    old.send(packets.subscribe(1, ("t/#", qos)))
    new.subscribe(("t/#", qos), subscription_identifier=6)
    check(old.messages(), new.messages(), 6)
    old, new = harness.connect("old"), harness.connect5("new")
    old.send(packets.subscribe(1, ("$replay/earliest/t/#", qos)))
    new.subscribe(("$replay/earliest/t/#", qos), subscription_identifier=7)
    check(old.messages(), new.messages(), 7)


def test_a_session_that_changes_its_version_gets_its_unacknowledged_messages(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t", packets5.option(1, retain_as_published=True)), subscription_identifier=5)
    publish(harness, b"unacknowledged", **EVERYTHING)
    assert len(peer.messages()) == 1
    peer.drop()
    publish(harness, b"missed", **EVERYTHING)
    old = harness.connect("s", clean=False)
    publish(harness, b"live", **EVERYTHING)
    first, *rest = old.take()
    assert first == (0x20, b"\1\0")
    seen = [packets.parse_publish(*one) for one in rest]
    assert [(m.payload, m.dup) for m in seen] == [(b"unacknowledged", True), (b"missed", False), (b"live", False)]
    old.drop()
    again = reconnect(harness).messages()
    assert [m.payload for m in again] == [b"unacknowledged", b"missed", b"live"]
    assert {(*m.identifiers, m.properties[1:]) for m in again} == {(5, AS_PAIRS)}


@pytest.mark.parametrize("qos", [0, 1, 2])
def test_mqtt_3_1_3_1_1_and_5_publishers_can_share_a_topic(harness: BrokerHarness, qos: int) -> None:
    oldest = FakeClient(
        harness,
        "3.1",
        clean=True,
        connect=packets.packet(0x10, packets.text("MQIsdp") + b"\3\2\0\x3c" + packets.text("m")),
    )
    assert oldest.take() == [(0x20, b"\0\0")]
    peers = [oldest, harness.connect("o"), harness.connect5("n")]
    for peer in peers[:2]:
        peer.send(packets.subscribe(1, ("t", qos)))
    peers[2].send(packets5.subscribe(1, ("t", qos)))
    publish(harness, b"payload", qos=qos, **EVERYTHING)
    assert [[m.payload for m in peer.messages()] for peer in peers] == [[b"payload"]] * 3


# Refused messages.


@pytest.fixture
def full(harness: BrokerHarness) -> BrokerHarness:
    """A broker whose disk is full, with a subscriber to all topics."""
    harness.connect5("all").subscribe(("#", 0))
    harness.storage._committer.fail(DiskFullError("no space left"))
    return harness


def free_disk(harness: BrokerHarness) -> None:
    harness.storage._committer.fault = None


def test_a_full_disk_refuses_messages_with_a_reason_code(full: BrokerHarness) -> None:
    peer = full.connect5("p")
    peer.send(packets5.publish("t", b"a", qos=1, packet_id=1) + packets5.publish("t", b"b", qos=2, packet_id=2))
    assert [(ack.first_byte, ack.packet_id, ack.reason_code) for ack in peer.acks()] == [
        (0x40, 1, 0x97),
        (0x50, 2, 0x97),
    ]
    assert not peer.link.closed
    free_disk(full)
    peer.send(packets5.publish("t", b"new", qos=2, packet_id=2))
    assert [(ack.packet_id, ack.reason_code) for ack in peer.acks()] == [(2, 0)]
    assert full.storage.logs["other"].log_end_offset == 1, "the packet id of a refused message is free again"


def test_a_full_disk_ends_the_connection_of_a_qos_0_publisher(full: BrokerHarness) -> None:
    peer = full.connect5("p")
    peer.send(packets5.publish("t", b"a"))
    assert peer.disconnected_with() == 0x97


@pytest.mark.parametrize("qos", [1, 2])
def test_a_full_disk_ends_the_connection_of_a_3_1_1_publisher_which_can_resend_later(
    full: BrokerHarness, qos: int
) -> None:
    message = packets.publish("t", b"a", qos=qos, packet_id=1)
    peer = full.connect("p", clean=False)
    peer.take()
    peer.send(message)
    assert peer.link.closed
    assert peer.take() == []
    free_disk(full)
    peer = full.connect("p", clean=False)
    peer.take()
    peer.send(packets.publish("t", b"a", qos=qos, packet_id=1, dup=True))
    assert peer.take() == [(0x40 if qos == 1 else 0x50, b"\0\1")]
    assert full.storage.logs["other"].log_end_offset == 1


def test_a_full_disk_acknowledges_a_resent_message_that_is_already_stored(harness: BrokerHarness) -> None:
    peer = harness.connect5("p", **EXPIRY)
    peer.send(packets5.publish("t", b"a", qos=2, packet_id=1))
    assert [ack.reason_code for ack in peer.acks()] == [0]
    harness.storage._committer.fail(DiskFullError("no space left"))
    peer.feed(
        packets5.publish("t", b"a", qos=2, packet_id=1, dup=True)
        + packets5.publish("t", b"b", qos=2, packet_id=2, dup=True)
    )
    free_disk(harness)
    peer.send(packets.PINGREQ)
    assert [(ack.packet_id, ack.reason_code) for ack in peer.acks()] == [(1, 0), (2, 0x97)]
    peer.send(
        packets5.publish("t", b"a", qos=2, packet_id=1, dup=True) + packets5.publish("t", b"b", qos=2, packet_id=2)
    )
    assert [(ack.packet_id, ack.reason_code) for ack in peer.acks()] == [(1, 0), (2, 0)]
    assert harness.storage.logs["other"].log_end_offset == 2


def test_properties_that_are_too_large_to_store_end_the_connection(harness: BrokerHarness) -> None:
    pairs = [("k" * 100, "v" * 900)] * 70
    peer = harness.connect5("p")
    peer.send(packets5.publish("t", b"x", qos=1, packet_id=1, user_property=pairs))
    assert peer.disconnected_with() == 0x95
    assert harness.storage.logs["other"].log_end_offset == 0


def test_a_topic_without_a_log_is_refused(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    harness = BrokerHarness(tmp_path, ((b"known/#", "known", FAST),))
    peer = harness.connect5("p")
    peer.send(packets5.publish("other", b"a", qos=1, packet_id=1) + packets5.publish("other", b"b", qos=2, packet_id=2))
    assert [(ack.first_byte, ack.packet_id, ack.reason_code) for ack in peer.acks()] == [
        (0x40, 1, 0x87),
        (0x50, 2, 0x87),
    ]
    assert [(record.getMessage(), record.__dict__["about"]) for record in caplog.records] == [
        ("publish denied: no topic entry matches", {"client": "p", "topic": "other"})
    ] * 2
    for qos in (1, 2):
        old = harness.connect("o", clean=False)
        old.take()
        old.send(packets.publish("other", b"a") + packets.publish("other", b"b", qos=qos, packet_id=1))
        assert (old.link.closed, old.take()) == (True, []), "MQTT 3.1.1 can refuse a message only by closing"
        assert not harness.broker.sessions["o"].received
    assert harness.broker.core.counters.publish_dropped == 6


def test_a_qos_2_message_is_delivered_once_until_it_is_released(harness: BrokerHarness) -> None:
    watcher = harness.connect5("w")
    watcher.subscribe(("t", 2))
    peer = harness.connect5("p", **EXPIRY)
    for _ in range(3):
        peer.send(packets5.publish("t", b"once", qos=2, packet_id=7))
    peer.drop()
    harness.kill()
    watcher = harness.connect5("w")
    watcher.subscribe(("t", 2))
    peer = harness.connect5("p", clean_start=False, **EXPIRY)
    peer.send(packets5.publish("t", b"once", qos=2, packet_id=7, dup=True))
    peer.send(packets5.ack(0x62, 7) + packets5.ack(0x62, 7))
    assert [(ack.first_byte, ack.reason_code) for ack in peer.acks()] == [(0x50, 0), (0x70, 0), (0x70, 0)]
    assert watcher.messages() == []
    peer.send(packets5.publish("t", b"twice", qos=2, packet_id=7, dup=True))
    assert watcher.message().payload == b"twice", "DUP must not matter"


def test_a_repeated_qos_1_message_is_delivered_again_without_dup(harness: BrokerHarness) -> None:
    watcher = harness.connect5("w")
    watcher.subscribe(("t", 1))
    peer = harness.connect5("p")
    for dup in (False, True):
        peer.send(packets5.publish("t", b"x", qos=1, packet_id=7, dup=dup))
    assert [m.dup for m in watcher.messages()] == [False, False]
