"""MQTT 5 subscription options, subscription identifiers, and the codes of SUBACK and UNSUBACK."""

from pathlib import Path

import pytest

from highway.broker.connections.subscribe_operation import TURN_FILTERS
from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient5
from tests.harness import packets, packets5
from tests.harness.packets5 import option

FAST, SAFE = Durability.FAST, Durability.SAFE
EXPIRY = {"session_expiry_interval": 300}


def publish(harness: BrokerHarness, topic: str, *payloads: bytes, qos: int = 1, retain: bool = False) -> None:
    peer = harness.connect5("publisher")
    peer.send(
        b"".join(
            packets5.publish(topic, payload, qos=qos, packet_id=number, retain=retain)
            for number, payload in enumerate(payloads, 1)
        )
    )
    peer.drop()


def reconnect(harness: BrokerHarness, client_id: str = "s", **settings: int) -> FakeClient5:
    peer = harness.connect5(client_id, clean_start=False, **{**EXPIRY, **settings})
    assert peer.connack.session_present
    return peer


# Subscription identifiers.


def test_one_copy_carries_the_identifiers_of_all_matching_subscriptions(harness: BrokerHarness) -> None:
    harness.connect5("other").subscribe(("t/1", 1), subscription_identifier=1)
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t/#", 0), subscription_identifier=2)
    peer.subscribe(("t/1", 1), subscription_identifier=3)
    peer.subscribe(("t/+", 0))
    publish(harness, "t/1", b"live")
    publish(harness, "t/2", b"the other")
    first, second = peer.messages()
    assert (first.payload, first.qos, first.identifiers) == (b"live", 1, [2, 3])
    assert (second.payload, second.qos, second.identifiers) == (b"the other", 0, [2])
    peer.drop()
    publish(harness, "t/1", b"missed")
    again, missed = reconnect(harness).messages()
    assert (again.payload, again.dup, again.identifiers) == (b"live", True, [2, 3])
    assert (missed.payload, missed.dup, missed.identifiers) == (b"missed", False, [2, 3])


def test_subscription_identifiers_survive_a_restart(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t/#", 1), subscription_identifier=268_435_455)
    peer.drop()
    publish(harness, "t/1", b"x")
    harness.restart()
    assert reconnect(harness).message().identifiers == [268_435_455]


def test_a_retained_message_carries_the_identifier_of_its_subscription(
    harness: BrokerHarness,
) -> None:
    publish(harness, "t/1", b"kept", retain=True)
    peer = harness.connect5("s")
    peer.send(packets5.subscribe(1, ("t/#", 0), ("t/1", 1), subscription_identifier=7))
    got = peer.messages()
    assert [(m.payload, m.retain, m.identifiers) for m in got] == [(b"kept", True, [7])] * 2
    assert {m.qos for m in got} == {0, 1}, "each filter gets its own copy"


def test_a_replay_carries_its_own_identifier(harness: BrokerHarness) -> None:
    publish(harness, "t/1", b"a", b"b")
    peer = harness.connect5("s")
    peer.subscribe(("$replay/earliest/t/#", 1), subscription_identifier=4)
    assert [(m.payload, m.identifiers) for m in peer.messages()] == [(b"a", [4]), (b"b", [4])]
    publish(harness, "t/1", b"c")
    assert [(m.payload, m.identifiers) for m in peer.messages()] == [(b"c", [4])]


def test_subscribing_again_replaces_the_identifier(harness: BrokerHarness) -> None:
    peer = harness.connect5("s")
    peer.subscribe(("t", 0), subscription_identifier=1)
    publish(harness, "t", b"a")
    peer.subscribe(("t", 0), subscription_identifier=2)
    publish(harness, "t", b"b")
    peer.subscribe(("t", 0))
    publish(harness, "t", b"c")
    peer.unsubscribe("t")
    publish(harness, "t", b"d")
    assert [(m.payload, m.identifiers) for m in peer.messages()] == [(b"a", [1]), (b"b", [2]), (b"c", [])]


@pytest.mark.parametrize("raw", [b"\x02\x0b\x00", b"\x04\x0b\x01\x0b\x02"], ids=["zero", "two"])
def test_invalid_subscription_identifiers_end_the_connection(harness: BrokerHarness, raw: bytes) -> None:
    peer = harness.connect5("s")
    peer.send(packets.packet(0x82, b"\0\1" + raw + packets.text("t") + b"\0"))
    assert peer.disconnected_with() == 0x82


def test_a_publish_with_a_subscription_identifier_ends_the_connection(harness: BrokerHarness) -> None:
    peer = harness.connect5("s")
    peer.send(packets5.publish("t", b"x", subscription_identifier=1))
    assert peer.disconnected_with() == 0x82
    assert harness.storage.logs["other"].log_end_offset == 0


# No Local.


def test_no_local_leaves_out_the_client_s_own_live_messages(harness: BrokerHarness) -> None:
    peer, other = harness.connect5("s"), harness.connect5("o")
    peer.subscribe(("t/#", option(1, no_local=True)))
    other.subscribe(("t/#", option(1, no_local=True)))
    for qos in (0, 1, 2):
        peer.send(packets5.publish("t/1", b"%d" % qos, qos=qos, packet_id=qos + 1))
    assert [m.payload for m in other.messages()] == [b"0", b"1", b"2"]
    assert peer.messages() == []
    publish(harness, "t/1", b"theirs")
    assert [m.payload for m in peer.messages()] == [b"theirs"]


def test_no_local_does_not_affect_another_matching_subscription(harness: BrokerHarness) -> None:
    peer = harness.connect5("s")
    peer.subscribe(("t/#", option(2, no_local=True)), subscription_identifier=1)
    peer.subscribe(("t/1", 0), subscription_identifier=2)
    peer.send(packets5.publish("t/1", b"mine", qos=1, packet_id=1))
    publish(harness, "t/1", b"theirs")
    assert [(m.payload, m.qos, m.identifiers) for m in peer.messages()] == [(b"mine", 0, [2]), (b"theirs", 1, [1, 2])]


def test_a_resent_own_message_has_no_identifier_of_a_subscription_with_no_local(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t/#", option(1, no_local=True)), subscription_identifier=1)
    peer.subscribe(("t/1", 1), subscription_identifier=2)
    peer.send(packets5.publish("t/1", b"mine", qos=1, packet_id=1))
    assert [(m.payload, m.identifiers) for m in peer.messages()] == [(b"mine", [2])]
    peer.drop()
    assert [(m.payload, m.dup, m.identifiers) for m in reconnect(harness).messages()] == [(b"mine", True, [2])]


@pytest.mark.parametrize("restart", [False, True])
def test_no_local_applies_to_messages_from_the_log(harness: BrokerHarness, *, restart: bool) -> None:
    peer = harness.connect5("s", **EXPIRY)
    witness = harness.connect5("w", **EXPIRY)
    peer.subscribe(("t", option(1, no_local=True)))
    witness.subscribe(("t", 1))
    peer.link.congested = True  # makes it read from the log
    values = {"user_property": [("a", "b")], "message_expiry_interval": 60}
    peer.send(packets5.publish("t", b"mine", qos=1, packet_id=1, **values))
    publish(harness, "t", b"theirs")
    peer.drop()
    witness.drop()
    if restart:
        harness.restart()
    assert [m.payload for m in reconnect(harness).messages()] == [b"theirs"]
    mine, theirs = reconnect(harness, "w").messages()
    assert (mine.payload, mine.dup, theirs.payload) == (b"mine", True, b"theirs")
    assert mine.properties == (("user_property", ("a", "b")), ("message_expiry_interval", 60))


@pytest.mark.parametrize("values", [{}, {"message_expiry_interval": 60}])
def test_many_messages_of_a_client_with_no_local_reach_clients_that_were_away(harness: BrokerHarness, values) -> None:
    peer = harness.connect5(
        "id", **EXPIRY
    )  # a client id of two bytes, which the record stores in front of the properties
    witness = harness.connect5("w", **EXPIRY)
    peer.subscribe(("t", option(1, no_local=True)))
    witness.subscribe(("t", 1))
    witness.drop()
    published = [packets5.publish("t", b"%d" % number, qos=1, packet_id=number, **values) for number in range(1, 21)]
    peer.send(b"".join(published))
    found = reconnect(harness, "w").messages()
    assert [message.payload for message in found] == [b"%d" % number for number in range(1, 21)]
    assert {message.properties for message in found} == {tuple(values.items())}


def test_properties_that_are_too_long_with_the_publisher_affect_no_other_client(harness: BrokerHarness) -> None:
    peer, other = harness.connect5("s"), harness.connect5("o")
    peer.subscribe(("t", option(1, no_local=True)))
    harness.broker.dispatcher.buffer.begin()
    peer.feed(packets5.publish("t", b"x", qos=1, packet_id=1, user_property=[("a", "b" * 65_529)]))
    other.feed(packets5.publish("t", b"y", qos=1, packet_id=1))
    harness.broker.dispatcher.buffer.end()
    harness.settle()
    assert [ack.packet_id for ack in other.acks()] == [1]
    assert peer.disconnected_with() == 0x95


def test_a_message_of_a_client_with_no_local_can_be_fetched(harness: BrokerHarness) -> None:
    """Its record has the publisher in front of the properties."""
    peer, reader = harness.connect5("s"), harness.connect5("r")
    peer.subscribe(("t", option(1, no_local=True)))
    peer.send(packets5.publish("t", b"mine", qos=1, packet_id=1, user_property=[("a", "b")]))
    assert reader.subscribe(("$fetch/0/t", 0), ("answers", 0)) == [0, 0]
    reader.send(packets5.publish("$fetch/0/t", b"", qos=1, packet_id=1, response_topic="answers"))
    fetched, answer = reader.messages()
    assert (fetched.payload, answer.payload) == (b"mine", b"mine")
    assert fetched.properties == (("user_property", ("a", "b")),)
    assert answer.properties[:2] == (("user_property", ("a", "b")), ("user_property", ("status", "OK")))


def test_no_local_compares_client_ids_and_not_sessions(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, ((b"#", "safe", SAFE),))
    peer = harness.connect5("s")
    peer.subscribe(("t", option(1, no_local=True)))
    peer.feed(packets5.publish("t", b"mine", qos=1, packet_id=1))  # appended but not visible yet
    peer.client.connection_lost()
    again = FakeClient5.__new__(FakeClient5)
    again._early = []
    FakeClient5.__init__(again, harness, packets5.connect("s") + packets5.subscribe(1, ("t", option(1, no_local=True))))
    assert again.messages() == []


def test_no_local_applies_to_each_of_many_filters(harness: BrokerHarness) -> None:
    peer = harness.connect5("s")
    peer.send(packets5.publish("t", b"before", qos=1, packet_id=1))
    others = [(f"other/{number}", 0) for number in range(TURN_FILTERS)]
    peer.subscribe(*others, ("t", option(1, no_local=True)))
    peer.send(packets5.publish("t", b"mine", qos=1, packet_id=1))
    publish(harness, "t", b"theirs")
    assert [m.payload for m in peer.messages()] == [b"theirs"]


def test_no_local_applies_to_retained_messages(harness: BrokerHarness) -> None:
    peer = harness.connect5("s")
    peer.send(packets5.publish("t/mine", b"x", retain=True))
    publish(harness, "t/theirs", b"y", retain=True)
    peer.subscribe(("t/#", option(1, no_local=True)))
    assert [m.topic for m in peer.messages()] == ["t/theirs"]
    peer.drop()
    harness.restart()
    peer = harness.connect5("s")
    peer.subscribe(("t/#", option(1, no_local=True)))
    assert [m.topic for m in peer.messages()] == ["t/theirs"]
    peer.subscribe(("t/#", 1))
    assert {m.topic for m in peer.messages()} == {"t/mine", "t/theirs"}


def test_no_local_applies_to_dollar_topics(harness: BrokerHarness) -> None:
    peer, other = harness.connect5("s"), harness.connect5("o")
    for one in (peer, other):
        one.subscribe(("$x/#", option(0, no_local=True)))
    peer.send(packets5.publish("$x/y", b"mine"))
    assert len(other.messages()) == 1
    assert peer.messages() == []


def test_a_shared_subscription_with_no_local_ends_the_connection(harness: BrokerHarness) -> None:
    peer = harness.connect5("s")
    peer.send(packets5.subscribe(1, ("$share/g/t", option(1, no_local=True))))
    assert peer.disconnected_with() == 0x82


# Retain As Published and Retain Handling.


@pytest.mark.parametrize("keeps", [False, True])
def test_retain_as_published_keeps_the_retain_flag(harness: BrokerHarness, *, keeps: bool) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t", option(1, retain_as_published=keeps)))
    publish(harness, "t", b"r", retain=True)
    publish(harness, "t", b"n")
    live = peer.messages()
    assert [(m.payload, m.retain) for m in live] == [(b"r", keeps), (b"n", False)]
    peer.drop()
    publish(harness, "t", b"m", retain=True)
    got = reconnect(harness).messages()
    assert [(m.payload, m.retain, m.dup) for m in got] == [
        (b"r", keeps, True),
        (b"n", False, True),
        (b"m", keeps, False),
    ]


def test_retain_as_published_of_one_matching_subscription_is_enough(harness: BrokerHarness) -> None:
    peer = harness.connect5("s")
    peer.subscribe(("t/#", option(0, retain_as_published=True)), ("t/1", 1))
    publish(harness, "t/1", b"x", retain=True)
    assert [(m.retain, m.qos) for m in peer.messages()] == [(True, 1)]


def test_retain_handling_0_sends_retained_messages_with_every_subscribe(harness: BrokerHarness) -> None:
    publish(harness, "t", b"kept", retain=True)
    peer = harness.connect5("s")
    for _ in range(2):
        peer.subscribe(("t", option(1, retain_handling=0)))
        assert [(m.payload, m.retain) for m in peer.messages()] == [(b"kept", True)]


def test_retain_handling_1_sends_retained_messages_only_to_new_subscriptions(harness: BrokerHarness) -> None:
    publish(harness, "t", b"kept", retain=True)
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t", option(1, retain_handling=1)))
    assert [m.retain for m in peer.drain()] == [True]
    peer.subscribe(("t", option(2, retain_handling=1)))
    assert peer.messages() == []
    peer.drop()
    peer = reconnect(harness)
    peer.subscribe(("t", option(1, retain_handling=1)))
    assert peer.messages() == []
    peer.unsubscribe("t")
    peer.subscribe(("t", option(1, retain_handling=1)))
    assert len(peer.messages()) == 1


def test_retain_handling_2_sends_no_retained_messages(harness: BrokerHarness) -> None:
    publish(harness, "t", b"kept", retain=True)
    peer = harness.connect5("s")
    peer.subscribe(("t", option(1, retain_handling=2)))
    assert peer.messages() == []
    publish(harness, "t", b"live")
    assert peer.message().payload == b"live"


def test_a_shared_subscription_gets_no_retained_messages(harness: BrokerHarness) -> None:
    publish(harness, "t", b"kept", retain=True)
    peer = harness.connect5("s")
    assert peer.subscribe(("$share/g/t", 1)) == [1]
    assert peer.messages() == []


def test_an_empty_retained_message_deletes_the_previous_one(harness: BrokerHarness) -> None:
    publish(harness, "t/1", b"one", b"two", retain=True)
    publish(harness, "t/1", b"", qos=0)
    publish(harness, "t/1", b"live only")
    publish(harness, "t/2", b"gone", retain=True)
    watcher = harness.connect5("w")
    watcher.subscribe(("t/2", option(0, retain_handling=2)))
    publish(harness, "t/2", b"", retain=True)
    assert [(m.payload, m.retain) for m in watcher.messages()] == [(b"", False)], "the empty message is delivered"
    publish(harness, "t/3", b"zero", qos=0, retain=True)
    for _ in range(2):
        peer = harness.connect5("s")
        peer.subscribe(("t/#", 2))
        assert [(m.topic, m.payload, m.qos) for m in peer.messages()] == [("t/1", b"two", 1), ("t/3", b"zero", 0)]
        harness.restart()


def test_retained_messages_wait_for_a_full_window_and_survive_the_connection(harness: BrokerHarness) -> None:
    for number in range(10):
        publish(harness, f"t/{number}", b"%d" % number, retain=True)
    peer = harness.connect5("s", **EXPIRY, receive_maximum=3)
    peer.subscribe(("t/#", 1))
    first = peer.messages()
    assert len(first) == 3
    peer.send(packets5.ack(0x40, first[0].packet_id))
    peer.drop()
    peer = reconnect(harness, receive_maximum=3)
    rest = peer.drain()
    assert sorted({m.payload for m in [first[0], *rest]}) == [b"%d" % number for number in range(10)]
    assert all(m.retain for m in rest)


# SUBACK and UNSUBACK.


def test_suback_has_a_code_for_each_filter_in_order(harness: BrokerHarness) -> None:
    peer = harness.connect5("s")
    peer.send(
        packets5.subscribe(
            9, ("a", 0), ("$replay/bad/t", 1), ("b", 2), ("$fetch/5/t", 0), ("c", 1), ("$share/g/d", 2), ("a", 2)
        )
    )
    (answer,) = peer.take()
    packet_id, codes, properties = packets5.parse_suback(*answer)
    assert (packet_id, codes) == (9, [0, 0x8F, 2, 0x8F, 1, 2, 2])
    assert "<from>" in properties["reason_string"]
    assert [subscription.qos for subscription in harness.broker.sessions["s"].subscriptions] == [2, 2, 1, 2]


def test_reason_strings_are_left_out_if_the_client_does_not_want_them(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", request_problem_information=0)
    peer.send(packets5.subscribe(9, ("$replay/bad/t", 1)))
    assert packets5.parse_suback(*peer.take()[0]) == (9, [0x8F], {})


def test_subscriptions_above_the_limit_are_refused_with_a_reason_code(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, max_subscriptions=2)
    peer = harness.connect5("s")
    assert peer.subscribe(("a", 0), ("b", 0), ("c", 0), ("a", 1)) == [0, 0, 0x97, 1]


@pytest.mark.slow
@pytest.mark.parametrize("published", [0, 1, 2])
@pytest.mark.parametrize("granted", [0, 1, 2])
def test_a_message_is_delivered_at_the_lower_qos_of_publish_and_subscription(
    harness: BrokerHarness, published: int, granted: int
) -> None:
    peer = harness.connect5("s")
    assert peer.subscribe(("t", granted)) == [granted]
    publish(harness, "t", b"live", qos=published, retain=True)
    peer.subscribe(("t", granted))
    assert [m.qos for m in peer.messages()] == [min(published, granted)] * 2


def test_unsuback_has_a_code_for_each_filter(harness: BrokerHarness) -> None:
    peer = harness.connect5("s")
    peer.subscribe(("t/#", 0), ("t/1", 0), ("$share/g/u", 0), ("$replay/latest/v", 0))
    filters = ("t/1", "t/2", "T/#", "t/+", "$share/g/u", "$share/h/u", "$replay/latest/v", "v")
    assert peer.unsubscribe(*filters) == [0, 0x11, 0x11, 0x11, 0, 0x11, 0, 0x11]
    publish(harness, "t/1", b"still by t/#")
    publish(harness, "u", b"x")
    publish(harness, "v", b"x")
    assert [m.payload for m in peer.messages()] == [b"still by t/#"]


def test_an_unsubscribe_without_a_subscription_is_answered(harness: BrokerHarness) -> None:
    for peer, answer in ((harness.connect("o"), b"\0\7"), (harness.connect5("s"), b"\0\7\0\x11")):
        peer.take()
        peer.send(packets.unsubscribe(7, "x") if answer == b"\0\7" else packets5.unsubscribe(7, "x"))
        assert peer.take() == [(0xB0, answer)]


@pytest.mark.slow
@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("name", ["t", "$share/g/t", "$replay/latest/t"])
def test_messages_sent_before_an_unsubscribe_can_be_acknowledged(
    harness: BrokerHarness, name: str, *, restart: bool
) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe((name, 2))
    publish(harness, "t", b"a", b"b", qos=2)
    first, second = peer.messages()
    peer.unsubscribe(name)
    peer.send(packets5.ack(0x50, first.packet_id))
    publish(harness, "t", b"never")
    assert [ack.first_byte for ack in peer.acks()] == [0x62]
    peer.drop()
    if restart:
        harness.restart()
    peer = reconnect(harness)
    found = peer.take()
    assert (0x62, first.packet_id.to_bytes(2, "big")) in found
    again = [packets5.parse_publish(one, body) for one, body in found if one >> 4 == 3]
    assert [(m.payload, m.packet_id, m.dup) for m in again] == [(b"b", second.packet_id, True)]


def test_a_crash_does_not_restore_an_ended_subscription(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", **EXPIRY)
    peer.subscribe(("t/1", 1), ("t/2", 1))
    peer.unsubscribe("t/1")
    harness.kill()
    publish(harness, "t/1", b"x")
    publish(harness, "t/2", b"y")
    assert [m.payload for m in reconnect(harness).messages()] == [b"y"]


@pytest.mark.slow
def test_replacing_a_subscription_loses_no_messages(harness: BrokerHarness) -> None:
    peer = harness.connect5("s", receive_maximum=1)
    peer.subscribe(("t", 1))
    publish(harness, "t", *(b"%d" % number for number in range(5)))
    held = peer.messages()
    assert len(held) == 1
    peer.subscribe(("t", 2))
    publish(harness, "t", b"5")
    peer.send(packets5.ack(0x40, held[0].packet_id))
    assert [m.payload for m in [*held, *peer.drain()]] == [b"%d" % number for number in range(6)]


@pytest.mark.parametrize("name", ["$replay/@1000/t", "$log/@1000/+/t", "$share/g/$replay/@1000/t"])
def test_an_unsubscribe_cancels_a_subscription_that_is_still_looked_up(harness: BrokerHarness, name: str) -> None:
    """The broker reads the disk to find a time in the log. The UNSUBSCRIBE may arrive before that is finished."""
    publish(harness, "t", b"x")
    peer = harness.connect5("s", **EXPIRY)
    peer.send(packets5.subscribe(1, (name, 1)) + packets5.unsubscribe(2, name))
    answers = {first: packets5.parse_suback(first, body)[:2] for first, body in peer.take()}
    assert answers == {0x90: (1, [1]), 0xB0: (2, [0])}
    assert peer.subscribe((name, 1)) == [1]
    assert [m.payload for m in peer.drain()] == [b"x"]
