"""Subscribers of a compacted log receive the newest message of each topic and no notice of a gap."""

import dataclasses
from pathlib import Path

import pytest

from highway.broker.operations import administration
from highway.storage.log.writer import SETTLING_CHECKPOINTS
from tests.broker.harness import BrokerHarness
from tests.harness import packets

TOPICS = 5
COUNT = 400


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path, max_inflight=100)
    harness.logs = [dataclasses.replace(log, cleanup="compact", retention_ms=None) for log in harness.logs]
    harness.restart()
    return harness


def publish(harness: BrokerHarness, count: int = COUNT, first: int = 0) -> None:
    peer = harness.connect("sensor")
    for number in range(first, first + count):
        peer.feed(packets.publish(f"state/{number % TOPICS}", b"%d" % number, qos=1, packet_id=number % 60_000 + 1))
    harness.settle()
    peer.drop()


def compact(harness: BrokerHarness) -> None:
    """Run the compaction that otherwise happens in the background."""
    storage = harness.storage
    log = storage.logs["other"]
    log.drainer.flush(log.drainer.synced, everything=True)
    harness.settle()
    log.roll(lambda: None)
    harness.settle()
    for _ in range(SETTLING_CHECKPOINTS):
        storage.checkpoint()
        harness.settle()
    storage.maintainer.compact_now(log)
    assert sum(segment.index.records for segment in log.writer.segments) == TOPICS


NEWEST = list(range(COUNT - TOPICS, COUNT))


def test_a_replay_returns_the_newest_message_of_each_topic(harness: BrokerHarness) -> None:
    publish(harness)
    compact(harness)
    assert harness.connect("a").send(packets.subscribe(1, ("$replay/earliest/#", 1))).numbers() == NEWEST
    assert harness.connect("b").send(packets.subscribe(1, ("$replay/100/state/#", 1))).numbers() == NEWEST
    assert harness.connect("c").send(packets.subscribe(1, ("$replay/-3/#", 1))).numbers() == NEWEST[-3:]
    assert harness.connect("d").send(packets.subscribe(1, ("$replay/earliest/state/2", 0))).numbers() == [COUNT - 3]


def test_a_resumed_session_gets_no_gap_notice_for_replaced_messages(harness: BrokerHarness) -> None:
    peer = harness.connect5("away", session_expiry_interval=3600)
    peer.subscribe(("state/#", 1))
    peer.drop()
    publish(harness)
    compact(harness)
    back = harness.connect5("away", clean_start=False, session_expiry_interval=3600)
    messages = back.drain()
    assert [int(message.payload) for message in messages] == NEWEST
    assert not any("gap" in str(message) for message in messages)
    assert harness.broker.core.counters.gap_messages == 0
    publish(harness, 3, COUNT)
    assert [int(message.payload) for message in back.drain()] == [COUNT, COUNT + 1, COUNT + 2]


def test_session_details_show_that_a_log_is_compacted(harness: BrokerHarness) -> None:
    harness.connect("c", clean=False).send(packets.subscribe(1, ("state/#", 1), ("$share/g/state/#", 1)))
    detail = administration.session_detail(harness.broker.sessions["c"])
    assert [item["compacted"] for item in (*detail["positions"], *detail["groups"])] == [True, True]


def test_an_unacknowledged_message_that_was_replaced_is_not_resent(harness: BrokerHarness) -> None:
    peer = harness.connect("c", clean=False)
    peer.send(packets.subscribe(1, ("state/#", 1)))
    publish(harness)
    assert len(peer.messages()) == 100, "the window is full of unacknowledged messages"
    peer.drop()
    compact(harness)
    back = harness.connect("c", clean=False)
    assert back.numbers() == NEWEST


def test_a_replaced_message_can_not_be_fetched(harness: BrokerHarness) -> None:
    publish(harness)
    compact(harness)
    peer = harness.connect5("c")
    assert peer.subscribe(("$fetch/399/state/4", 0)) == [0]
    assert int(peer.message().payload) == 399
    (code,) = peer.subscribe(("$fetch/3/state/3", 0))
    assert code >= 0x80


def test_a_compaction_during_a_replay_loses_no_newest_message(harness: BrokerHarness) -> None:
    publish(harness)
    slow = harness.connect("slow")
    slow.send(packets.subscribe(1, ("$replay/earliest/#", 1)))
    got = [slow.messages()]
    compact(harness)
    while got[-1]:
        for message in got[-1]:
            slow.send(packets.ack(0x40, message.packet_id))
        got.append(slow.messages())
    numbers = [int(message.payload) for messages in got for message in messages]
    assert numbers[:100] == list(range(100))
    assert numbers == sorted(set(numbers))
    assert set(NEWEST) <= set(numbers)
