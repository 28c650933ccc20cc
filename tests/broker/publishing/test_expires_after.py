"""`expires_after` is stored as the Message Expiry Interval. `test_ways_in` and `test_ways_out` try every path."""

import pytest

from highway.broker.extensions.bridge_properties import Trail, unpacked_time_ms
from highway.broker.message import limit_expiry
from highway.mqtt import ReasonCode
from highway.storage import MAX_PROPERTIES_BYTES, Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5

NO_LOCAL = 0x04
ENTRIES = [(f"{log}/#".encode(), log, Durability.SAFE) for log in ("valve", "door", "setting")]


@pytest.fixture(params=[{}, {"valve": 10}], ids=["one log", "per_topic"])
def harness(tmp_path, request):
    harness = BrokerHarness(
        tmp_path, (*ENTRIES, (b"$highway/alarms/#", "alarms", Durability.SAFE)), per_topic=request.param
    )
    harness.change_entries("valve", "door", "alarms", expires_after_s=60)
    return harness


def publish(harness, topic, payload=b"open", qos=1, **options):
    return harness.connect5("office").send(packets5.publish(topic, payload, qos=qos, packet_id=1, **options))


def intervals(harness, topic_filter="$replay/earliest/#"):
    reader = harness.connect5("reader")
    reader.subscribe((topic_filter, 0))
    return [message.all("message_expiry_interval") for message in reader.messages()]


@pytest.mark.slow
@pytest.mark.parametrize("has_publisher", [False, True])
@pytest.mark.parametrize(("asked", "stored"), [(5, 5), (61, 60), (2**32 - 1, 60)])
def test_the_shorter_interval_wins(harness, asked, stored, has_publisher):
    office = harness.connect5("office")
    office.subscribe(("valve/1", NO_LOCAL * has_publisher))
    office.send(packets5.publish("valve/1", b"open", content_type="text", message_expiry_interval=asked))
    assert intervals(harness) == [[stored]]


def test_the_key_applies_to_the_messages_of_its_entry_while_it_is_set(harness):
    for seconds in 0, 20, 0:
        harness.change_entries("setting", expires_after_s=seconds)
        publish(harness, "setting/1")
    harness.kill()
    assert intervals(harness) == [[], [20], []]


def test_the_deletion_of_a_retained_message_never_expires(harness):
    harness.connect("valve", clean=False).send(packets.subscribe(1, ("valve/1", 1))).drop()
    publish(harness, "valve/1", retain=True)
    publish(harness, "valve/1", b"", retain=True)
    publish(harness, "valve/1", b"")
    harness.advance(61)
    assert harness.connect("valve", clean=False).payloads() == [b""]


def test_the_key_holds_for_an_entry_that_stores_alarms(harness):
    harness.broker.dispatcher.add_own(b"$highway/alarms/cold", b"{}", [])
    harness.broker.dispatcher.buffer.flush()
    assert intervals(harness, "$replay/earliest/$highway/alarms/#") == [[60]]


def test_a_message_without_space_for_the_interval_is_refused(harness):
    office = publish(harness, "valve/1", correlation_data=bytes(MAX_PROPERTIES_BYTES - 3))
    assert office.disconnected_with() == ReasonCode.PACKET_TOO_LARGE
    assert intervals(harness) == []


@pytest.mark.parametrize("seconds", [10, 600])
def test_an_unpacked_reading_keeps_its_time(seconds):
    assert unpacked_time_ms(1, limit_expiry(1, Trail(0, 1234).encode(), b"21", seconds)) == 1234


@pytest.mark.parametrize("seconds", [0, 30])
def test_an_expired_message_can_still_be_fetched(harness, seconds):
    publish(harness, "door/1", message_expiry_interval=seconds)
    harness.advance(61)
    auditor = harness.connect5("auditor")
    auditor.subscribe(("setting/reply", 0))
    assert auditor.send(packets5.publish("$fetch/0/door/1", b"", response_topic="setting/reply")).payloads() == [
        b"open"
    ]


@pytest.mark.slow
@pytest.mark.parametrize("is_retained", [False, True])
@pytest.mark.parametrize(("qos", "warnings"), [(1, 0), (2, 2)])
def test_a_delivery_with_qos_2_causes_one_warning_for_each_entry(harness, caplog, qos, warnings, is_retained):
    for topic in "valve/1", "valve/2", "door/1", "setting/1":
        publish(harness, topic, qos=2, retain=True, message_expiry_interval=600)
    device = harness.connect("device").send(packets.subscribe(1, ("#" if is_retained else "$replay/earliest/#", qos)))
    assert [message.qos for message in device.drain()] == [qos] * 4
    assert caplog.text.count("expires_after is delivered with QoS 2") == warnings
