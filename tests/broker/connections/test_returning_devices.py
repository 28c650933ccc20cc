"""A returning device gets no more than the window of its listener, and gets it before the answers to its packets."""

from unittest.mock import patch

import pytest

from highway.broker.logs import backlog_refills
from highway.broker.sessions.recipient import MAX_HOLD_S
from highway.storage.log.log import Log
from tests.broker.harness import BrokerHarness
from tests.harness import packets

CONNACK, PUBLISH, PUBACK, SUBACK, UNSUBACK, PINGRESP = 2, 3, 4, 9, 11, 13
READING = packets.publish("readings", b"21", qos=1, packet_id=2)


def kinds(peer):
    return [first >> 4 for first, _ in peer.take()]


def send_commands(harness, count, topic="commands", *, retain=False):
    commands = (packets.publish(topic, b"%d" % n, qos=2, packet_id=n + 1, retain=retain) for n in range(count))
    harness.connect("office").send(b"".join(commands)).drop()


def as_bridge(connect):
    return connect.replace(b"MQTT\x04", b"MQTT\x84")


@pytest.mark.parametrize(
    ("listener", "properties", "window"),
    [(20, {}, 20), (60, {}, 60), (20, {"receive_maximum": 5}, 5), (20, {"receive_maximum": 65_535}, 50)],
)
def test_the_window_of_a_listener_is_for_clients_that_state_none(tmp_path, listener, properties, window):
    harness = BrokerHarness(tmp_path, max_inflight=50, listener_inflight={"": listener})
    client = harness.connect5("client", **properties)
    client.subscribe(("commands", 1))
    send_commands(harness, 70)
    assert client.numbers() == [*range(window)]
    assert harness.broker.core.counters.limited["max_inflight"] == (window != 5)


def test_a_bridge_over_mqtt_3_keeps_the_large_window(tmp_path):
    harness = BrokerHarness(tmp_path, listener_inflight={"": 20})
    bridge = harness.unsettled(as_bridge(packets.connect("bridge"))).send(packets.subscribe(1, ("commands", 1)))
    send_commands(harness, 70)
    assert bridge.numbers() == [*range(70)]


@pytest.mark.slow
@pytest.mark.parametrize("qos", [1, 2])
def test_the_window_covers_resends_that_were_stored_with_a_larger_one(tmp_path, qos):
    harness = BrokerHarness(tmp_path)
    harness.connect("sensor", clean=False).send(packets.subscribe(1, ("commands", qos)))
    send_commands(harness, 70)
    harness.settings.listener_inflight[""] = 20
    harness.restart()
    assert harness.connect("sensor", clean=False).numbers() == [*range(20)]
    assert [int(one.payload) for one in harness.connect("sensor", clean=False).drain()] == [*range(70)]


class SlowDisk:
    """A restarted broker that finishes no read until `finish`, with a sensor that has missed some commands."""

    def __init__(self, tmp_path, *, name="commands", qos=1, missed=30, retain=False):
        self.harness = harness = BrokerHarness(tmp_path, listener_inflight={"": 20})
        self.subscribe = packets.subscribe(1, (name, qos))
        harness.connect("sensor", clean=False).send(self.subscribe).drop()
        send_commands(harness, missed, retain=retain)
        harness.restart()
        self._reads = []
        self._holding = patch.object(Log, "load", lambda *read: self._reads.append(read))
        self._holding.start()

    def wake(self, *sent):
        sensor = self.harness.connect("sensor", clean=False)
        for packet in sent or (self.subscribe, READING):
            sensor.send(packet)
        return sensor

    def finish(self):
        self._holding.stop()
        for read in self._reads:
            Log.load(*read)
        self.harness.settle()


@pytest.fixture(autouse=True)
def _no_disk_stays_slow():
    yield
    patch.stopall()


@pytest.mark.slow
@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("name", ["commands", "$replay/earliest/commands"])
@pytest.mark.parametrize("missed", [3, 30])
def test_answers_follow_the_first_window_of_missed_messages(tmp_path, qos, name, missed):
    disk = SlowDisk(tmp_path, name=name, qos=qos, missed=missed)
    viewer = disk.harness.connect("viewer").send(packets.subscribe(1, ("readings", 0)))
    sensor = disk.wake()
    assert viewer.payloads() == [b"21"]
    assert kinds(sensor) == [CONNACK]
    disk.finish()
    assert kinds(sensor) == [PUBLISH] * (min(missed, 20) if qos else missed) + [SUBACK, PUBACK]


@pytest.mark.parametrize("qos", [1, 2])
def test_a_retained_message_still_follows_its_suback(tmp_path, qos):
    disk = SlowDisk(tmp_path, qos=qos, missed=3, retain=True)
    sensor = disk.wake()
    disk.finish()
    assert kinds(sensor) == [CONNACK, PUBLISH, PUBLISH, PUBLISH, SUBACK, PUBACK, PUBLISH]


def test_answers_wait_only_once_and_not_for_long(tmp_path):
    disk = SlowDisk(tmp_path)
    sensor = disk.wake()
    disk.harness.advance(MAX_HOLD_S)
    assert kinds(sensor) == [CONNACK, SUBACK, PUBACK]
    assert kinds(sensor.send(READING)) == [PUBACK]


@pytest.mark.parametrize(
    ("packet", "answers"),
    [(b"\xc0\0", [PINGRESP]), (b"\xe0\0", []), (packets.unsubscribe(3, "other"), [UNSUBACK])],
    ids=["ping", "disconnect", "unsubscribe"],
)
def test_some_packets_end_the_wait(tmp_path, packet, answers):
    assert kinds(SlowDisk(tmp_path).wake().send(packet)) == [CONNACK, SUBACK, PUBACK, *answers]


def test_a_broker_that_stops_sends_the_held_answers(tmp_path):
    disk = SlowDisk(tmp_path)
    sensor = disk.wake()
    disk.harness.restart()
    assert kinds(sensor) == [CONNACK, SUBACK, PUBACK]


@pytest.mark.parametrize("request_", [("news", 1), ("commands", 2)])
def test_a_changed_subscription_is_answered_at_once_and_the_puback_still_waits(tmp_path, request_):
    disk = SlowDisk(tmp_path, missed=3)
    sensor = disk.wake(packets.subscribe(1, request_), READING)
    assert kinds(sensor) == [CONNACK, SUBACK]
    disk.finish()
    assert kinds(sensor) == [PUBLISH, PUBLISH, PUBLISH, PUBACK]


def test_a_bridge_never_waits(tmp_path):
    bridge = SlowDisk(tmp_path).harness.unsettled(as_bridge(packets.connect("sensor", clean=False)))
    assert kinds(bridge.send(READING)) == [CONNACK, PUBACK]


def test_a_client_that_has_missed_nothing_never_waits(tmp_path):
    assert kinds(SlowDisk(tmp_path, missed=0).wake()) == [CONNACK, SUBACK, PUBACK]


def test_sensors_that_wake_in_turn_do_not_wait_for_a_long_shared_pass(tmp_path, monkeypatch):
    harness, names = BrokerHarness(tmp_path), ["a", "b", "c"]
    for name in names:
        harness.connect(name, clean=False).send(packets.subscribe(1, (name, 1))).drop()
        send_commands(harness, 1, name)
    send_commands(harness, 100, "others")
    harness.restart()
    monkeypatch.setattr(backlog_refills, "LONE_SEARCHES", 0)
    monkeypatch.setattr(backlog_refills.Refills, "_run_pass", lambda *_: harness.broker.core.sleep(60))
    for name in names:
        assert kinds(harness.connect(name, clean=False).send(READING)) == [CONNACK, PUBLISH, PUBACK]
