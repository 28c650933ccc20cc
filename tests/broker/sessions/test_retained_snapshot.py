"""Retained messages that a new subscription still waits for survive a reconnect and a restart."""

import pytest

from tests.broker.harness import BrokerHarness, FakeClient5
from tests.broker.steps import EXPIRY, reconnect
from tests.harness import packets, packets5


def retain(harness: BrokerHarness, count: int, qos: int = 1, prefix: str = "t/") -> None:
    peer = harness.connect("publisher")
    for number in range(count):
        peer.send(packets.publish(f"{prefix}{number}", b"%d" % number, qos=qos, packet_id=number + 1, retain=True))
    peer.drop()


def subscribed(harness: BrokerHarness, qos: int, **limits: int) -> FakeClient5:
    peer = harness.connect5("s", **EXPIRY, **limits)
    peer.subscribe(("t/#", qos))
    return peer


def test_the_retained_message_of_a_topic_comes_before_those_below_it(harness: BrokerHarness) -> None:
    for prefix in ("t/0/1/0/2/", "t/0/1/", "t/"):
        retain(harness, 1, prefix=prefix)
    peer = harness.connect5("s")
    peer.subscribe(("t/#", 1))
    assert [message.topic for message in peer.drain()] == ["t/0", "t/0/1/0", "t/0/1/0/2/0"]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["restart", "kill"])
@pytest.mark.parametrize("qos", [1, 2])
def test_unsent_retained_messages_are_sent_after_a_restart(harness: BrokerHarness, how: str, qos: int) -> None:
    retain(harness, 8, qos)
    peer = subscribed(harness, qos, receive_maximum=2)
    sent = peer.messages()
    assert len(sent) == 2
    getattr(harness, how)()
    got = reconnect(harness).drain()
    assert {m.payload for m in got} == {b"%d" % number for number in range(8)}
    assert all(m.retain for m in got)
    if qos == 2 or how == "restart":
        assert [(m.packet_id, m.payload, m.dup) for m in got[:2]] == [(m.packet_id, m.payload, True) for m in sent]


@pytest.mark.parametrize("how", ["drop", "restart", "kill"])
def test_retained_messages_are_not_sent_again_after_a_reconnect(harness: BrokerHarness, how: str) -> None:
    retain(harness, 3)
    peer = subscribed(harness, 1)
    assert len(peer.drain()) == 3
    harness.advance(2)
    if how == "drop":
        peer.drop()
    else:
        getattr(harness, how)()
    peer = reconnect(harness)
    assert peer.drain() == []
    retain(harness, 1)
    assert not any(message.retain for message in peer.drain())


@pytest.mark.parametrize("how", ["drop", "restart", "kill"])
def test_a_qos_2_exchange_of_a_retained_message_is_completed_with_its_packet_id(
    harness: BrokerHarness, how: str
) -> None:
    retain(harness, 2, 2)
    peer = subscribed(harness, 2)
    first, second = peer.messages()
    peer.send(packets5.ack(0x50, first.packet_id))
    assert [ack.first_byte for ack in peer.acks()] == [0x62]
    if how == "drop":
        peer.drop()
    else:
        getattr(harness, how)()
    peer = reconnect(harness)
    found = peer.take()
    assert found[0] == (0x62, first.packet_id.to_bytes(2, "big"))
    again = packets5.parse_publish(*found[1])
    assert (again.packet_id, again.topic, again.payload, again.dup, again.retain) == (
        second.packet_id,
        second.topic,
        second.payload,
        True,
        True,
    )


def test_unsent_retained_messages_keep_properties_identifiers_and_expiry(harness: BrokerHarness) -> None:
    peer = harness.connect5("publisher")
    values = {"message_expiry_interval": 100, "user_property": [("a", "1"), ("a", "2")]}
    peer.send(packets5.publish("t/1", b"x", qos=1, packet_id=1, retain=True, **values))
    harness.advance(10)
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t/#", 1), subscription_identifier=9)
    sent = peer.message()
    assert sent.properties == (
        ("subscription_identifier", 9),
        ("message_expiry_interval", 90),
        ("user_property", ("a", "1")),
        ("user_property", ("a", "2")),
    )
    harness.advance(5)
    harness.restart()
    harness.advance(5)
    again = reconnect(harness).message()
    assert again.all("message_expiry_interval") == [80]
    assert (again.dup, again.identifiers, again.all("user_property")) == (True, [9], [("a", "1"), ("a", "2")])


def test_a_waiting_retained_message_that_was_replaced_is_only_delivered_live(harness: BrokerHarness) -> None:
    retain(harness, 3)
    peer = subscribed(harness, 1, receive_maximum=1)
    (first,) = peer.messages()
    news = [("t/2", b"new"), ("t/1", b""), ("t/2", b"newer")]
    harness.connect("p").send(b"".join(packets.publish(topic, payload, retain=True) for topic, payload in news))
    peer.send(packets5.ack(0x40, first.packet_id))
    assert [(m.topic, m.payload, m.retain) for m in peer.drain()] == [(*new, False) for new in news]


def test_subscribing_again_sends_the_current_retained_message(harness: BrokerHarness) -> None:
    retain(harness, 1)
    peer = subscribed(harness, 1)
    harness.connect("p").send(packets.publish("t/0", b"new", retain=True))
    assert [m.payload for m in peer.drain()] == [b"0", b"new"]
    peer.subscribe(("t/#", 1))
    assert [(m.payload, m.retain) for m in peer.drain()] == [(b"new", True)]


def test_an_unsubscribe_cancels_waiting_retained_messages(harness: BrokerHarness) -> None:
    retain(harness, 5)
    peer = subscribed(harness, 1, receive_maximum=1)
    peer.subscribe(("t/4", 1))
    (first,) = peer.messages()
    peer.unsubscribe("t/#")
    peer.send(packets5.ack(0x40, first.packet_id))
    assert [m.topic for m in peer.drain()] == ["t/4"]


def test_subscribing_again_restarts_waiting_retained_messages(harness: BrokerHarness) -> None:
    retain(harness, 3)
    peer = subscribed(harness, 1, receive_maximum=1)
    (first,) = peer.messages()
    peer.subscribe(("t/#", 1))
    peer.send(packets5.ack(0x40, first.packet_id))
    assert sorted(m.topic for m in peer.drain()) == ["t/0", "t/1", "t/2"]


@pytest.mark.parametrize("retain_handling", [1, 2])
def test_a_renewed_subscription_continues_its_retained_messages(harness: BrokerHarness, retain_handling: int) -> None:
    retain(harness, 3)
    peer = subscribed(harness, 1, receive_maximum=1)
    (first,) = peer.messages()
    peer.subscribe(("t/#", 1 | retain_handling << 4), ("other", 1))  # a new filter prevents the fast path
    peer.send(packets5.ack(0x40, first.packet_id))
    assert sorted(m.topic for m in [first, *peer.drain()]) == ["t/0", "t/1", "t/2"]


def test_a_live_message_does_not_overtake_a_retained_qos_2_message(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t/0", 2))
    retain(harness, 1, 2)
    peer.drain()
    peer.feed(packets5.subscribe(1, ("t/#", 2)))
    harness.storage.settle()  # the journal has the SUBSCRIBE, but not the retained message's packet id
    publisher = harness.connect("p")
    publisher.feed_once(packets.publish("t/0", b"newer", retain=True))
    harness.settle()
    values = [m.payload for m in peer.messages()]
    assert values in ([b"0", b"newer"], [b"newer", b"newer"])


def test_retained_messages_stored_without_a_publisher_can_be_read(harness: BrokerHarness) -> None:
    harness.storage.put([(b"r/old", b"\x01\x00\x02" + (1000).to_bytes(8, "big") + b"\x01\x01payload")])
    harness.restart()
    peer = harness.connect5("s")
    peer.subscribe(("old", 1))
    message = peer.message()
    assert (message.payload, message.qos, message.properties) == (b"payload", 1, (("payload_format_indicator", 1),))


@pytest.mark.parametrize("live_count", [1, 200])  # many messages are read as whole batches, which have no arrival order
def test_retained_messages_precede_live_ones_of_the_same_millisecond(harness, live_count):
    retain(harness, 5)
    peer = subscribed(harness, 1, receive_maximum=1)
    harness.connect("plant").send(packets.publish("t/live", b"1") * live_count)
    assert [message.retain for message in peer.drain()] == [True] * 5 + [False] * live_count


@pytest.mark.parametrize("live_count", [1, 200])
def test_retained_messages_precede_live_ones_that_arrive_before_the_suback(harness, live_count):
    retain(harness, 5)
    plant, peer = harness.connect("plant"), harness.connect5("s", **EXPIRY)
    peer.feed(packets5.subscribe(1, ("t/#", 0)))
    plant.send(packets.publish("t/live", b"1") * live_count)
    assert [message.retain for message in peer.drain()] == [True] * 5 + [False] * live_count


@pytest.mark.slow
def test_live_messages_continue_when_the_subscription_with_retained_messages_ends(harness):
    retain(harness, 5)
    peer = subscribed(harness, 1, receive_maximum=1)
    peer.subscribe(("live", 0))
    harness.connect("plant").send(packets.publish("live", b"1"))
    assert [message.topic for message in peer.messages()] == ["t/0"]
    peer.unsubscribe("t/#")
    assert [message.topic for message in peer.messages()] == ["live"]


def test_a_full_window_holds_back_no_message_that_needs_no_packet_id(harness):
    retain(harness, 1)
    retain(harness, 1, prefix="state/")
    peer = subscribed(harness, 1, receive_maximum=1)
    peer.subscribe(("state/#", 0))
    harness.connect("plant").send(packets.publish("state/live", b"1"))
    assert [message.topic for message in peer.messages()] == ["t/0", "state/0", "state/live"]
