"""The messages of one turn of the event loop are appended together, with the same result as one by one."""

from pathlib import Path

import pytest

from highway.broker.publishing.append_buffer import MAX_BATCH_BYTES
from highway.errors import DiskFullError
from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient
from tests.broker.turns import BALANCED, FAST, SAFE, primed, turn
from tests.harness import packets, packets5


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    return primed(tmp_path)


def peers(harness: BrokerHarness, count: int) -> list[FakeClient]:
    found = [harness.connect(f"p{number}") for number in range(count)]
    for peer in found:
        peer.take()
    return found


def appended(harness: BrokerHarness, name: str = "other") -> list[tuple[int, int]]:
    """Return (first offset, count) of each append that the journal has not written yet."""
    log_id = harness.storage.logs[name].log_id
    return [
        (batch.base_offset, batch.count)
        for found, batch, _ in harness.storage._journal.queue
        if batch is not None and found == log_id
    ]


def sizes(harness: BrokerHarness) -> list[tuple[int, int]]:
    """Return (count, bytes) of each append that the journal has not written yet."""
    return [(batch.count, len(batch.data)) for _, batch, _ in harness.storage._journal.queue if batch is not None]


def payloads(harness: BrokerHarness) -> list[bytes]:
    """Return all stored payloads except the first one."""
    reader = harness.connect("reader").send(packets.subscribe(1, ("$replay/earliest/#", 0)))
    return [message.payload for message in reader.messages()][1:]


@pytest.mark.parametrize("durability", [FAST, BALANCED, SAFE])
def test_messages_of_many_publishers_in_a_turn_are_one_append_in_order_of_arrival(
    tmp_path: Path, durability: Durability
) -> None:
    harness = primed(tmp_path, (b"#", "other", durability))
    publishers = peers(harness, 10)
    with turn(harness):
        for number, peer in enumerate(publishers):
            peer.feed(packets.publish(f"t/{number // 4}", b"%d" % number, qos=number % 2, packet_id=1))
    assert appended(harness)[-1] == (1, 10)
    harness.settle()
    assert [peer.take() for peer in publishers] == [[], [(0x40, b"\0\1")]] * 5
    assert payloads(harness) == [b"%d" % number for number in range(10)]


def test_no_append_is_larger_than_a_frame(harness: BrokerHarness) -> None:
    """A damaged byte loses a whole frame, so frames must stay small."""
    (publisher,) = peers(harness, 1)
    subscriber = harness.connect("s").send(packets.subscribe(1, ("#", 0)))
    subscriber.take()
    sent = [b"%d" % number for number in range(2500)]
    with turn(harness):
        publisher.feed(b"".join(packets.publish(f"t/{len(payload)}", payload) for payload in sent))
    assert appended(harness) == [(1, 1000), (1001, 1000), (2001, 500)]
    harness.settle()
    assert [message.payload for message in subscriber.messages()] == sent
    assert payloads(harness) == sent


def test_live_subscribers_receive_the_messages_of_a_turn_in_order(harness: BrokerHarness) -> None:
    publishers = peers(harness, 6)
    subscriber = harness.connect("s").send(packets.subscribe(1, ("#", 1)))
    subscriber.take()
    with turn(harness):
        for number, peer in enumerate(publishers):
            peer.feed(packets.publish(f"t/{number // 2}", b"%d" % number, qos=1, packet_id=1))
    harness.settle()
    got = [(message.topic, message.payload) for message in subscriber.messages()]
    assert got == [(f"t/{number // 2}", b"%d" % number) for number in range(6)]


def test_all_messages_of_a_turn_are_acknowledged_after_the_sync(tmp_path: Path) -> None:
    harness = primed(tmp_path, (b"#", "other", SAFE))
    publishers = peers(harness, 3)
    with turn(harness):
        for peer in publishers:
            peer.feed(packets.publish("t", b"x", qos=1, packet_id=7) + packets.PINGREQ)
    assert [peer.take() for peer in publishers] == [[]] * 3
    harness.settle()
    assert [peer.take() for peer in publishers] == [[(0x40, b"\0\7"), (0xD0, b"")]] * 3


def test_a_message_that_can_not_be_batched_keeps_its_place(harness: BrokerHarness) -> None:
    first, second = peers(harness, 2)
    large = bytes(MAX_BATCH_BYTES)
    with turn(harness):
        first.feed(packets.publish("t", b"1"))
        second.feed(packets.publish("t", b"2", retain=True))
        first.feed(packets.publish("t", b"3"))
        second.feed(packets.publish("t", b"4", qos=2, packet_id=1))
        first.feed(packets.publish("t", b"5"))
        second.feed(packets.publish("t", large))
        first.feed(packets.publish("t", b"6"))
    harness.settle()
    assert payloads(harness) == [b"1", b"2", b"3", b"4", b"5", large, b"6"]


def test_a_subscriber_gets_messages_that_follow_its_subscribe_in_the_same_turn(harness: BrokerHarness) -> None:
    publisher, subscriber = peers(harness, 2)
    with turn(harness):
        publisher.feed(packets.publish("t", b"before"))
        subscriber.feed(packets.subscribe(1, ("t", 0)))
        publisher.feed(packets.publish("t", b"behind"))
    harness.settle()
    assert [message.payload for message in subscriber.messages()] == [b"behind"]


@pytest.mark.slow
def test_earlier_messages_of_the_same_turn_can_be_fetched(harness: BrokerHarness) -> None:
    asks = harness.connect5("asks")
    asks.subscribe(("answers", 0))
    with turn(harness):
        asks.feed(packets5.publish("t", b"1"))
        asks.feed(packets5.publish("$fetch/1/t", b"", response_topic="answers"))
    harness.settle()
    answer = asks.message()
    assert (answer.payload, dict(answer.properties)["user_property"]) == (b"1", ("high-watermark", "2"))


def test_no_local_applies_within_a_turn(harness: BrokerHarness) -> None:
    own, other = harness.connect5("own"), harness.connect5("other")
    own.send(packets5.subscribe(1, ("t", 0x04)))
    own.take()
    with turn(harness):
        own.feed(packets5.publish("t", b"mine"))
        other.feed(packets5.publish("t", b"yours"))
    harness.settle()
    assert [message.payload for message in own.messages()] == [b"yours"]


def test_an_acknowledgement_contains_the_offset_of_its_message(harness: BrokerHarness) -> None:
    plain = harness.connect("p")
    told = harness.connect5("told", user_property=[("ack-offsets", "1")])
    with turn(harness):
        plain.feed(packets.publish("t", b"0", qos=1, packet_id=1))
        told.feed(packets5.publish("t", b"1", qos=1, packet_id=1))
        plain.feed(packets.publish("t", b"2", qos=1, packet_id=2))
    harness.settle()
    ((first, body),) = told.take()
    assert (first, b"\0\6offset\0\1" + b"2" in body) == (0x40, True)
    assert payloads(harness) == [b"0", b"1", b"2"]


def test_each_log_of_a_turn_gets_one_append(tmp_path: Path) -> None:
    harness = primed(tmp_path, (b"a/#", "a", BALANCED), (b"b/#", "b", SAFE))
    publishers = peers(harness, 8)
    with turn(harness):
        for peer, topic in zip(publishers, "abababab", strict=True):
            peer.feed(packets.publish(f"{topic}/x", b"x", qos=1, packet_id=1))
    assert (appended(harness, "a"), appended(harness, "b")) == ([(1, 4)], [(1, 4)])
    harness.settle()
    assert [peer.take() for peer in publishers] == [[(0x40, b"\0\1")]] * 8


def test_a_turn_that_exceeds_the_reserved_offsets_waits_for_more(harness: BrokerHarness) -> None:
    log = harness.storage.logs["other"]
    first, second = peers(harness, 2)
    first.feed(packets.publish("t", b"x") * (log._ceiling.offset - log.log_end_offset - 5))
    assert log._ceiling.offset - log.log_end_offset == 5
    with turn(harness):
        for packet_id in range(1, 8):
            second.feed(packets.publish("t", b"x", qos=1, packet_id=packet_id))
    assert second.take() == [], "a crash could make the broker reuse an offset above the reservation"
    harness.settle()
    assert [int.from_bytes(body, "big") for _, body in second.take()] == [1, 2, 3, 4, 5, 6, 7]


@pytest.mark.slow
def test_an_aliased_topic_counts_towards_the_size_with_each_message(harness: BrokerHarness) -> None:
    publisher = harness.connect5("p")
    topic, alias, count = "t" * 60_000, b"\3\x23\0\1", 300
    (other,) = peers(harness, 1)
    with turn(harness):
        other.feed(packets.publish("t", b"x", qos=1, packet_id=1))
        publisher.feed(packets.packet(0x30, len(topic).to_bytes(2, "big") + topic.encode() + alias))
        publisher.feed(packets.packet(0x30, b"\0\0" + alias) * count)
    assert max(size for _, size in sizes(harness)) < MAX_BATCH_BYTES + len(topic) + 1024
    harness.settle()
    assert other.take() == [(0x40, b"\0\1")]
    assert harness.storage.logs["other"].log_end_offset == 1 + 1 + 1 + count


def test_acknowledgements_of_a_client_keep_their_order_at_the_end_of_a_turn(tmp_path: Path) -> None:
    harness = primed(tmp_path, (b"a/#", "a", BALANCED), (b"b/#", "b", SAFE))
    first, second = peers(harness, 2)
    with turn(harness):
        # The messages are not stored, so all acknowledgements are due at the end of the turn.
        second.client.publisher.answer(b"\x40\2\0\1", SAFE)
        first.client.publisher.answer(b"\x40\2\0\1", BALANCED)
        first.client.publisher.answer(b"\x40\2\0\2", SAFE)
    assert first.take() == [(0x40, b"\0\1"), (0x40, b"\0\2")]


def test_packets_behind_a_refused_message_are_not_handled(harness: BrokerHarness) -> None:
    (peer,) = peers(harness, 1)
    peer.send(packets.publish("t", b"1"))
    with turn(harness):
        peer.feed(packets.publish("t", b"2", qos=1, packet_id=1))
        harness.storage._committer.fault = DiskFullError("full since the message was gathered")
        peer.feed(packets.ack(0x62, 1))
    assert peer.link.closed
    assert peer.take() == []
