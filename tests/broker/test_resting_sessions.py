"""The offline sessions of a large fleet are only in the stored state, and their clients don't notice."""

from dataclasses import replace

import pytest

from highway.broker.connections import resting_sessions
from highway.broker.operations import administration
from highway.broker.sessions.stored import encode_offsets, position_key
from highway.broker.settings import TopicEntry
from highway.errors import DiskFullError, StorageError
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.broker.test_keeping import STOPS, command, flood, sleep, start, wait, wake
from tests.harness import packets, packets5


@pytest.fixture(autouse=True)
def _every_fleet_is_large(monkeypatch):
    monkeypatch.setattr(resting_sessions, "MANY_SESSIONS", 0)


@pytest.fixture
def harness(tmp_path):
    return start(tmp_path)


def rests(harness, name="door"):
    return harness.broker.sessions[name].stand_in is not None


def restart_without_routing(harness, monkeypatch):
    """Start again, and stay in the moment in which the router lacks the resting sessions."""
    with monkeypatch.context() as patch:
        patch.setattr("highway.broker.core.Core.for_each", lambda *_: None)
        harness.restart()
    assert not harness.broker.router.filters


@pytest.mark.parametrize("stop", STOPS)
def test_retention_statistics_and_expiry_load_no_session(harness, monkeypatch, stop):
    sleep(harness)
    harness.advance(1)
    command(harness, b"1", b"2")
    with monkeypatch.context() as patch:
        patch.delattr(resting_sessions, "load_again")
        getattr(harness, stop)()
        flood(harness)
        assert administration.lag_of(harness.broker.sessions["door"]) == 2
        assert administration.status(harness.broker)["subscriptions"] == 2
    assert rests(harness)
    assert wake(harness) == ([b"1", b"2"], False)


def test_an_operator_sees_the_same_session_and_it_rests_again(harness):
    sleep(harness)
    command(harness, b"1")
    session = harness.broker.sessions["door"]
    before = administration.session_detail(session)
    for _ in range(2):
        harness.advance(1)
        assert rests(harness)
        assert administration.session_detail(session) == before


@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("topic_filter", ["door/#", "$share/g/door/#", "$replay/earliest/door/#"])
def test_a_session_with_more_than_ordinary_subscriptions_stays_whole(harness, topic_filter, stop):
    door = harness.connect("door", clean=False).send(packets.subscribe(1, (topic_filter, 1)))
    if topic_filter != "door/#":
        door.drop()
    command(harness, b"1")
    if topic_filter == "door/#":
        door.drop()  # with the message in flight
    getattr(harness, stop)()
    harness.advance(1)
    assert not rests(harness)
    assert wake(harness)[0] == [b"1"]


def test_a_position_that_the_disk_did_not_take_stays_in_memory(harness, monkeypatch):
    def fail(*_):
        raise StorageError("no room")

    door = harness.connect("door", clean=False).send(packets.subscribe(1, ("door/#", 1)))
    command(harness, b"1")
    door.drain()
    with monkeypatch.context() as patch:
        patch.setattr(type(harness.storage), "put", fail)
        door.drop()
        harness.advance(1)
    assert wake(harness)[0] == []


def test_an_expired_session_leaves_nothing(harness):
    door = harness.connect5("door", session_expiry_interval=100)
    door.subscribe(("door/#", 1))
    door.drop()
    harness.advance(1)
    assert rests(harness)
    wait(harness, 3600)
    assert not harness.broker.router.filters
    assert [key for key, _ in harness.storage.meta.items() if b"door" in key] == []


def test_messages_directly_after_a_start_have_their_subscriber(harness, monkeypatch):
    sleep(harness)
    restart_without_routing(harness, monkeypatch)
    office = harness.connect5("office")
    for topic in ("door/lock", "nobody"):
        assert office.send(packets5.publish(topic, b"1", qos=1, packet_id=1)).acks()[0].reason_code == 0
    assert wake(harness) == ([b"1"], False)
    harness.broker.router.filters.complete_now()
    assert office.send(packets5.publish("nobody", b"1", qos=1, packet_id=1)).acks()[0].reason_code == 0x10


def test_retention_directly_after_a_start_keeps_what_waits(harness, monkeypatch):
    sleep(harness)
    command(harness, b"1")
    restart_without_routing(harness, monkeypatch)
    flood(harness)
    restart_without_routing(harness, monkeypatch)
    wait(harness, 60)  # the broker deletes the copies that no session needs
    assert wake(harness)[0] == [b"1"]


def test_new_topic_entries_load_no_session_of_other_topics(tmp_path):
    harness = BrokerHarness(tmp_path, ((b"alarm/#", "alarm", Durability.SAFE), (b"#", "other", Durability.SAFE)))
    sleep(harness)
    sleep(harness, "lamp", "lamp/#")
    command(harness, b"1")
    harness.advance(1)
    harness.broker.reconfigure(
        replace(harness.settings, entries=(TopicEntry(b"door/#", "alarm"), TopicEntry(b"#", "other")))
    )
    assert rests(harness, "lamp")
    command(harness, b"2")
    harness.advance(1)
    assert wake(harness) == ([b"1", b"2"], False)


@pytest.mark.parametrize("retained", [[], [b"open"]])
def test_a_client_that_leaves_with_its_subscribe_rests_unless_it_lacks_a_retained_message(harness, retained):
    for payload in retained:
        harness.connect("office").send(packets.publish("door/lock", payload, retain=True))
    harness.connect("door", clean=False).send(packets.subscribe(1, ("door/#", 1)) + packets.DISCONNECT)
    harness.advance(1)
    assert rests(harness) == (not retained)
    assert wake(harness)[0] == retained


def test_a_replay_with_the_name_of_an_ordinary_subscription_keeps_its_position(harness):
    door = harness.connect5("door", session_expiry_interval=100)
    door.subscribe(("door/#", 1), user_property=[("replay-from", "earliest")])
    command(harness, b"1")
    door.drain()
    harness.restart()
    assert wake(harness)[0] == []


def test_the_list_of_sessions_loads_none(harness):
    sleep(harness)
    command(harness, b"1")
    session = harness.broker.sessions["door"]
    before = administration.session_summary(session)
    harness.advance(1)
    assert administration.session_summary(session) == before
    assert rests(harness)


def test_the_lag_directly_after_a_start_is_an_upper_bound_and_loads_no_session(harness, monkeypatch):
    sleep(harness)
    restart_without_routing(harness, monkeypatch)
    command(harness, b"1")
    shown = administration.session_summary(harness.broker.sessions["door"])
    assert (shown["lag"], shown["lag_is_upper_bound"]) == (1, True)
    assert rests(harness)


@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("alarms", [[], [b"fire"]])
def test_a_session_whose_topics_move_rests_on_unless_the_disk_is_full(tmp_path, alarms, is_full, stop):
    harness = BrokerHarness(tmp_path, ((b"alarm/#", "alarm", Durability.SAFE), (b"#", "other", Durability.SAFE)))
    sleep(harness)
    command(harness, *alarms, topic="alarm/hall")
    command(harness, b"1")
    harness.advance(1)
    harness.settings = replace(harness.settings, entries=(TopicEntry(b"door/#", "alarm"), TopicEntry(b"#", "other")))
    if is_full:
        harness.storage._committer.refuse(DiskFullError("no room"))
    harness.broker.reconfigure(harness.settings)
    assert rests(harness) == (not is_full or not alarms)
    harness.storage._committer.resume()
    assert harness.storage.meta.get(position_key("door", "alarm", b"")) == (encode_offsets(1) if alarms else None)
    command(harness, b"2")
    getattr(harness, stop)()
    assert wake(harness)[0] == [b"1", b"2"]
    administration.drop_session(harness.broker, "door")
    assert list(harness.storage.meta.items(b"p/")) == []


def test_a_session_that_left_while_the_disk_was_full_rests_afterwards(harness, monkeypatch):
    sleep(harness)
    with monkeypatch.context() as patch:
        patch.setattr(type(harness.storage), "fault", DiskFullError("no room"))
        harness.advance(1)
    assert not rests(harness)
    sleep(harness, "lamp", "lamp/#")
    harness.advance(1)
    assert rests(harness)
