"""Each message is delivered under a topic name that matches the subscribed filter. [MQTT-3.3.2-3]"""

from collections.abc import Sequence
from pathlib import Path

import pytest

from highway.broker.delivery import encoding
from highway.mqtt.topics import matches
from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient
from tests.harness import packets, packets5

STORED = encoding.MIN_RECORDS * 2


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    return BrokerHarness(tmp_path, ((b"#", "all", Durability.BALANCED),))


def publish(harness: BrokerHarness, topic: str, numbers: Sequence[int]) -> None:
    publisher = harness.connect("p")
    for number in numbers:
        publisher.feed(packets.publish(topic, b"%d" % number, qos=1, packet_id=number + 1))
    harness.settle()


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize(
    ("topic_filter", "name"),
    [
        ("a/+", "a/x"),
        ("$replay/earliest/a/+", "$replay/earliest/a/x"),
        ("$replay/0/#", "$replay/0/a/x"),
        ("$replay/-999/a/x", "$replay/-999/a/x"),
        ("$replay/@0/+/x", "$replay/@0/a/x"),
        ("$share/g/$replay/1h/a/#", "$replay/1h/a/x"),
        ("$share/g/a/#", "a/x"),
        ("$log/earliest/+/a/+", "$log/earliest/{}/a/x"),
    ],
)
def test_stored_live_and_resent_messages_match_the_filter(
    harness: BrokerHarness, topic_filter: str, name: str, qos: int, version: int
) -> None:
    codec = packets if version == 4 else packets5
    is_replay = "$replay" in topic_filter or "$log" in topic_filter
    publish(harness, "a/x", range(STORED))
    harness.advance(1.0)
    harness.storage.logs["all"].drain()  # into one large batch, as in a long log
    harness.settle()
    reader: FakeClient = (
        harness.connect("r", clean=False) if version == 4 else harness.connect5("r", session_expiry_interval=100)
    )
    reader.send(codec.subscribe(1, (topic_filter, qos)))
    publish(harness, "a/x", range(STORED, STORED + 2))
    expected = [name.format(offset) for offset in range(0 if is_replay else STORED, STORED + 2)]
    got = reader.messages()
    assert [message.topic for message in got] == expected
    inner = topic_filter.removeprefix("$share/g/").encode()
    assert all(matches(inner, message.topic.encode()) for message in got)
    if qos:
        harness.kill()
        again: FakeClient = (
            harness.connect("r", clean=False) if version == 4 else harness.connect5("r", clean_start=False)
        )
        assert [message.topic for message in again.messages()] == expected


def test_a_long_replay_is_encoded_once_for_all_readers(harness: BrokerHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    publish(harness, "a/x", range(STORED))
    harness.advance(1.0)
    harness.storage.logs["all"].drain()
    harness.settle()
    monkeypatch.setattr(encoding, "encode_packet", None)
    for client_id in ("one", "two"):
        reader = harness.connect(client_id).send(packets.subscribe(1, ("$replay/earliest/a/#", 0)))
        assert {message.topic for message in reader.messages()} == {"$replay/earliest/a/x"}
        assert len(harness.storage.logs["all"].read(0).encodings) == 1


def test_a_message_whose_name_with_its_prefix_is_too_long_is_skipped_and_counted(harness: BrokerHarness) -> None:
    reader = harness.connect("r").send(packets.subscribe(1, ("$replay/earliest/#", 0)))
    publish(harness, "t" * 65_535, [0])
    publish(harness, "short", [1])
    assert [message.payload for message in reader.messages()] == [b"1"]
    assert harness.broker.core.counters.skipped["too_large"] == 1


@pytest.mark.parametrize("options", [[("replay-from", "earliest")], [("with-offset", "1"), ("replay-from", "0")]])
def test_a_replay_by_user_property_delivers_the_original_name(
    harness: BrokerHarness, options: list[tuple[str, str]]
) -> None:
    publish(harness, "a/x", range(2))
    reader = harness.connect5("r")
    reader.send(packets5.subscribe(1, ("a/#", 0), user_property=options))
    assert [message.topic for message in reader.messages()] == ["a/x"] * 2


def test_the_end_of_a_replay_is_reported_only_to_subscribers_of_end_topics(harness: BrokerHarness) -> None:
    publish(harness, "a/x", range(2))
    reader = harness.connect5("r")
    reader.send(packets5.subscribe(1, ("$replay/earliest/#", 0), user_property=[("replay-until", "latest")]))
    assert [message.payload for message in reader.messages()] == [b"0", b"1"]


def test_the_newest_subscription_of_a_member_still_counts_after_a_restart(harness, monkeypatch):
    monkeypatch.setattr("highway.storage.checkpoint.packed_values._PAGES", 3)  # the stored keys change their order
    reader = harness.connect("r", clean=False)
    for form in ("$share/g/$replay/1h/t{}", "$share/g/t{}"):
        reader.send(packets.subscribe(1, *((form.format(number), 1) for number in range(8))))
        harness.advance(0.01)
    harness.restart()
    again = harness.connect("r", clean=False)
    for number in range(8):
        publish(harness, f"t{number}", [number])
    assert [message.topic for message in again.messages()] == [f"t{number}" for number in range(8)]
