"""A long `sync_interval` holds with subscribers and sleepy sensors, and weakens no promise of another log."""

from dataclasses import replace

import pytest

from highway.config import Source
from tests.broker.harness import SMALL, BrokerHarness
from tests.harness import packets

CONFIGURATION = """
topics:
  - {topic: slow/#, log: slow, sync_interval: 10s}
  - {topic: slower/#, log: slower, sync_interval: 30s}
  - {topic: each/+, log: each, sync_interval: 10s, per_topic: true}
  - {topic: safe/#, log: safe, sync_interval: 10s, durability: SAFE}
"""
DISCONNECT = b"\xe0\0"


@pytest.fixture
def harness(tmp_path):
    (tmp_path / "highway.yaml").write_text(CONFIGURATION)
    settings = Source(tmp_path / "highway.yaml").load()
    harness = BrokerHarness(tmp_path / "data", storage=replace(SMALL, checkpoint_interval_ms=5000))
    harness.settings, harness.logs = settings.broker, settings.logs
    harness.restart()
    harness.advance(0.01)  # no client leaves in the millisecond of the start
    return harness


def publish(client, topic, qos=1):
    client.send(packets.publish(topic, b"21", qos=qos, packet_id=1))


def seconds_until_synced(harness):
    committer, seconds = harness.storage._committer, 0
    while committer.synced < committer.entry:
        harness.advance(1)
        seconds += 1
    return seconds


def with_will(harness, topic, *, clean=True):
    return harness.unsettled(packets.connect("sensor", clean=clean, will=(topic, b"gone", 1, False))).send(b"")


@pytest.mark.slow
@pytest.mark.parametrize("share", ["", "$share/g/"])
@pytest.mark.parametrize(("topic", "seconds"), [("slow/1", 10), ("each/1", 10), ("safe/1", 1), ("usual/1", 1)])
def test_a_position_waits_for_the_interval_of_its_own_log(harness, share, topic, seconds):
    reader = harness.connect("reader", clean=False).send(packets.subscribe(1, (share + topic, 1)))
    assert seconds_until_synced(harness) == 1
    publish(harness.connect("sensor"), topic)
    harness.advance(1)
    harness.advance(10)
    harness.advance(10)  # a group has also stored that the job is slow
    assert len(reader.drain()) == 1
    harness.advance(1)
    assert seconds_until_synced(harness) == seconds


@pytest.mark.slow
@pytest.mark.parametrize(("topic", "seconds"), [("slow/1", 10), ("each/1", 10), ("safe/1", 1), ("usual/1", 1)])
def test_a_will_and_its_removal_wait_for_the_log_of_its_topic(harness, topic, seconds):
    seconds_until_synced(harness)
    sensor = with_will(harness, topic)
    assert seconds_until_synced(harness) == seconds
    sensor.send(DISCONNECT)
    assert seconds_until_synced(harness) == seconds


@pytest.mark.parametrize(("topic_filter", "seconds"), [("slow/config", 10), ("slow/#", 10), ("+/config", 1)])
def test_a_retained_message_at_each_wake_waits_for_the_logs_of_the_filter(harness, topic_filter, seconds):
    harness.connect("office").send(packets.publish("slow/config", b"60", qos=1, packet_id=1, retain=True))
    for expected in 1, seconds:
        sensor = harness.connect("sensor", clean=False).send(packets.subscribe(1, (topic_filter, 1)))
        assert len(sensor.drain()) == 1
        sensor.send(DISCONNECT)
        assert seconds_until_synced(harness) == expected


def test_sessions_subscriptions_and_qos_2_do_not_wait(harness):
    seconds_until_synced(harness)
    reader = harness.connect("reader", clean=False)
    assert seconds_until_synced(harness) == 1
    reader.send(packets.subscribe(1, ("slow/1", 2)))
    publish(harness.connect("sensor"), "slow/1", qos=2)
    assert seconds_until_synced(harness) == 0
    harness.advance(10)
    reader.drain()
    assert seconds_until_synced(harness) == 1
    reader.send(packets.unsubscribe(2, "slow/1"))
    assert seconds_until_synced(harness) == 1


@pytest.mark.parametrize(("away_s", "seconds"), [(2, 30), (15, 1)])
def test_the_return_of_a_session_that_was_about_to_expire_does_not_wait(harness, away_s, seconds):
    harness.connect5("sensor", session_expiry_interval=20).drop()
    harness.advance(away_s)
    harness.connect5("sensor", clean_start=False, session_expiry_interval=20)
    assert seconds_until_synced(harness) == seconds


@pytest.mark.slow
def test_a_sensor_that_wakes_every_second_causes_no_further_syncs_even_after_urgent_ones(harness):
    def wake():
        sensor = with_will(harness, "slow/status", clean=False).send(packets.subscribe(1, ("commands", 1)))
        publish(sensor, "slow/1")
        sensor.drain()
        sensor.send(DISCONNECT)
        harness.advance(1)

    office = harness.connect("office")
    for _ in range(5):
        wake()
        publish(office, "usual/1")
        wake()
    for _ in range(5):
        wake()
    before = sum(harness.storage.sync_seconds.counts)
    for _ in range(40):
        wake()
    assert sum(harness.storage.sync_seconds.counts) - before == 4


def test_the_position_after_a_lone_message_shares_the_sync_of_that_message(harness):
    reader = harness.connect("reader", clean=False).send(packets.subscribe(1, ("usual/1", 1)))
    sensor, syncs = harness.connect("sensor"), []
    for _ in range(8):
        for _ in range(2):  # the second one comes just before the sync, and mostly after a regular round
            publish(sensor, "usual/1")
            reader.drain()
            for _ in range(9):
                harness.advance(0.1)
        for _ in range(25):
            harness.advance(0.1)
        syncs.append(sum(harness.storage.sync_seconds.counts))
    assert syncs[-1] - syncs[0] == 7
    harness.reboot()
    assert not harness.connect("reader", clean=False).messages()
