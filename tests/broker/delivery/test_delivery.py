import dataclasses
import json
from pathlib import Path

import pytest

from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient
from tests.harness import packets

FAST, BALANCED, SAFE = Durability.FAST, Durability.BALANCED, Durability.SAFE


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    return BrokerHarness(tmp_path, max_inflight=10)


def publish(peer: FakeClient, topic: str, first: int, count: int, qos: int = 1) -> None:
    """Send PUBLISH packets with the payloads `first` to `first + count - 1` together."""
    peer.send(
        b"".join(
            packets.publish(topic, b"%d" % number, qos=qos, packet_id=number % 60_000 + 1)
            for number in range(first, first + count)
        )
    )


def numbers(messages: list[packets.Message]) -> list[int]:
    return [int(message.payload) for message in messages]


def test_messages_beyond_a_full_window_wait_in_the_log(harness: BrokerHarness) -> None:
    subscriber = harness.connect("s").send(packets.subscribe(1, ("t", 1)))
    publish(harness.connect("p"), "t", 0, 100)
    assert len(subscriber.messages()) == 10, "the window is 10"
    subscriber.send(packets.ack(0x40, 1))
    assert numbers(subscriber.messages()) == [10]
    for packet_id in range(2, 12):
        subscriber.send(packets.ack(0x40, packet_id))
    assert numbers(subscriber.drain()) == list(range(11, 100))
    assert harness.broker.core.counters.catchup_fallbacks == 1


def test_a_slow_socket_neither_uses_memory_nor_loses_messages(harness: BrokerHarness) -> None:
    slow = harness.connect("slow").send(packets.subscribe(1, ("t", 0)))
    other = harness.connect("other").send(packets.subscribe(1, ("t", 0)))
    slow.take()
    slow.link.congested = True
    publisher = harness.connect("p")
    for start in range(0, 1000, 100):
        publish(publisher, "t", start, 100, qos=0)
    assert numbers(other.messages()) == list(range(1000)), "a slow subscriber must not delay others"
    assert slow.take() == []
    slow.link.congested = False
    slow.client.write_buffer_drained()
    harness.settle()
    assert numbers(slow.messages()) == list(range(1000))
    publish(publisher, "t", 1000, 1, qos=0)
    assert numbers(slow.messages()) == [1000], "LIVE again"


def test_a_resumed_session_gets_missed_messages_once_in_order_and_then_live_ones(harness: BrokerHarness) -> None:
    harness.connect("s", clean=False).send(packets.subscribe(1, ("t/#", 1))).drop()
    publisher = harness.connect("p")
    publish(publisher, "t/1", 0, 500)
    back = harness.connect("s", clean=False)
    assert back.link.written.startswith(b"\x20\x02\x01\x00"), "session present"
    missed = numbers(back.drain())
    publish(publisher, "t/1", 500, 5)
    assert missed + numbers(back.drain()) == list(range(505))


def test_unacknowledged_messages_are_resent_first_with_dup_and_their_packet_ids(harness: BrokerHarness) -> None:
    first = harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 1)))
    publisher = harness.connect("p")
    publish(publisher, "t", 0, 5)
    sent = first.messages()
    first.send(packets.ack(0x40, sent[1].packet_id)).drop()
    publish(publisher, "t", 5, 3)
    back = harness.connect("s", clean=False)
    got = back.messages()
    assert numbers(got) == [0, 2, 3, 4, 5, 6, 7]
    assert [message.dup for message in got] == [True] * 4 + [False] * 3
    assert [m.packet_id for m in got[:4]] == [m.packet_id for m in sent if m is not sent[1]]


def test_packet_ids_of_resent_messages_survive_a_restart(harness: BrokerHarness) -> None:
    first = harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 1)))
    publish(harness.connect("p"), "t", 0, 4)
    sent = first.messages()
    first.drop()
    harness.restart()
    again = harness.connect("s", clean=False).messages()
    assert [(m.packet_id, m.payload) for m in again] == [(m.packet_id, m.payload) for m in sent]
    assert all(message.dup for message in again)


def test_unacknowledged_messages_are_resent_in_parts_if_the_new_window_is_smaller(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, max_inflight=10)
    harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 1))).drop()
    publish(harness.connect("p"), "t", 0, 20)
    harness.connect("s", clean=False).drop()
    harness.broker.core.settings = dataclasses.replace(harness.broker.core.settings, max_inflight=3)
    back = harness.connect("s", clean=False)
    assert len(back.messages()) == 3
    for packet_id in (1, 2, 3):
        back.send(packets.ack(0x40, packet_id))
    rest = back.drain()
    assert numbers(rest) == list(range(3, 20))


def test_the_position_moves_on_while_only_other_topics_of_the_log_get_messages(harness: BrokerHarness) -> None:
    session = harness.connect("s", clean=False).send(packets.subscribe(1, ("quiet", 1)))
    publish(harness.connect("p"), "busy", 0, 300)
    harness.advance(2)
    session.drop()
    (cursor,) = harness.broker.sessions["s"].subscriptions.cursors()
    assert cursor.next_offset == cursor.stored == 300


def test_a_replay_passes_many_messages_of_other_topics(harness: BrokerHarness) -> None:
    publisher = harness.connect("p")
    publisher.send(b"".join(packets.publish("other", b"%d" % number) for number in range(5000)))
    publisher.send(packets.publish("wanted/x", b"5000"))
    assert harness.connect("c").send(packets.subscribe(1, ("$replay/earliest/wanted/#", 0))).numbers() == [5000]


def test_a_new_subscription_gets_no_older_messages_although_its_session_is_behind(harness: BrokerHarness) -> None:
    harness.connect("s", clean=False).send(packets.subscribe(1, ("a", 1))).drop()
    publisher = harness.connect("p")
    publish(publisher, "a", 0, 30)
    publish(publisher, "b", 100, 30)
    back = harness.connect("s", clean=False)
    assert numbers(back.messages()) == list(range(10)), "the window is full: still in CATCHUP"
    back.send(packets.subscribe(2, ("b", 1)))
    publish(publisher, "b", 200, 5)
    for packet_id in range(1, 11):
        back.send(packets.ack(0x40, packet_id))
    assert numbers(back.drain()) == [*range(10, 30), *range(200, 205)]


def test_overlapping_subscriptions_deliver_one_copy_at_the_highest_qos(harness: BrokerHarness) -> None:
    subscriber = harness.connect("s").send(packets.subscribe(1, ("t/#", 0), ("t/1", 1), ("+/1", 0)))
    publish(harness.connect("p"), "t/1", 0, 3)
    got = subscriber.messages()
    assert numbers(got) == [0, 1, 2]
    assert {message.qos for message in got} == {1}


@pytest.mark.slow
def test_qos_2_messages_in_every_state_are_delivered_once_across_a_restart(harness: BrokerHarness) -> None:
    subscriber = harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 2)))
    publish(harness.connect("p"), "t", 0, 3, qos=2)
    sent = subscriber.messages()
    assert numbers(sent) == [0, 1, 2]
    subscriber.send(packets.ack(0x50, sent[0].packet_id) + packets.ack(0x50, sent[1].packet_id))
    assert [body for first, body in subscriber.take() if first == 0x62] == [b"\0\1", b"\0\2"]
    subscriber.send(packets.ack(0x70, sent[0].packet_id)).drop()
    harness.restart()
    again = harness.connect("s", clean=False).take()
    assert (0x62, b"\0\2") in again, "after PUBREC, only PUBREL is resent"
    publishes = [packets.parse_publish(first, body) for first, body in again if first >> 4 == 3]
    assert [(m.packet_id, m.payload, m.dup) for m in publishes] == [(3, b"2", True)]


def test_a_wrong_acknowledgement_does_not_undo_the_ones_before_it(harness: BrokerHarness) -> None:
    subscriber = harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 2)))
    publisher = harness.connect("p")
    publish(publisher, "t", 0, 1, qos=2)
    publish(publisher, "t", 1, 1, qos=1)
    assert [message.packet_id for message in subscriber.messages()] == [1, 2]
    subscriber.send(packets.ack(0x50, 1) + packets.ack(0x50, 2))
    assert subscriber.link.closed
    harness.kill()
    again = harness.connect("s", clean=False).take()
    assert [(first, body[:2]) for first, body in again[1:]] == [(0x62, b"\0\1"), (0x3A, b"\0\1")]


def test_messages_are_resent_in_order_after_a_wrong_acknowledgement(harness: BrokerHarness) -> None:
    subscriber = harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 2)))
    publish(harness.connect("p"), "t", 0, 3, qos=2)
    subscriber.send(packets.ack(0x70, 1))
    assert numbers(harness.connect("s", clean=False).messages()) == [0, 1, 2]


def test_a_repeated_qos_2_publish_is_stored_once(harness: BrokerHarness) -> None:
    publisher = harness.connect("p", clean=False)
    message = packets.publish("t", b"x", qos=2, packet_id=5)
    again = packets.publish("t", b"x", qos=2, packet_id=5, dup=True)
    publisher.send(message + again).send(again)
    publisher.drop()
    harness.restart()
    publisher = harness.connect("p", clean=False).send(again)
    assert publisher.take()[1:] == [(0x50, b"\0\5")]
    assert harness.storage.logs["other"].log_end_offset == 1
    publisher.send(packets.ack(0x62, 5)).send(message)
    assert harness.storage.logs["other"].log_end_offset == 2, "after PUBCOMP, the packet id stands for a new message"


def test_acknowledgements_keep_the_order_of_messages_with_different_durability(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, ((b"safe", "safe", SAFE), (b"#", "other", FAST)))
    publisher = harness.connect("p")
    publisher.take()
    publisher.feed_once(packets.publish("safe", b"1", qos=1, packet_id=1))
    publisher.feed_once(packets.publish("fast", b"2", qos=1, packet_id=2))
    assert publisher.take() == [], "the FAST message waits for the SAFE one"
    harness.settle()
    assert publisher.take() == [(0x40, b"\0\1"), (0x40, b"\0\2")]


def test_the_retained_message_of_a_new_subscription_is_never_newer_than_its_position(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, ((b"#", "safe", SAFE),))
    publisher = harness.connect("p").send(packets.publish("t", b"1", retain=True))
    publisher.feed_once(packets.publish("t", b"2", retain=True))
    subscriber = harness.connect("s")  # the second message is appended but not synced yet
    subscriber.send(packets.subscribe(1, ("t", 0)))
    got = [(message.payload, message.retain) for message in subscriber.messages()]
    assert got in ([(b"2", True)], [(b"1", True), (b"2", False)])


def test_messages_of_a_delayed_log_are_stored_at_once_and_delivered_later(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, ((b"#", "late", FAST),), delays={"late": 30_000})
    subscriber = harness.connect("s").send(packets.subscribe(1, ("t", 0)))
    subscriber.take()
    publisher = harness.connect("p")
    publisher.take()
    publisher.send(packets.publish("t", b"1", qos=1, packet_id=1, retain=True))
    assert publisher.take() == [(0x40, b"\0\1")]
    harness.advance(20)
    assert subscriber.messages() == []
    assert harness.broker.core.retained.get(b"t") is None
    for _ in range(15):
        harness.advance(1)
    assert [message.payload for message in subscriber.messages()] == [b"1"]
    assert harness.broker.core.retained.get(b"t") is not None


def test_range_and_fetch_answer_once_and_create_no_subscription(harness: BrokerHarness) -> None:
    publisher = harness.connect("p")
    publish(publisher, "a", 0, 3)
    publish(publisher, "b", 3, 1)
    reader = harness.connect("r")
    reader.take()
    reader.send(packets.subscribe(1, ("$fetch/1/a", 1), ("$range/a", 0), ("$fetch/3/a", 1), ("$fetch/9/a", 0)))
    suback, *replies = reader.take()
    assert suback == (0x90, b"\0\1\0\0\x80\x80"), "offset 3 is a message of another topic, 9 is beyond the end"
    assert harness.broker.core.counters.offset_not_found == 2
    fetched, bounds = (packets.parse_publish(first, body) for first, body in replies)
    assert (fetched.topic, fetched.payload, fetched.qos) == ("$fetch/1/a", b"1", 0)
    assert bounds.topic == "$range/a"
    value = json.loads(bounds.payload)
    assert (value["log"], value["log_start_offset"], value["high_watermark"]) == ("other", 0, 4)
    assert value["oldest"] == value["newest"] == harness.clock.now_ms()
    assert list(harness.broker.sessions["r"].subscriptions) == []
    publish(publisher, "a", 4, 1)
    assert reader.messages() == []


def test_the_range_of_a_log_that_ends_with_unused_offsets_has_times(harness: BrokerHarness) -> None:
    publish(harness.connect("p"), "a", 0, 3)
    written_ms = harness.clock.now_ms()
    harness.advance(60)
    harness.kill()
    reader = harness.connect("r")
    reader.take()
    reader.send(packets.subscribe(1, ("$range/a", 0)))
    value = json.loads(reader.messages()[0].payload)
    assert value["high_watermark"] > 3, "after a crash, the reserved offsets stay unused"
    assert value["oldest"] == value["newest"] == written_ms


@pytest.mark.slow
@pytest.mark.parametrize(
    ("start", "expected"),
    [
        ("earliest", range(20)),
        ("latest", []),
        ("7", range(7, 20)),
        ("20", []),
        ("-5", range(15, 20)),
        ("-50", range(20)),
        ("5s", range(10, 20)),
        ("1h", range(20)),
    ],
)
def test_a_replay_starts_at_the_requested_position(harness: BrokerHarness, start: str, expected: range) -> None:
    publisher = harness.connect("p")
    publish(publisher, "t", 0, 10)
    harness.advance(10)
    publish(publisher, "t", 10, 10)
    reader = harness.connect("r").send(packets.subscribe(1, (f"$replay/{start}/t", 0)))
    publish(publisher, "t", 20, 2)
    got = reader.messages()
    assert numbers(got) == [*expected, 20, 21]
    assert {message.topic for message in got} == {f"$replay/{start}/t"}


def test_a_replay_of_the_last_n_messages_counts_over_all_matching_logs(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, ((b"x/#", "x", FAST), (b"#", "other", FAST)))
    publisher = harness.connect("p")
    for number in range(12):
        publish(publisher, ("x/1", "y/1", "noise")[number % 3], number, 1)
        harness.advance(1)
    reader = harness.connect("r").send(packets.subscribe(1, ("$replay/-3/+/1", 0)))
    assert sorted(numbers(reader.messages())) == [7, 9, 10]


@pytest.mark.parametrize(
    "bad", ["$replay/21/t", "$replay/x/t", "$replay/0/#", "$replay/-0/t", "$replay/@/t", "$log/99/+/t", "$log/0"]
)
def test_an_invalid_replay_start_is_refused(tmp_path: Path, bad: str) -> None:
    harness = BrokerHarness(tmp_path, ((b"x/#", "x", FAST), (b"#", "other", FAST)))
    publish(harness.connect("p"), "t", 0, 20)
    reader = harness.connect("r")
    reader.take()
    reader.send(packets.subscribe(1, (bad, 0)))
    assert reader.take() == [(0x90, b"\0\1\x80")]


def test_repeating_a_replay_subscription_does_not_rewind_but_another_start_does(harness: BrokerHarness) -> None:
    publish(harness.connect("p"), "t", 0, 5)
    reader = harness.connect("r", clean=False).send(packets.subscribe(1, ("$replay/earliest/t", 0)))
    assert numbers(reader.messages()) == [0, 1, 2, 3, 4]
    reader.send(packets.subscribe(2, ("$replay/earliest/t", 0)))
    assert reader.messages() == []
    reader.send(packets.subscribe(3, ("$replay/-2/t", 0)))
    assert numbers(reader.messages()) == [3, 4]
    reader.drop()
    publish(harness.connect("p"), "t", 5, 1)
    assert numbers(harness.connect("r", clean=False).messages()) == [5], "the session keeps the position of the replay"


def test_messages_of_log_topics_carry_their_offsets(harness: BrokerHarness) -> None:
    publish(harness.connect("p"), "t", 0, 3)
    reader = harness.connect("r").send(packets.subscribe(1, ("$log/1/+/t", 1)))
    got = reader.messages()
    assert [message.topic for message in got] == ["$log/1/1/t", "$log/1/2/t"]
    reader.send(packets.subscribe(2, ("$fetch/2/t", 0)))
    assert [message.payload for message in reader.messages()] == [b"2"]
    publish(harness.connect("p"), "t", 3, 1)
    assert [message.topic for message in reader.messages()] == ["$log/1/3/t"], "a live message"


def test_dollar_topics_match_no_leading_wildcard(harness: BrokerHarness) -> None:
    everything = harness.connect("all").send(packets.subscribe(1, ("#", 0), ("+/y", 0)))
    dollar = harness.connect("dollar").send(packets.subscribe(1, ("$x/#", 0)))
    everything.take()
    dollar.take()
    harness.connect("p").send(packets.publish("$x/y", b"1") + packets.publish("$SYS/broker/uptime", b"fake"))
    harness.advance(20)
    assert everything.messages() == []
    assert [(m.topic, m.payload) for m in dollar.messages()] == [("$x/y", b"1")]
    assert harness.storage.logs["other"].log_end_offset == 1


def test_a_takeover_publishes_the_will_once_and_before_the_new_client_s_messages(harness: BrokerHarness) -> None:
    watcher = harness.connect("w").send(packets.subscribe(1, ("st", 0)))
    connect = packets.connect("d", will=("st", b"off", 0, True))
    for _ in range(20):
        peer = FakeClient(harness, "d", clean=True, connect=connect)
        peer.send(packets.publish("st", b"on", retain=True))
    assert [m.payload for m in watcher.messages()] == [b"on"] + [b"off", b"on"] * 19
    retained = harness.broker.core.retained.get(b"st")
    assert retained is not None
    assert retained.payload == b"on"


def test_a_clean_session_deletes_the_previous_one(harness: BrokerHarness) -> None:
    harness.connect("c", clean=False).send(packets.subscribe(1, ("t", 1))).drop()
    harness.connect("c").drop()
    publish(harness.connect("p"), "t", 0, 2)
    harness.restart()
    back = harness.connect("c", clean=False)
    assert back.take() == [(0x20, b"\0\0")]


def test_an_expired_session_is_deleted_with_its_stored_state(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, session_expiry_ms=60_000)
    harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 1))).drop()
    harness.advance(31)
    assert "s" in harness.broker.sessions
    harness.advance(31)
    assert harness.broker.sessions == {}
    assert [key for key, _ in harness.storage.meta.items(b"") if key[:2] in (b"s/", b"p/")] == []


def test_sessions_receive_a_new_log_from_its_beginning(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path)
    harness.connect("s", clean=False).send(packets.subscribe(1, ("#", 1))).drop()
    harness.broker.close()
    harness.storage.close()
    harness = BrokerHarness(tmp_path, ((b"new/#", "new", FAST), (b"#", "other", FAST)))
    publish(harness.connect("p"), "new/1", 0, 2)
    assert numbers(harness.connect("s", clean=False).messages()) == [0, 1]


def test_qos_0_messages_from_the_log_do_not_come_again_after_a_crash(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, ((b"#", "other", Durability.SAFE),))
    reader = harness.connect("reader", clean=False).send(packets.subscribe(1, ("door/#", 0)))
    harness.advance(2.0)  # from now on, only the position is a reason to store the session
    reader.drop()
    harness.connect("source").send(packets.publish("door/toggle", b"1", qos=1, packet_id=1))
    harness.advance(2.0)
    assert harness.connect("reader", clean=False).numbers() == [1]
    harness.advance(2.0)
    harness.advance(2.0)
    harness.kill()
    assert harness.connect("reader", clean=False).numbers() == []
