"""An offline session is small, and keeps all that its client is owed."""

import gc
import tracemalloc
from dataclasses import replace

import pytest

from highway.broker.operations import administration
from highway.broker.operations.lag import session_lag
from highway.broker.sessions.stored_format import as_json, parse_row, position_key
from highway.broker.settings import TopicEntry
from highway.errors import DiskFullError, StorageError
from highway.storage import Durability
from tests.broker.flood_protection.awaited_messages import STOPS, command, flood, sleep, start, wait, wake
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5


@pytest.fixture
def harness(tmp_path):
    return start(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
def test_retention_and_statistics_know_what_waits(harness, stop):
    sleep(harness)
    command(harness, b"1", b"2")
    getattr(harness, stop)()
    flood(harness)
    assert session_lag(harness.broker.sessions["door"]).messages == 2
    assert administration.status(harness.broker)["subscriptions"] == 2
    assert wake(harness) == ([b"1", b"2"], False)


@pytest.mark.parametrize("stop", STOPS)
def test_an_operator_sees_the_same_session_after_a_start(harness, stop):
    sleep(harness)
    harness.advance(0.1)  # see test_end_of_a_visit.py
    before = administration.session_detail(harness.broker.sessions["door"])
    getattr(harness, stop)()
    after = administration.session_detail(harness.broker.sessions["door"])
    for key in ("history", "filters", "protocol", "since_ms", "expires_at_ms", "max_inflight"):
        assert after[key] == before[key]


@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
def test_subscriptions_keep_their_order_among_those_of_a_fleet(harness, stop):
    def shown():
        return [one["filter"] for one in administration.session_detail(harness.broker.sessions["door"])["filters"]]

    for number in range(300):
        sleep(harness, f"s{number}")
    names = [*(f"door/{number}" for number in range(30, 0, -1)), "$share/g/door/#", "$share/g/$replay/latest/door/#"]
    door = harness.connect("door", clean=False).send(packets.subscribe(1, *((name, 1) for name in names)))
    door.send(packets.subscribe(2, (names[3], 0))).drop()
    assert shown() == names
    getattr(harness, stop)()
    assert shown() == names


@pytest.mark.slow
def test_subscriptions_that_a_release_stored_without_an_order_are_loaded_by_name(harness):
    names = [f"door/{number}" for number in range(30, 0, -1)]
    harness.connect("door", clean=False).send(packets.subscribe(1, *((name, 1) for name in names))).drop()
    storage = harness.broker.core.storage
    rows = {key: parse_row(value) for key, value in storage.meta.items(b"u/")}
    unordered = {"place", "begun_ms"}
    storage.put([(key, as_json({name: row[name] for name in row.keys() - unordered})) for key, row in rows.items()])
    harness.restart()
    filters = administration.session_detail(harness.broker.sessions["door"])["filters"]
    assert [one["filter"] for one in filters] == sorted(names)


@pytest.mark.slow
def test_a_session_keeps_nothing_of_its_connection(harness):
    def bytes_after_a_wake(count):
        for name in map(str, range(count)):
            harness.connect(name, clean=False).send(packets.subscribe(1, (f"door/{name}", 1))).drop()
        gc.collect()
        tracemalloc.start()
        for name in map(str, range(count)):
            door = harness.connect(name, clean=False)
            door.send(packets.publish(f"door/{name}", b"1", qos=1, packet_id=1)).drain()
            door.drop()
        del door
        gc.collect()
        held = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/highway/broker/sessions/*")])
        tracemalloc.stop()
        return sum(trace.size for trace in held.traces if "stored_format.py" not in trace.traceback[0].filename)

    assert bytes_after_a_wake(50) < 50 * 100


@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("topic_filter", ["door/#", "$share/g/door/#", "$replay/earliest/door/#"])
def test_messages_in_flight_groups_and_replays_outlast_a_stop(harness, topic_filter, stop):
    door = harness.connect("door", clean=False).send(packets.subscribe(1, (topic_filter, 1)))
    if topic_filter != "door/#":
        door.drop()
    command(harness, b"1")
    if topic_filter == "door/#":
        door.drop()  # with the message in flight
    getattr(harness, stop)()
    harness.advance(1)
    assert wake(harness)[0] == [b"1"]


def test_a_position_that_the_disk_did_not_take_stays_in_memory(harness, monkeypatch):
    def fail(*_, **__):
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
    wait(harness, 3600)
    assert not harness.broker.router.filters
    assert [key for key, _ in harness.storage.meta.items() if b"door" in key] == []


def test_messages_directly_after_a_start_have_their_subscriber(harness):
    sleep(harness)
    harness.restart()
    office = harness.connect5("office")
    assert office.send(packets5.publish("door/lock", b"1", qos=1, packet_id=1)).acks()[0].reason_code == 0
    assert wake(harness) == ([b"1"], False)
    assert office.send(packets5.publish("nobody", b"1", qos=1, packet_id=1)).acks()[0].reason_code == 0x10


def test_retention_directly_after_a_start_keeps_what_waits(harness):
    sleep(harness)
    command(harness, b"1")
    harness.restart()
    flood(harness)
    harness.restart()
    wait(harness, 60)  # the broker deletes the copies that no session needs
    assert wake(harness)[0] == [b"1"]


def test_an_offline_session_follows_its_topics_to_another_log(tmp_path):
    harness = BrokerHarness(tmp_path, ((b"alarm/#", "alarm", Durability.SAFE), (b"#", "other", Durability.SAFE)))
    sleep(harness)
    command(harness, b"1")
    harness.advance(1)
    harness.broker.reconfigure(
        replace(harness.settings, entries=(TopicEntry(b"door/#", "alarm"), TopicEntry(b"#", "other")))
    )
    command(harness, b"2")
    harness.advance(1)
    assert wake(harness) == ([b"1", b"2"], False)


@pytest.mark.parametrize("retained", [[], [b"open"]])
def test_a_client_that_leaves_with_its_subscribe_gets_its_retained_message_later(harness, retained):
    for payload in retained:
        harness.connect("office").send(packets.publish("door/lock", payload, retain=True))
    harness.connect("door", clean=False).send(packets.subscribe(1, ("door/#", 1)) + packets.DISCONNECT)
    harness.advance(1)
    assert wake(harness)[0] == retained


def test_a_replay_with_the_name_of_an_ordinary_subscription_keeps_its_position(harness):
    door = harness.connect5("door", session_expiry_interval=100)
    door.subscribe(("door/#", 1), user_property=[("replay-from", "earliest")])
    command(harness, b"1")
    door.drain()
    harness.restart()
    assert wake(harness)[0] == []


@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("alarms", [[], [b"fire"]])
def test_a_session_whose_topics_move_needs_no_position_in_their_new_log(tmp_path, alarms, is_full, stop):
    harness = BrokerHarness(tmp_path, ((b"alarm/#", "alarm", Durability.SAFE), (b"#", "other", Durability.SAFE)))
    sleep(harness)
    command(harness, *alarms, topic="alarm/hall")
    command(harness, b"1")
    harness.advance(1)
    harness.settings = replace(harness.settings, entries=(TopicEntry(b"door/#", "alarm"), TopicEntry(b"#", "other")))
    if is_full:
        harness.storage._committer.refuse(DiskFullError("no room"))
    harness.broker.reconfigure(harness.settings)
    harness.storage._committer.resume()
    assert harness.storage.meta.get(position_key("door", "alarm", b"")) is None
    command(harness, b"2")
    getattr(harness, stop)()
    assert wake(harness)[0] == [b"1", b"2"]
    administration.drop_session(harness.broker, "door")
    assert list(harness.storage.meta.items(b"p/")) == []
