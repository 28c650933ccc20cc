"""An unacknowledged message that its client may no longer read waits for permission, and holds up nothing else."""

import pytest

from highway.broker.delivery import redelivery
from highway.broker.sessions.inflight import MAX_PACKET_ID
from highway.storage import RETENTION, Gap
from tests.broker.resuming import allow_all_but, configure, wake, with_each_stop
from tests.harness import packets

IMAGE = b"x" * 300_000


def publish(harness, topic, *payloads, qos=1, retain=False):
    operator = harness.connect("operator")
    for packet_id, payload in enumerate(payloads, 1):
        operator.feed(packets.publish(topic, payload, qos=qos, packet_id=packet_id, retain=retain))
    harness.settle()
    operator.drop()


def payloads(device):
    return [message.payload for message in device.drain()]


def lose_link_and_permission(harness, device, count=1):
    assert len(device.messages()) == count
    device.drop()
    allow_all_but(harness, b"firmware", client="device")


@pytest.mark.slow
@with_each_stop
@pytest.mark.parametrize("qos", [1, 2])
def test_a_large_retained_message_leaves_capacity_for_others(harness, stop, qos):
    publish(harness, "firmware", IMAGE, qos=qos, retain=True)
    publish(harness, "settings", b"interval", retain=True)
    device = wake(harness)
    device.subscribe(("firmware", qos))
    lose_link_and_permission(harness, device)
    getattr(harness, stop)()
    for _ in range(2):
        device = wake(harness, receive_maximum=1)
        device.subscribe(("settings", 1), ("cmd", 1))
        publish(harness, "cmd", b"open")
        assert payloads(device) == [b"interval", b"open"]
        device.drop()
    device = wake(harness)
    configure(harness, acl=None)
    assert set(payloads(device)) == {IMAGE}  # a restart begins the retained messages of a subscription again


@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("prefix", ["", "$share/g/"])
def test_a_full_window_of_them_leaves_capacity_for_others(harness, prefix, qos):
    device = wake(harness, receive_maximum=2)
    device.subscribe((prefix + "firmware", qos), (prefix + "cmd", qos))
    publish(harness, "firmware", b"1", b"2", qos=qos)
    lose_link_and_permission(harness, device, 2)
    device = wake(harness, receive_maximum=2)
    publish(harness, "cmd", b"a", b"b", b"c", qos=qos)
    assert payloads(device) == [b"a", b"b", b"c"]
    configure(harness, acl=None)
    assert payloads(device) == [b"1", b"2"]


def test_its_gap_notice_comes_with_another_message(harness):
    device = wake(harness)
    device.subscribe(("firmware", 1), ("cmd", 1))
    harness.broker.sessions["device"].note_gap(b"", "other", Gap(3, 5, RETENTION, 0))
    publish(harness, "firmware", b"1")
    lose_link_and_permission(harness, device)
    device = wake(harness)
    publish(harness, "cmd", b"open")
    assert ("gap", "3-4") in device.message().all("user_property")


@pytest.mark.slow
def test_they_leave_packet_ids_for_others(harness):
    configure(harness, max_inflight=MAX_PACKET_ID)
    device = wake(harness)
    device.subscribe(("firmware", 1), ("cmd", 1))
    operator = harness.connect("operator")
    operator.send(packets.publish("firmware", b"", qos=1, packet_id=1) * MAX_PACKET_ID)
    lose_link_and_permission(harness, device, MAX_PACKET_ID)
    device = wake(harness)
    publish(harness, "cmd", b"open")
    assert payloads(device) == [b"open"]
    assert harness.broker.core.counters.skipped["denied"] == MAX_PACKET_ID - redelivery.MAX_WITHHELD
