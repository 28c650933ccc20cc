"""A wait concerns only its own topics, and a message keeps the delay with which it was stored."""

import logging
from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.broker import EXPIRY_INTERVAL_S
from highway.broker.delivery.groups import cursor as group_cursor
from highway.broker.operations.lag import session_lag
from highway.storage import Durability
from tests.broker.flood_protection.awaited_messages import command, flood, wait
from tests.broker.harness import BrokerHarness
from tests.broker.permissions import RIGHT, change, publish, received
from tests.broker.steps import retain
from tests.harness import packets
from tests.harness.line_counter import lines_run

HOUR_S = 3600
ENTRIES = (b"public/#", "public", Durability.SAFE), (b"#", "other", Durability.SAFE)
with_each_reader = pytest.mark.parametrize("topic_filter", ["#", "$share/g/#"])
with_each_stop = pytest.mark.parametrize("stop", ["settle", "restart", "kill"])


@pytest.fixture(params=[{}, {"public": 10}], ids=["one log", "per_topic"])
def harness(tmp_path, request):
    return BrokerHarness(tmp_path, ENTRIES, delays={"public": HOUR_S * 1000}, per_topic=request.param)


def archive(harness, *filters):
    peer = harness.connect("archive", clean=False)
    return peer.send(packets.subscribe(1, *((name, 2) for name in filters))) if filters else peer


def remove_the_entry(harness):
    harness.settings = replace(harness.settings, entries=harness.settings.entries[1:])
    harness.broker.reconfigure(harness.settings)


def set_delay(harness, seconds):
    public, other = harness.settings.entries
    harness.settings = replace(harness.settings, entries=(replace(public, delay_ms=seconds * 1000), other))


@pytest.mark.slow
@with_each_reader
@with_each_stop
def test_only_the_moved_topics_wait_for_a_delayed_log(harness, topic_filter, stop):
    peer = archive(harness, topic_filter)
    publish(harness, 1, topic="public/a")
    publish(harness, 2, topic="public/b/c")
    remove_the_entry(harness)
    for number, topic in enumerate(["alarm", "public/a", "alarm", "public/b/c", "alarm"], 3):
        publish(harness, number, topic=topic)
    assert received(peer) == [3, 5, 7]
    assert session_lag(harness.broker.sessions["archive"]).messages >= 2
    getattr(harness, stop)()
    peer = archive(harness)
    publish(harness, 8, topic="public/a")
    publish(harness, 9, topic="alarm")
    assert received(peer) == [9]
    wait(harness, HOUR_S + 10)
    got = received(peer)
    assert sorted(got) == [1, 2, 4, 6, 8]
    assert [number for number in got if number in (1, 4, 8)] == [1, 4, 8]
    assert got.index(2) < got.index(6)
    getattr(harness, stop)()
    peer = archive(harness)
    publish(harness, 10, topic="public/a")
    assert received(peer) == [10]


@pytest.mark.slow
@with_each_stop
def test_a_subscription_that_begins_while_topics_are_held_gets_nothing_from_before(harness, stop):
    peer = archive(harness, "public/a", "alarm")
    publish(harness, 1, topic="public/a")
    remove_the_entry(harness)
    publish(harness, 2, topic="public/a")
    publish(harness, 3, topic="public/z")
    publish(harness, 4, topic="news")
    peer.send(packets.subscribe(1, ("#", 2)))
    publish(harness, 5, topic="news")
    assert received(peer) == [5]
    getattr(harness, stop)()
    peer = archive(harness)
    wait(harness, HOUR_S + 10)
    assert received(peer) == [1, 2]


@with_each_reader
def test_a_topic_that_an_earlier_entry_has_always_taken_does_not_wait(tmp_path, topic_filter):
    entries = (b"public/alarm", "alarm", Durability.SAFE), *ENTRIES
    harness = BrokerHarness(tmp_path, entries, delays={"public": HOUR_S * 1000})
    peer = archive(harness, topic_filter)
    publish(harness, 1, topic="public/a")
    publish(harness, 2, topic="public/alarm")
    harness.broker.reconfigure(replace(harness.settings, entries=harness.settings.entries[::2]))
    publish(harness, 3, topic="public/alarm")
    assert received(peer) == [2, 3]


@pytest.mark.slow
@with_each_stop
@pytest.mark.parametrize("newer", [b"2", b""])
def test_a_delayed_retained_message_does_not_replace_a_newer_one(harness, stop, newer):
    retain(harness, "public/a", b"1")
    remove_the_entry(harness)
    retain(harness, "public/a", newer)
    getattr(harness, stop)()
    wait(harness, HOUR_S + 10)
    assert archive(harness, "#").payloads() == [newer] * bool(newer)
    assert list(harness.storage.meta.items(b"d/")) == []


@pytest.mark.slow
@with_each_stop
def test_the_retained_message_of_a_moved_topic_follows_the_delayed_ones(harness, stop):
    retain(harness, "public/old", b"0")
    wait(harness, HOUR_S + 10)
    retain(harness, "public/a", b"1")
    remove_the_entry(harness)
    retain(harness, "public/a", b"2")
    retain(harness, "alarm", b"3")
    getattr(harness, stop)()
    peer = archive(harness, "public/#", "alarm")
    assert sorted(received(peer)) == [0, 3]
    wait(harness, HOUR_S + 10)
    assert received(peer) == [1, 2]


@pytest.mark.slow
def test_a_held_topic_costs_another_subscription_neither_its_copies_nor_a_notice(tmp_path):
    harness = BrokerHarness(tmp_path, ENTRIES, delays={"public": HOUR_S * 1000})
    limits = {"segment_bytes": 4096, "flush_bytes": 2048, "retention_bytes": 16384, "retention_ms": None}
    harness.logs[1] = replace(harness.logs[1], **limits)
    harness.restart()
    peer = archive(harness, "public/a", "door/#", "$gap/#")
    publish(harness, 1, topic="public/a")
    remove_the_entry(harness)
    publish(harness, 2, topic="public/a")
    for _ in range(12):
        command(harness, *[b"x"] * 100)
        assert len(peer.drain()) == 100
    peer.drop()
    command(harness, b"open")
    flood(harness)
    peer = archive(harness)
    wait(harness, HOUR_S + 10)
    assert [message.payload for message in peer.drain()] == [b"open", b"1", b"2"]


@pytest.mark.slow
@pytest.mark.interpreted("counts lines")
@with_each_reader
def test_a_message_on_another_topic_costs_the_same_however_many_former_logs_wait(tmp_path, topic_filter):
    def lines_for(count):
        options = {"delays": {"public": HOUR_S * 1000}, "per_topic": {"public": count}}
        harness = BrokerHarness(tmp_path / str(count), ENTRIES, **options)
        peer, publisher = archive(harness, topic_filter), harness.connect("p")
        publisher.send(b"".join(packets.publish(f"public/{number}", b"x") for number in range(count)))
        remove_the_entry(harness)
        publisher.send(packets.publish("public/0", b"held"))
        lines = lines_run(lambda: publisher.send(packets.publish("alarm", b"fire")))
        assert peer.payloads() == [b"fire"]
        return lines

    lines_for(1)  # fills the caches of the process
    assert lines_for(200) < 1.5 * lines_for(10)


def test_a_group_that_holds_too_many_messages_waits_and_loses_none(harness, monkeypatch):
    monkeypatch.setattr(group_cursor, "MAX_HELD_BACK", 2)
    peer = archive(harness, "$share/g/#")
    publish(harness, 0, topic="public/a")
    remove_the_entry(harness)
    publish(harness, 1, 2, 3, topic="public/a")
    publish(harness, 4, topic="alarm")
    assert received(peer) == []
    wait(harness, HOUR_S + 10)
    assert received(peer) == [0, 1, 2, 3, 4]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("stop", ["restart", "kill"])
def test_a_message_keeps_its_delay_when_the_delay_is_removed(harness, stop):
    archive(harness, "#")
    publish(harness, 1, topic="public/a")
    set_delay(harness, 0)
    for _ in range(2):
        getattr(harness, stop)()
    peer = archive(harness)
    publish(harness, 2, topic="public/a")
    wait(harness, HOUR_S - 10)
    assert received(peer) == []
    wait(harness, 20)
    assert received(peer) == [1, 2]
    publish(harness, 3, topic="public/a")
    harness.advance(0.1)
    assert received(peer) == [3]


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["restart", "kill"])
def test_a_message_keeps_its_delay_when_a_longer_one_is_set(harness, stop):
    archive(harness, "#")
    publish(harness, 1, topic="public/a")
    set_delay(harness, 3 * HOUR_S)
    getattr(harness, stop)()
    peer = archive(harness)
    publish(harness, 2, topic="public/a")
    wait(harness, HOUR_S + 10)
    assert received(peer) == [1]
    wait(harness, 2 * HOUR_S)
    assert received(peer) == [2]


def test_a_message_without_a_delay_does_not_get_one_later(tmp_path):
    harness = BrokerHarness(tmp_path, ENTRIES)
    archive(harness, "#").drop()
    publish(harness, 1, topic="public/a")
    set_delay(harness, HOUR_S)
    harness.restart()
    publish(harness, 2, topic="public/a")
    assert received(archive(harness)) == [1]


def test_the_delayed_messages_of_release_0_2_0_keep_the_delay_of_their_entry(harness):
    archive(harness, "#")
    publish(harness, 1, topic="public/a")
    harness.storage.put([(b"e/delays", None)], Durability.SAFE)
    harness.restart()
    peer = archive(harness)
    assert received(peer) == []
    wait(harness, HOUR_S + 10)
    assert received(peer) == [1]


def test_the_delayed_messages_of_release_0_2_0_follow_a_shorter_delay_and_newer_ones_do_not(harness):
    archive(harness, "#")
    publish(harness, 1, topic="public/a")
    harness.storage.put([(b"e/delays", None)], Durability.SAFE)
    harness.restart()
    publish(harness, 2, topic="public/a")
    set_delay(harness, 1)
    harness.restart()
    peer = archive(harness)
    wait(harness, 10)
    assert received(peer) == [1]
    wait(harness, HOUR_S)
    assert received(peer) == [2]


def test_a_reload_that_cannot_change_a_delay_says_so(harness, caplog):
    publish(harness, 1, topic="public/a")
    set_delay(harness, 0)
    with caplog.at_level(logging.WARNING):
        harness.broker.reconfigure(harness.settings)
    assert "the new delay takes effect after a restart" in caplog.text


def deny_only(harness, topic):
    denial = AclRule(allow=False, permissions=frozenset([Permission.SUBSCRIBE]), topic_filter=topic)
    change(harness, (denial, *RIGHT))


@pytest.mark.sampled
@pytest.mark.slow
@with_each_stop
@pytest.mark.parametrize("is_delayed", [False, True])
def test_a_denied_topic_in_a_former_log_holds_up_no_other_moved_topic(harness, stop, is_delayed):
    peer = archive(harness, "public/#", "public/cmd")
    deny_only(harness, b"public/cmd")
    publish(harness, 1, topic="public/cmd")
    publish(harness, 2, topic="public/set")
    wait(harness, 0 if is_delayed else HOUR_S + 10)
    remove_the_entry(harness)
    for number, topic in enumerate(["public/cmd", "public/set", "public/new"], 3):
        publish(harness, number, topic=topic)
    got = received(peer)
    getattr(harness, stop)()
    peer = archive(harness)
    wait(harness, HOUR_S + 10 if is_delayed else 0)
    got += received(peer)
    assert got in ([2, 4, 5], [2, 5, 4], [5, 2, 4])
    change(harness, RIGHT)
    assert received(peer) == [1, 3]


@pytest.mark.slow
def test_a_denied_topic_in_a_former_log_holds_up_no_retained_message_of_another_topic(harness):
    peer = archive(harness, "+/cmd", "public/cmd")
    deny_only(harness, b"public/cmd")
    publish(harness, 1, topic="public/cmd")
    publish(harness, 2, topic="public/set")
    remove_the_entry(harness)
    retain(harness, "public/set", b"3")
    peer.send(packets.subscribe(1, ("public/set", 2)))
    wait(harness, HOUR_S - 10)
    assert received(peer) == []
    wait(harness, 20)
    assert received(peer) == [2, 3]


@with_each_reader
def test_a_moved_topic_does_not_wait_for_the_longer_delay_of_another_one(tmp_path, topic_filter):
    entries = (b"public/slow", "slow", Durability.SAFE), *ENTRIES
    harness = BrokerHarness(tmp_path, entries, delays={"slow": HOUR_S * 1000, "public": 60_000})
    peer = archive(harness, topic_filter)
    publish(harness, 1, topic="public/slow")
    publish(harness, 2, topic="public/a")
    harness.settings = replace(harness.settings, entries=harness.settings.entries[2:])
    harness.broker.reconfigure(harness.settings)
    publish(harness, 3, topic="public/a")
    publish(harness, 4, topic="public/slow")
    wait(harness, 70)
    assert received(peer) == [2, 3]
    wait(harness, HOUR_S)
    assert received(peer) == [1, 4]


@pytest.mark.slow
@with_each_stop
def test_a_retained_message_keeps_its_delay_when_retention_deletes_its_record(harness, stop):
    harness.logs[0] = replace(harness.logs[0], retention_ms=60_000)
    harness.restart()
    retain(harness, "public/a", b"1")
    wait(harness, HOUR_S / 2)
    assert all(log.is_empty for log in harness.storage.logs.values())
    wait(harness, EXPIRY_INTERVAL_S)  # the broker tries to remove empty logs
    getattr(harness, stop)()
    wait(harness, HOUR_S / 2 - 60 - EXPIRY_INTERVAL_S)
    assert received(archive(harness, "public/#")) == []
    wait(harness, 70)
    assert received(archive(harness, "public/#")) == [1]
