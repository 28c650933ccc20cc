"""A change of subscriptions loses and repeats nothing that some filter matched all the time."""

import json
from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.operations.lag import session_lag
from highway.broker.sessions import positions
from highway.storage import Durability
from tests.broker.flood_protection import awaited_messages as keeping
from tests.broker.harness import BrokerHarness
from tests.broker.permissions import PUBLISHER, RIGHT, change, publish, received
from tests.harness import packets, packets5
from tests.harness.line_counter import lines_run

COMMAND, READING = "plant/7/cmd", "plant/1/temp"
NARROW = (PUBLISHER, AclRule(allow=True, permissions=frozenset(Permission), topic_filter=b"plant/7/#"))


@pytest.fixture(params=[False, True], ids=["one log", "per_topic"])
def harness(tmp_path, request):
    entries = (b"plant/#", "plant", Durability.SAFE), (b"#", "other", Durability.SAFE)
    return BrokerHarness(tmp_path, entries, acl=RIGHT, per_topic={"plant": 10} if request.param else {})


@pytest.fixture(params=["stay", "reconnect", "restart", "kill"])
def interrupt(harness, request):
    def interrupted(peer):
        if request.param == "stay":
            return peer
        if request.param == "reconnect":
            peer.drop()
        else:
            getattr(harness, request.param)()
        return harness.connect("s", clean=False)

    return interrupted


def subscribe(peer, *filters):
    return peer.send(packets.subscribe(1, *((name, 2) for name in filters)))


def unsubscribe(peer, *filters):
    return peer.send(packets.unsubscribe(1, *filters))


def lagging(harness, *filters):
    """Return a client whose messages wait in the logs."""
    peer = subscribe(harness.connect("s", clean=False), *filters)
    peer.link.congested = True
    return peer


def catch_up(peer):
    peer.link.congested = False
    peer.harness.settle()
    return received(peer)


@pytest.mark.slow
def test_a_wider_filter_takes_over_what_the_narrow_one_has_missed(harness, interrupt):
    peer = lagging(harness, COMMAND)
    publish(harness, 1, topic=READING)
    publish(harness, 2, 3, topic=COMMAND)
    unsubscribe(subscribe(peer, "plant/#"), COMMAND)
    publish(harness, 4, topic=READING)
    assert session_lag(harness.broker.sessions["s"]).messages in (3, 4)
    assert sorted(catch_up(interrupt(peer))) == [2, 3, 4]


@pytest.mark.slow
def test_a_narrower_filter_takes_over_only_its_own_topics(harness, interrupt):
    peer = lagging(harness, "plant/#")
    publish(harness, 1, topic=READING)
    publish(harness, 2, topic=COMMAND)
    unsubscribe(subscribe(peer, "+/7/+"), "plant/#")
    assert catch_up(interrupt(peer)) == [2]


@pytest.mark.slow
def test_topics_pass_through_a_chain_of_filters_only_if_each_matches_them(harness, interrupt):
    peer = lagging(harness, "plant/7/+")
    for number, topic in enumerate([COMMAND, "plant/7/set", "plant/8/cmd"]):
        publish(harness, number, topic=topic)
    unsubscribe(subscribe(peer, "plant/+/cmd"), "plant/7/+")
    publish(harness, 3, topic="plant/8/cmd")
    unsubscribe(subscribe(peer, "#"), "plant/+/cmd")
    assert sorted(catch_up(interrupt(peer))) == [0, 3]


@pytest.mark.slow
def test_a_filter_that_ends_and_begins_again_gets_nothing_from_before(harness, interrupt):
    peer = lagging(harness, COMMAND, READING)
    publish(harness, 1, topic=COMMAND)
    publish(harness, 2, topic=READING)
    subscribe(unsubscribe(peer, COMMAND), COMMAND)
    assert catch_up(interrupt(peer)) == [2]


def with_wide_filter_paused(harness, *others):
    peer = subscribe(harness.connect("s", clean=False), "plant/#", *others)
    change(harness, NARROW)
    publish(harness, 1, topic=READING)
    publish(harness, 2, topic=COMMAND)
    return peer


@pytest.mark.slow
@pytest.mark.parametrize("ends", [False, True])
def test_a_resumed_filter_does_not_repeat_what_another_one_has_got(harness, interrupt, ends):
    peer = with_wide_filter_paused(harness, COMMAND)
    assert received(peer) == [2]
    if ends:
        unsubscribe(peer, COMMAND)
    publish(harness, 3, topic=COMMAND)
    assert received(peer) == [3] * (not ends)
    peer = interrupt(peer)
    peer.link.congested = True
    change(harness, RIGHT)
    assert sorted(catch_up(interrupt(peer))) == [1] + [3] * ends


@pytest.mark.slow
def test_a_new_filter_gets_what_a_paused_one_is_owed_on_its_topics(harness, interrupt):
    peer = with_wide_filter_paused(harness)
    subscribe(peer, COMMAND)
    publish(harness, 3, topic=COMMAND)
    assert received(peer) == [2, 3]
    peer = interrupt(peer)
    change(harness, RIGHT)
    assert received(peer) == [1]


@pytest.mark.slow
@pytest.mark.parametrize("paused", [COMMAND, "plant/+/cmd"])
def test_a_wider_filter_does_not_skip_the_denied_messages_of_a_paused_one(harness, interrupt, paused):
    peer = subscribe(harness.connect("s", clean=False), "plant/#", paused)
    change(
        harness,
        (AclRule(allow=False, permissions=frozenset([Permission.SUBSCRIBE]), topic_filter=b"plant/+/cmd"), *RIGHT),
    )
    for number, topic in enumerate([COMMAND, READING, "plant/8/cmd", COMMAND, READING]):
        publish(harness, number, topic=topic)
    assert received(peer) == [1, 4]
    peer = interrupt(peer)
    change(harness, RIGHT)
    assert sorted(received(peer)) == ([0, 3] if paused == COMMAND else [0, 2, 3])


@pytest.mark.slow
def test_a_denied_topic_of_a_paused_filter_holds_up_no_other_topic(harness, interrupt):
    peer = subscribe(harness.connect("s", clean=False), "plant/#", "plant/7/#")
    change(
        harness,
        (AclRule(allow=False, permissions=frozenset([Permission.SUBSCRIBE]), topic_filter=b"plant/7/key"), *NARROW),
    )
    for number, topic in enumerate(["plant/7/key", COMMAND, READING]):
        publish(harness, number, topic=topic)
    assert received(peer) == [1]
    peer = interrupt(peer)
    change(harness, RIGHT)
    assert sorted(received(peer)) == [0, 2]


@pytest.mark.slow
def test_more_denied_topics_than_are_held_singly_are_not_lost(harness, interrupt, monkeypatch):
    monkeypatch.setattr("highway.broker.sessions.online_reader.MAX_DENIED_TOPICS", 2)
    peer = subscribe(harness.connect("s", clean=False), "plant/#", "+/+/cmd", "lamp")
    no_plant = AclRule(allow=False, permissions=frozenset([Permission.SUBSCRIBE]), topic_filter=b"plant/#")
    change(harness, (*NARROW, no_plant, *RIGHT))
    for number in range(5):
        publish(harness, number, topic=f"plant/{number}/cmd")
    publish(harness, 5, topic="lamp")
    assert received(peer) == [5]
    peer = interrupt(peer)
    change(harness, RIGHT)
    assert sorted(received(peer)) == [0, 1, 2, 3, 4]


def test_the_lag_includes_what_waits_for_a_paused_filter(harness):
    with_wide_filter_paused(harness, COMMAND).drain()
    assert session_lag(harness.broker.sessions["s"]).messages >= 1


@pytest.mark.parametrize("ends", [False, True])
def test_a_wider_filter_gets_no_history_of_a_replay_without_the_permission(harness, ends):
    stays = {"clean_start": False, "session_expiry_interval": 9999}
    publish(harness, 1, 2, 3, topic=COMMAND)
    harness.advance(5)
    peer = harness.connect5("s", receive_maximum=1, **stays)
    peer.subscribe((COMMAND, 1), user_property=[("replay-from", "earliest")])
    assert [message.payload for message in peer.messages()] == [b"1"]
    peer.drop()
    change(harness, (PUBLISHER, AclRule(allow=True, permissions=frozenset([Permission.SUBSCRIBE]), topic_filter=b"#")))
    peer = harness.connect5("s", **stays)
    peer.send(packets5.subscribe(1, (COMMAND, 1), ("plant/#", 1)) + packets5.unsubscribe(2, COMMAND) * ends)
    publish(harness, 4, topic=COMMAND)
    assert [message.payload for message in peer.drain()] == [b"4"]


def test_the_removal_of_a_log_reports_nothing_that_an_overlapping_filter_has_got(tmp_path):
    harness = BrokerHarness(tmp_path, ((b"#", "all", Durability.SAFE),), per_topic={"all": 5}, acl=RIGHT)
    harness.logs[0] = replace(harness.logs[0], retention_ms=60_000)
    harness.restart()
    peer = with_wide_filter_paused(harness, COMMAND, "$gap/#")
    assert received(peer) == [2]
    keeping.wait(harness, 5 * 3600)
    assert list(harness.broker.logs.feeds) == []
    change(harness, RIGHT)
    assert [message.topic for message in peer.drain()] == [f"$gap/all/{READING}"]


@pytest.mark.slow
def test_what_was_kept_for_a_narrow_filter_arrives_for_the_wider_one(tmp_path):
    harness = keeping.start(tmp_path)
    keeping.sleep(harness, topic_filter="door/lock")
    keeping.command(harness, b"1")
    keeping.flood(harness)
    change_of_filters = packets.subscribe(1, ("door/#", 1)) + packets.unsubscribe(2, "door/lock")
    peer = harness.unsettled(packets.connect("door", clean=False) + change_of_filters)
    peer.link.congested = True
    keeping.wait(harness, 120)
    harness.restart()
    assert keeping.wake(harness) == ([b"1"], False)


def as_release_0_2_0(harness, name, /, **fields):
    key = b"u/s\0" + name.encode()
    row = {field: value for field, value in json.loads(harness.storage.meta.get(key)).items() if field != "marks"}
    harness.storage.put([(key, json.dumps(row | fields).encode())], Durability.SAFE)


def test_the_starts_that_release_0_2_0_has_stored_still_hold(tmp_path):
    harness = BrokerHarness(tmp_path, ((b"#", "all", Durability.SAFE),))
    peer = lagging(harness, COMMAND)
    publish(harness, 1, topic=READING)
    publish(harness, 2, topic=COMMAND)
    subscribe(peer, "plant/#").drop()
    as_release_0_2_0(harness, "plant/#", since={"all": 2})
    harness.restart()
    harness.restart()
    publish(harness, 3, topic=READING)
    assert received(harness.connect("s", clean=False)) == [2, 3]


def test_what_release_0_2_0_has_kept_from_a_newer_filter_arrives(tmp_path):
    harness = BrokerHarness(tmp_path, ((b"#", "all", Durability.SAFE),), acl=RIGHT)
    peer = with_wide_filter_paused(harness, "plant/7/set")
    harness.advance(1)
    peer.drop()
    harness.advance(1)
    as_release_0_2_0(harness, "plant/#")
    newer = {"name": COMMAND, "filter": COMMAND, "begun_ms": harness.storage.time.now_ms()}
    harness.storage.put([(b"u/s\0" + COMMAND.encode(), harness.storage.meta.get(b"u/s\0plant/7/set"))])
    as_release_0_2_0(harness, COMMAND, **newer)
    harness.restart()
    change(harness, RIGHT)
    assert received(harness.connect("s", clean=False)) == [1, 2]


def test_what_release_0_2_0_has_skipped_for_a_wider_filter_arrives_for_the_paused_one(tmp_path):
    harness = BrokerHarness(tmp_path, ((b"#", "all", Durability.SAFE),), acl=RIGHT)
    peer = subscribe(harness.connect("s", clean=False), "plant/#", COMMAND)
    change(
        harness,
        (AclRule(allow=False, permissions=frozenset([Permission.SUBSCRIBE]), topic_filter=b"plant/7/cmd"), *RIGHT),
    )
    publish(harness, 1, topic=COMMAND)
    publish(harness, 2, topic=READING)
    assert received(peer) == [2]
    peer.drop()
    as_release_0_2_0(harness, COMMAND)
    row = json.loads(harness.storage.meta.get(b"s/s"))
    del row["held"]
    harness.storage.put([(b"s/s", json.dumps(row).encode())], Durability.SAFE)
    harness.restart()
    harness.restart()
    change(harness, RIGHT)
    assert received(harness.connect("s", clean=False)) == [1]


def test_too_many_overlapping_filters_are_refused_only_while_the_session_is_behind(harness, monkeypatch):
    monkeypatch.setattr(positions, "MAX_OVERLAPS", 30)
    peer = harness.connect5("s")
    peer.subscribe(*((f"plant/{number}/cmd", 1) for number in range(40)))
    peer.link.congested = True
    publish(harness, 1, topic=COMMAND)
    assert peer.subscribe(("plant/#", 1)) == [0x97]
    peer.link.congested = False
    harness.settle()
    assert peer.numbers() == [1]
    assert peer.subscribe(("plant/#", 1)) == [1]


@pytest.mark.interpreted("counts lines")
@pytest.mark.slow
@pytest.mark.parametrize("is_repeated", [False, True])
def test_pausing_and_resuming_subscriptions_costs_in_proportion_to_their_number(tmp_path, is_repeated):
    def lines_for(count):
        harness = BrokerHarness(tmp_path / str(count), ((b"#", "all", Durability.SAFE),), acl=RIGHT)
        names = [f"plant/{number}/temp" for number in range(10, 10 + count)]
        peer = harness.connect5("s", clean_start=False, session_expiry_interval=100)
        peer.subscribe((COMMAND, 0), *((name, 0) for name in names))
        change(harness, NARROW)
        publisher, burst = harness.connect("p"), b"".join(packets.publish(name, b"1") for name in [*names, COMMAND])

        def pause_and_resume():
            publisher.send(packets.PINGREQ + burst)  # at the start of a read, the first 100 new topics cost less
            harness.broker.reconfigure(replace(harness.settings, acl=RIGHT))
            peer.send(packets5.subscribe(1, *((name, 0) for name in names)) if is_repeated else packets.PINGREQ)

        lines = lines_run(pause_and_resume)
        assert len(peer.messages()) == count + 1
        return lines

    assert lines_for(800) < 5 * lines_for(200)  # the first 100 filters of a SUBSCRIBE cost less
