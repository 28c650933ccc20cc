"""A crash leaves reserved offsets unused. Subscribers read past them and are told about them once."""

import json
from pathlib import Path

import pytest

from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient
from tests.harness import packets, packets5


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    return BrokerHarness(tmp_path, ((b"#", "b", Durability.BALANCED),))


def publish(peer: FakeClient, *payloads: bytes) -> None:
    for payload in payloads:
        peer.send(packets.publish("t", payload, qos=1, packet_id=1))


def move_to_segments(harness: BrokerHarness) -> None:
    """Move every record into segments and empty the caches."""
    harness.storage.checkpoint()
    harness.advance(30.0)
    harness.storage.checkpoint()
    harness.settle()
    for log in harness.storage.logs.values():
        log.drain()
    harness.settle()
    harness.storage._core.cache.discard_below(harness.storage.logs["b"].log_id, 1 << 62)


def test_a_reader_continues_after_unused_offsets(harness: BrokerHarness) -> None:
    publish(harness.connect("p"), b"one", b"two")
    harness.kill()
    publish(harness.connect("p"), b"three")
    move_to_segments(harness)
    reader = harness.connect("r").send(packets.subscribe(1, ("$gap/#", 0), ("$log/earliest/+/t", 0)))
    got = reader.messages()
    beyond = harness.storage.logs["b"].high_watermark - 1
    notice = {"from": 2, "to": beyond - 1, "reason": "unclean-stop"}
    assert [(message.topic, message.payload) for message in got if message.topic.startswith("$log")] == [
        ("$log/earliest/0/t", b"one"),
        ("$log/earliest/1/t", b"two"),
        (f"$log/earliest/{beyond}/t", b"three"),
    ]
    assert [json.loads(message.payload) for message in got if message.topic == "$gap/b"] == [notice]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stop", "text"), [("kill", "were never used"), ("reboot", "were skipped, and may include messages lost")]
)
def test_unused_offsets_are_not_counted_as_lost(
    harness: BrokerHarness, caplog: pytest.LogCaptureFixture, stop: str, text: str
) -> None:
    caplog.set_level("INFO", "highway.broker")
    publish(harness.connect("p"), b"one")
    getattr(harness, stop)()
    publish(harness.connect("p"), b"two")
    reader = harness.connect("r").send(packets.subscribe(1, ("$log/earliest/+/t", 0)))
    assert [message.payload for message in reader.messages()] == [b"one", b"two"]
    (told,) = [record for record in caplog.records if "offsets" in record.message]
    assert told.levelname == "INFO"
    assert told.message.startswith(f"log b: offsets 1 to 65536 {text}")
    assert harness.broker.core.counters.gap_messages == 0


def test_unused_offsets_below_the_log_start_are_not_counted_as_deleted_messages(harness: BrokerHarness) -> None:
    harness.connect("r", clean=False).send(packets.subscribe(1, ("t", 1))).drop()
    publish(harness.connect("p"), b"one", b"two")
    harness.reboot()
    publish(harness.connect("p"), b"three", b"four")
    log = harness.storage.logs["b"]
    log.move_start(log.high_watermark - 1)  # what retention does
    harness.storage.checkpoint()
    harness.restart()
    assert [message.payload for message in harness.connect("r", clean=False).messages()] == [b"four"]
    assert harness.broker.core.counters.gap_messages == 3
    unused_end = log.high_watermark - 2
    assert [gap[1][:3] for gap in harness.broker.sessions["r"].history.missed] == [
        (0, 2, "retention"),
        (2, unused_end, "unclean-stop"),
        (unused_end, unused_end + 1, "retention"),
    ]


def test_a_reader_is_live_at_the_end_of_a_log_with_unused_offsets(harness: BrokerHarness) -> None:
    publish(harness.connect("p"), b"one")
    harness.kill()
    move_to_segments(harness)
    reader = harness.connect("r").send(packets.subscribe(1, ("$gap/#", 0), ("$log/earliest/+/t", 0)))
    assert [message.topic for message in reader.messages()] == ["$log/earliest/0/t", "$gap/b"]
    publish(harness.connect("p"), b"two")
    assert [message.payload for message in reader.messages()] == [b"two"]


def test_unused_offsets_are_not_counted_as_stored_messages(harness: BrokerHarness) -> None:
    publish(harness.connect("p"), b"one", b"two")
    harness.kill()
    publish(harness.connect("p"), b"three")
    reader = harness.connect("r").send(packets.subscribe(1, ("$SYS/broker/store/messages/count", 0)))
    harness.advance(10.0)
    assert harness.storage.logs["b"].high_watermark > 3
    assert [message.payload for message in reader.messages()][-1] == b"3"


def test_a_batch_larger_than_the_cache_can_be_read(harness: BrokerHarness) -> None:
    publish(harness.connect("p"), bytes(1000))
    harness.storage._core.cache._limit = 10
    move_to_segments(harness)
    reader = harness.connect("r").send(packets.subscribe(1, ("$replay/earliest/t", 0)))
    assert [message.payload for message in reader.messages()] == [bytes(1000)]


@pytest.mark.slow
@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("came_back", [False, True])
def test_the_group_member_that_gets_the_next_message_is_told_about_a_gap(
    harness: BrokerHarness, version: int, *, came_back: bool
) -> None:
    publish(harness.connect("p"), b"one", b"two")
    share = "$share/g/$replay/earliest/t"

    def member(name: str) -> FakeClient:
        if version == 5:
            peer: FakeClient = harness.connect5(name)
            return peer.send(packets5.subscribe(1, (share, 1)))
        return harness.connect(name).send(packets.subscribe(1, ("$gap/b", 0), (share, 1)))

    first = None
    if came_back:  # the first member ends, so its two messages go to the second
        first = member("first")
        assert len(first.messages()) == 2
    harness.reboot()
    publish(harness.connect("p"), b"three")
    move_to_segments(harness)
    got = member("second").messages()
    beyond = harness.storage.logs["b"].high_watermark - 1
    assert [message.payload for message in got if message.topic == "$replay/earliest/t"] == [b"one", b"two", b"three"]
    if version == 5:
        expected = [("gap", f"2-{beyond - 1}"), ("gap-reason", "unclean-stop")]
        assert [message.all("user_property") for message in got] == [[], [], expected]
    else:
        notice = {"from": 2, "to": beyond - 1, "reason": "unclean-stop"}
        assert [json.loads(message.payload) for message in got if message.topic == "$gap/b"] == [notice]


def test_a_gap_notice_of_a_group_waits_for_a_member_that_can_receive_it(harness: BrokerHarness) -> None:
    publish(harness.connect("p"), b"one")
    old = harness.connect("old", clean=False).send(packets.subscribe(1, ("$share/g/t", 0)))
    harness.reboot()
    old = harness.connect("old", clean=False)
    publish(harness.connect("p"), b"two")
    move_to_segments(harness)
    assert [message.payload for message in old.messages()] == [b"two"]
    new = harness.connect5("new")
    new.send(packets5.subscribe(1, ("$share/g/t", 0)))
    old.send(packets.DISCONNECT)
    publish(harness.connect("p"), b"three")
    (message,) = new.messages()
    assert message.all("user_property")[0] == ("gap", f"1-{harness.storage.logs['b'].high_watermark - 3}")
