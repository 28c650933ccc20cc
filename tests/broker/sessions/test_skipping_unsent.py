"""An operator takes back a message that still waits for its client."""

import json
import random
from functools import partial

import pytest

from highway.broker.operations import administration
from highway.broker.operations.lag import session_lag
from highway.broker.operations.waiting import (
    MAX_LISTED,
    Choice,
    NothingToSkipError,
    skip_unacknowledged,
    waiting_detail,
)
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.depth import seeds


def site(tmp_path, *names, topic_filter="cmd/#", **settings):
    harness = BrokerHarness(tmp_path, reconnect_rate=None, **settings)
    for name in names or ["pump"]:
        harness.connect(name, clean=False).send(packets.subscribe(1, (topic_filter, 1), ("$gap/#", 0))).drop()
    return harness


def publish(harness, *payloads, topic="cmd/pump"):
    office = harness.connect("office")
    for number, payload in enumerate(payloads, 1):
        office.send(packets.publish(topic, payload, qos=1, packet_id=number))
        harness.advance(0.01)


def look_up(harness, *call):
    results = []
    harness.broker.core.lookups.run("operator", partial(*call), results.append)
    harness.settle()
    if isinstance(results[0], Exception):
        raise results[0]
    return results[0]


def skip(harness, **choice):
    return look_up(harness, skip_unacknowledged, harness.broker, "pump", Choice(**choice))


def waiting(harness):
    return look_up(harness, waiting_detail, harness.broker.sessions["pump"])["waiting"]


def payloads(messages):
    return [message.payload for message in messages if not message.topic.startswith("$gap/")]


def skipped_gaps(messages):
    gaps = [json.loads(message.payload) for message in messages if message.topic.startswith("$gap/")]
    return [(gap["from"], gap["to"]) for gap in gaps if gap["reason"] == "skipped"]


@pytest.mark.slow
@pytest.mark.parametrize("then", [BrokerHarness.settle, BrokerHarness.restart, BrokerHarness.kill])
@pytest.mark.parametrize("offset", [0, 1, 2])
def test_only_the_skipped_message_is_left_out_and_only_for_its_client(tmp_path, offset, then):
    harness, sent = site(tmp_path, "pump", "auditor"), [b"open", b"wrong", b"close"]
    publish(harness, *sent)
    assert [(row["sent"], row["can_skip"]) for row in waiting(harness)] == [(False, True)] * 3
    assert skip(harness, offset=offset).offset == offset
    assert session_lag(harness.broker.sessions["pump"]).messages == 2
    then(harness)
    assert [row["offset"] for row in waiting(harness)] == sorted({0, 1, 2} - {offset})
    got = harness.connect("pump", clean=False).drain()
    assert payloads(got) == sent[:offset] + sent[offset + 1 :]
    assert skipped_gaps(got) == [(offset, offset)]
    assert payloads(harness.connect("auditor", clean=False).drain()) == sent


def test_the_default_is_the_oldest_message_and_none_is_skipped_twice(tmp_path):
    harness = site(tmp_path)
    publish(harness, b"a", b"b")
    assert [skip(harness).offset, skip(harness).offset] == [0, 1]
    for choice in ({}, {"offset": 1}):
        with pytest.raises(NothingToSkipError, match="no unacknowledged message"):
            skip(harness, **choice)


def test_a_message_far_behind_the_listed_ones_is_chosen_by_its_offset(tmp_path):
    harness, sent = site(tmp_path), [b"%d" % number for number in range(300)]
    publish(harness, *sent)
    skip(harness, offset=250)
    assert payloads(harness.connect("pump", clean=False).drain()) == sent[:250] + sent[251:]


@pytest.mark.parametrize(
    ("choice", "why"),
    [
        ({"offset": 0}, "in the logs other, urgent"),
        ({"topic": "cmd/pump"}, "several messages with topic 'cmd/pump'"),
        ({"offset": 2}, "no unacknowledged message with offset 2"),
    ],
)
def test_a_choice_that_names_no_single_message_of_the_client_skips_nothing(tmp_path, choice, why):
    entries = (b"cmd/urgent", "urgent", Durability.SAFE), (b"#", "other", Durability.FAST)
    harness = site(tmp_path, entries=entries)
    publish(harness, b"a", b"b")
    publish(harness, b"not subscribed", topic="news")
    publish(harness, b"!", topic="cmd/urgent")
    with pytest.raises(NothingToSkipError, match=why):
        skip(harness, **choice)
    assert len(waiting(harness)) == 3


@pytest.mark.parametrize("before", [0, 1])
def test_a_topic_chooses_nothing_if_further_messages_may_have_it_too(tmp_path, before):
    harness = site(tmp_path)
    publish(harness, *[b"right"] * before, topic="cmd/valve")
    publish(harness, *[b"other"] * MAX_LISTED)
    publish(harness, b"wrong", topic="cmd/valve")
    with pytest.raises(NothingToSkipError, match="add --offset"):
        skip(harness, topic="cmd/valve")
    assert session_lag(harness.broker.sessions["pump"]).messages == before + MAX_LISTED + 1


def test_a_skip_holds_when_a_replay_replaces_the_subscription(tmp_path):
    harness = site(tmp_path, max_inflight=1)
    publish(harness, b"a", b"b", b"wrong", b"c")
    skip(harness, offset=2)
    pump = harness.connect("pump", clean=False).send(packets.subscribe(2, ("$replay/latest/cmd/#", 1)))
    assert b"wrong" not in (got := payloads(pump.drain()))
    assert set(got) == {b"a", b"b", b"c"}


def test_the_client_still_gets_the_message_as_a_member_of_a_group(tmp_path):
    harness = site(tmp_path)
    harness.connect("pump", clean=False).send(packets.subscribe(2, ("$share/all/cmd/#", 1))).drop()
    publish(harness, b"job")
    skip(harness, offset=0)
    assert payloads(harness.connect("pump", clean=False).drain()) == [b"job"]


def test_a_reset_undoes_a_skip(tmp_path):
    harness = site(tmp_path)
    publish(harness, b"right")
    skip(harness)
    administration.reset_session(harness.broker, "pump", "earliest", lambda _: None)
    harness.settle()
    assert payloads(harness.connect("pump", clean=False).drain()) == [b"right"]


def test_a_skip_is_forgotten_once_the_client_has_passed_it(tmp_path):
    harness = site(tmp_path)
    publish(harness, b"wrong", b"right")
    skip(harness)
    for _ in range(2):
        pump = harness.connect("pump", clean=False)
        pump.drain()
        pump.drop()
    assert not harness.broker.sessions["pump"].subscriptions.skipped


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(6))
def test_skips_between_visits_and_kills_drop_the_chosen_messages_and_no_other(tmp_path, seed):
    chance = random.Random(seed)
    entries = (b"cmd/urgent", "urgent", Durability.SAFE), (b"#", "other", Durability.SAFE)
    harness = site(tmp_path, entries=entries, max_inflight=chance.choice([1, 3, 20]))
    sizes, skipped, got = [], set(), set()  # each message has its own size

    def visit():
        got.update(map(len, payloads(harness.connect("pump", clean=False).drain())))
        harness.connect("pump", clean=False).drop()

    def send():
        sizes.append(len(sizes) + 1)
        publish(harness, bytes(sizes[-1]), topic=chance.choice(["cmd/a", "cmd/b", "cmd/urgent"]))

    def skip_any():
        for row in chance.sample(rows := waiting(harness), min(1, len(rows))):
            if row["payload_bytes"] not in got:  # a kill repeats messages
                skipped.add(skip(harness, log=row["log"], offset=row["offset"]).payload_bytes)

    def fail():
        harness.connect("pump", clean=False).drop()

    steps = [send, skip_any, visit, fail, harness.kill, harness.restart]
    for step in chance.choices(steps, [12, 5, 1, 2, 1, 1], k=120):
        step()
    visit()
    assert skipped
    assert got == set(sizes) - skipped
