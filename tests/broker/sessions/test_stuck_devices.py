"""A device that fails at the same message at every wake is named, and an operator can skip that message."""

import json
from functools import partial

import pytest

from highway.broker.operations import administration
from highway.broker.operations.waiting import Choice, NothingToSkipError, skip_unacknowledged, waiting_detail
from highway.broker.sessions import stuck
from highway.broker.sessions.waiting_message import WaitingMessage
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets

PLAN = WaitingMessage("commands", 400, "other", 0)
PUBREC, PUBREL = 0x50, 0x62


def site(tmp_path, qos=1, names=("pump",), topic_filter="commands", **settings):
    harness = BrokerHarness(tmp_path, reconnect_rate=None, **settings)
    for name in names:
        harness.connect(name, clean=False).send(packets.subscribe(1, (topic_filter, qos), ("$gap/#", 0))).drop()
    publish(harness, b"." * 400, b"start", b"stop")
    return harness


def publish(harness, *payloads, topic="commands", retain=False):
    office = harness.connect("office")
    for number, payload in enumerate(payloads, 1):
        office.send(packets.publish(topic, payload, qos=2, packet_id=number, retain=retain))
        harness.advance(0.01)


def fail(harness, times=1, name="pump"):
    for _ in range(times):
        harness.connect(name, clean=False).drop()


def look_up(harness, *call):
    results = []
    harness.broker.core.lookups.run("operator", partial(*call), results.append)
    harness.settle()
    if isinstance(results[0], Exception):
        raise results[0]
    return results[0]


def skip(harness, name="pump", **choice):
    return look_up(harness, skip_unacknowledged, harness.broker, name, Choice(**choice))


def detail(harness, name="pump"):
    return look_up(harness, waiting_detail, harness.broker.sessions[name])


def listed(harness):
    return {session.client_id: found.oldest for session, found in harness.broker.sessions.stuck.current().items()}


@pytest.mark.slow
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize(
    "free",
    [
        lambda harness: harness.connect("pump", clean=False).drain(),
        lambda harness: harness.connect("pump", clean=True),
        lambda harness: administration.drop_session(harness.broker, "pump"),
        skip,
    ],
    ids=["acknowledged", "clean start", "dropped", "skipped"],
)
def test_a_client_is_stuck_from_its_third_failed_connection_until_the_message_is_gone(tmp_path, qos, free):
    harness = site(tmp_path, qos)
    harness.restart()
    fail(harness, 2)
    assert (listed(harness), detail(harness)["stuck"]) == ({}, None)
    fail(harness)
    assert listed(harness) == {"pump": PLAN}
    assert detail(harness)["stuck"].items() >= {"topic": "commands", "payload_bytes": 400, "connections": 3}.items()
    free(harness)
    assert not listed(harness)


def test_a_client_that_takes_one_message_at_each_wake_is_not_stuck(tmp_path):
    harness = site(tmp_path)
    publish(harness, b"a", b"b", b"c")
    for _ in range(5):
        pump = harness.connect("pump", clean=False)
        pump.send(packets.ack(0x40, pump.messages()[0].packet_id)).drop()
        assert not listed(harness)


def test_the_count_is_stored_with_the_session_and_so_follows_it_to_another_node(tmp_path):
    harness = site(tmp_path)
    for _ in range(3):
        assert not listed(harness)
        fail(harness)
        harness.restart()
    assert listed(harness) == {"pump": PLAN}


def test_connections_that_end_before_the_resend_do_not_count(tmp_path):
    harness = site(tmp_path)
    fail(harness)
    for _ in range(3):
        harness.unsettled(packets.connect("pump", clean=False) + b"\xe0\0")
        harness.settle()
    assert not listed(harness)


def test_the_list_is_bounded_and_each_session_still_knows_its_own_state(tmp_path, monkeypatch):
    monkeypatch.setattr(stuck, "MAX_LISTED", 2)
    harness = site(tmp_path, names="abc")
    for name in "abc" * 3:
        fail(harness, name=name)
    assert [*listed(harness)] == ["a", "b"]
    assert detail(harness, "c")["stuck"]["offset"] == 0
    skip(harness, "a")
    fail(harness, name="c")
    assert [*listed(harness)] == ["b", "c"]


@pytest.mark.parametrize("restarts", [False, True])
def test_the_first_waiting_messages_of_all_logs_are_listed_in_order(tmp_path, restarts):
    entries = (b"commands/urgent", "urgent", Durability.SAFE), (b"#", "other", Durability.FAST)
    harness = site(tmp_path, topic_filter="commands/#", entries=entries, max_inflight=2)
    publish(harness, b"!", topic="commands/urgent")
    publish(harness, b"21", topic="readings")
    publish(harness, *[b"go"] * 20)
    fail(harness)
    if restarts:
        harness.restart()
    rows = [(row["log"], row["offset"], row["payload_bytes"], row["sent"]) for row in detail(harness)["waiting"]]
    assert rows[:4] == [("other", 0, 400, True), ("other", 1, 5, True), ("other", 2, 4, False), ("urgent", 0, 1, False)]
    assert rows[4:] == [("other", offset, 2, False) for offset in range(4, 10)]


@pytest.mark.slow
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("then", ["settle", "restart", "kill"])
def test_a_skip_drops_one_message_for_one_session_and_leaves_a_notice(tmp_path, qos, then, caplog):
    harness = site(tmp_path, qos, names=("pump", "twin"), entries=((b"#", "other", Durability.SAFE),))
    pump = harness.connect("pump", clean=False)
    assert skip(harness) == PLAN
    assert pump.link.closed
    assert "an operator skipped 400 bytes on 'commands' (log other, offset 0)" in caplog.text
    assert not harness.broker.core.counters.gap_messages
    getattr(harness, then)()

    pump = harness.connect("pump", clean=False)
    assert (packets.ack(PUBREL, 1) in pump.link.written) == (qos == 2)
    notice, *commands = [message.payload for message in pump.drain()]
    assert json.loads(notice) == {"from": 0, "to": 0, "reason": "skipped"}
    assert commands == [b"start", b"stop"]
    assert not harness.broker.sessions["pump"].inflight
    assert len(harness.connect("twin", clean=False).drain()) == 3


def test_each_skip_takes_the_next_message_and_keeps_the_pubrels(tmp_path):
    harness = site(tmp_path, qos=2)
    fail(harness, 3)
    assert [skip(harness).offset for _ in range(3)] == [0, 1, 2]
    with pytest.raises(NothingToSkipError, match="no unacknowledged message"):
        skip(harness)
    assert [first for first, _ in harness.connect("pump", clean=False).take()].count(PUBREL) == 3


def test_a_client_that_has_forgotten_its_qos_2_exchanges_is_freed_without_a_loss(tmp_path):
    harness = site(tmp_path, qos=2)
    harness.connect("pump", clean=False).send(packets.ack(PUBREC, 1) + packets.ack(PUBREC, 2)).drop()
    fail(harness, 2)
    assert skip(harness) == PLAN
    harness.restart()
    _, (first, body) = harness.connect("pump", clean=False).take()
    assert packets.parse_publish(first, body).payload == b"stop"


@pytest.mark.slow
def test_a_retained_message_is_skipped_with_the_copies_of_all_wakes(tmp_path):
    harness = BrokerHarness(tmp_path)
    publish(harness, b"large", retain=True)
    for _ in range(4):
        harness.connect("pump", clean=False).send(packets.subscribe(1, ("commands", 1)))
    assert skip(harness) == WaitingMessage("commands", 5)
    harness.restart()
    assert not harness.connect("pump", clean=False).messages()


def test_skipping_a_missed_message_takes_its_retained_copies_but_no_other_value(tmp_path):
    harness, subscribe = BrokerHarness(tmp_path), packets.subscribe(1, ("commands", 1))
    harness.connect("pump", clean=False).send(subscribe).drop()
    for payload in b"large", b"small":
        publish(harness, payload, retain=True)
        harness.connect("pump", clean=False).send(subscribe).drop()
    assert skip(harness).offset == 0
    assert harness.connect("pump", clean=False).payloads() == [b"small", b"small"]


@pytest.mark.parametrize(
    ("clean", "topic_filter", "why"),
    [
        (False, "news", "no unacknowledged"),
        (True, "commands", "ends with"),
        (False, "$share/g/commands", "next member"),
    ],
)
def test_a_refused_skip_leaves_the_client_connected(tmp_path, clean, topic_filter, why):
    harness = BrokerHarness(tmp_path)
    pump = harness.connect("pump", clean=clean).send(packets.subscribe(1, (topic_filter, 1)))
    publish(harness, b"start")
    with pytest.raises(NothingToSkipError, match=why):
        skip(harness)
    assert not pump.link.closed


@pytest.mark.slow
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("before", [0, 250])
def test_the_largest_message_is_named_and_can_be_skipped_alone(tmp_path, qos, before):
    harness = site(tmp_path, qos)
    fail(harness, 3)
    assert detail(harness)["stuck"]["largest"] is None
    publish(harness, *[b"go"] * before, bytes(2000), b"last")
    fail(harness)
    image = WaitingMessage("commands", 2000, "other", 3 + before)
    assert [*harness.broker.sessions.stuck.current().values()] == [(PLAN, image)]
    assert detail(harness)["stuck"]["remedies"].endswith(f"skip pump --log other --offset {image.offset}")
    assert skip(harness, log="other", offset=image.offset) == image
    assert not listed(harness)
    harness.kill()
    got = [message.payload for message in harness.connect("pump", clean=False).drain() if message.topic == "commands"]
    assert got == [b"." * 400, b"start", b"stop", *[b"go"] * before, b"last"]


def test_a_retained_message_is_chosen_by_its_topic(tmp_path):
    harness = site(tmp_path)
    publish(harness, bytes(2000), topic="week plan", retain=True)
    for _ in range(3):
        harness.connect("pump", clean=False).send(packets.subscribe(1, ("week plan", 1))).drop()
    assert detail(harness)["stuck"]["remedies"].endswith("skip pump --topic 'week plan'")
    assert skip(harness, topic="week plan") == WaitingMessage("week plan", 2000)
    assert [row["topic"] for row in detail(harness)["waiting"]] == ["commands"] * 3


@pytest.mark.parametrize(
    ("choice", "why"),
    [
        ({"offset": 0}, "in the logs other, urgent"),
        ({"offset": 4}, "no unacknowledged message with offset 4"),
        ({"offset": 1, "log": "urgent"}, "no unacknowledged message with log 'urgent' and offset 1"),
    ],
)
def test_a_choice_that_names_no_single_message_skips_nothing(tmp_path, choice, why):
    entries = (b"commands/urgent", "urgent", Durability.SAFE), (b"#", "other", Durability.FAST)
    harness = site(tmp_path, topic_filter="commands/#", entries=entries)
    publish(harness, b"!", topic="commands/urgent")
    fail(harness)
    publish(harness, b"unsent")
    with pytest.raises(NothingToSkipError, match=why):
        skip(harness, **choice)
    assert len(detail(harness)["waiting"]) == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("asked", "advice"),
    [
        ({}, "If the client gets too many messages at once, lower max_inflight of its listener. "),
        ({"receive_maximum": 5000}, "If the client gets too many messages at once, lower the Receive Maximum"),
        ({"receive_maximum": 1}, "If it can't take this message"),
    ],
)
def test_the_advice_names_the_window_that_applies_to_the_client(tmp_path, asked, advice):
    harness = site(tmp_path)
    for _ in range(3):
        harness.connect5("pump", clean_start=False, session_expiry_interval=600, **asked).drop()
    for _ in range(2):
        assert detail(harness)["stuck"]["remedies"].startswith(advice)
        harness.restart()
