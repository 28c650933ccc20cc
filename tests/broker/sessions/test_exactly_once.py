"""At QoS 2, the broker syncs each state change before it sends the packet that depends on it."""

from collections.abc import Callable
from pathlib import Path

import pytest

from highway.errors import DiskFullError
from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient
from tests.harness import packets, packets5
from tests.harness.unsynced_disk import UnsyncedDisk


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    return BrokerHarness(tmp_path, ((b"#", "b", Durability.BALANCED),))


def watch_syncs(monkeypatch: pytest.MonkeyPatch, peer: FakeClient) -> list[bytes]:
    """Record at each sync what the broker has written to the client."""
    seen: list[bytes] = []
    sync = UnsyncedDisk.fdatasync

    def fdatasync(self: UnsyncedDisk, fd: int) -> None:
        seen.append(bytes(peer.link.written))
        sync(self, fd)

    monkeypatch.setattr(UnsyncedDisk, "fdatasync", fdatasync)
    return seen


def test_pubcomp_is_sent_after_the_sync_that_frees_the_packet_id(
    harness: BrokerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, the broker would take the next message with this id for the old one after a power cut, and drop it."""
    gateway = harness.connect("gateway", clean=False)
    gateway.send(packets.publish("t", b"1", qos=2, packet_id=7))
    assert gateway.take()[-1] == (0x50, b"\0\7")
    at_sync = watch_syncs(monkeypatch, gateway)
    gateway.send(packets.ack(0x62, 7))
    assert at_sync == [b""]
    assert gateway.take() == [(0x70, b"\0\7")]


def test_a_resent_message_waits_for_the_durability_that_it_asks_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first copy may still wait for the disk when the client reconnects and resends it."""
    harness = BrokerHarness(tmp_path, ((b"#", "f", Durability.FAST),))
    device = harness.connect5("device", session_expiry_interval=60)
    safe = [("durability", "SAFE")]
    device.feed(packets5.publish("t", b"1", qos=2, packet_id=7, user_property=safe))
    connect = packets5.connect("device", clean_start=False, session_expiry_interval=60)
    resent = packets5.publish("t", b"1", qos=2, packet_id=7, dup=True, user_property=safe)
    again = harness.unsettled(connect + resent)
    at_sync = watch_syncs(monkeypatch, again)
    harness.settle()
    pubrec = bytes([0x50, 2, 0, 7])
    assert at_sync
    assert not any(pubrec in written for written in at_sync)
    assert pubrec in again.link.written


def test_a_qos_2_message_is_sent_after_its_packet_id_was_synced(
    harness: BrokerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, the broker would resend it under another packet id after a power cut."""
    subscriber = harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 2)))
    subscriber.take()
    publisher = harness.connect("p")
    at_sync = watch_syncs(monkeypatch, subscriber)
    publisher.send(packets.publish("t", b"1", qos=2, packet_id=1))
    assert at_sync
    assert not any(at_sync)
    message = subscriber.messages()[0]
    assert message.qos == 2
    at_sync.clear()
    subscriber.send(packets.ack(0x50, message.packet_id))
    assert at_sync == [b""], "PUBREL was sent before the PUBREC was durable"
    assert subscriber.take() == [(0x62, message.packet_id.to_bytes(2, "big"))]


def test_a_group_sends_a_qos_2_message_after_its_packet_id_was_synced(
    harness: BrokerHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = harness.connect("s", clean=False).send(packets.subscribe(1, ("$share/g/t", 2)))
    member.take()
    publisher = harness.connect("p")
    at_sync = watch_syncs(monkeypatch, member)
    publisher.send(packets.publish("t", b"1", qos=2, packet_id=1))
    assert at_sync
    assert not any(at_sync)
    assert [message.qos for message in member.messages()] == [2]


def publish_twice(harness: BrokerHarness) -> None:
    harness.connect("p").send(b"".join(packets.publish("t", b"%d" % n, qos=2, packet_id=n) for n in (1, 2)))


def test_qos_2_messages_of_a_group_are_resent_to_the_same_member_after_a_crash(harness: BrokerHarness) -> None:
    first = harness.connect("a", clean=False).send(packets.subscribe(1, ("$share/g/t", 2)))
    second = harness.connect("b", clean=False).send(packets.subscribe(1, ("$share/g/t", 2)))
    publish_twice(harness)
    sent = [peer.messages() for peer in (first, second)]
    assert [len(messages) for messages in sent] == [1, 1]
    harness.kill()
    again = [harness.connect(client_id, clean=False).messages() for client_id in ("a", "b")]
    assert [[(m.packet_id, m.payload, m.dup) for m in messages] for messages in again] == [
        [(m.packet_id, m.payload, True) for m in messages] for messages in sent
    ]


def test_a_completed_qos_2_message_of_a_group_is_not_delivered_again_after_a_crash(
    harness: BrokerHarness,
) -> None:
    """Only the earlier message is delivered again, which another member held whose session ended with the broker."""
    holds = harness.connect("holds").send(packets.subscribe(1, ("$share/g/t", 1)))
    exact = harness.connect("exact", clean=False).send(packets.subscribe(1, ("$share/g/t", 2)))
    publish_twice(harness)
    assert [m.payload for m in holds.messages()] == [b"1"]
    (message,) = exact.messages()
    assert (message.payload, message.qos) == (b"2", 2)
    exact.send(packets.ack(0x50, message.packet_id)).send(packets.ack(0x70, message.packet_id))
    harness.advance(2)  # changed positions are stored after a while
    harness.kill()
    exact = harness.connect("exact", clean=False)
    assert [m.payload for m in exact.messages()] == [b"1"]
    harness.advance(2)
    harness.kill()  # a second crash must not change the result
    assert [m.payload for m in harness.connect("exact", clean=False).messages()] == [b"1"]


def end(harness: BrokerHarness, peer: FakeClient) -> None:
    peer.drop()
    harness.connect("away")  # a clean session ends the one before


def end_with_disconnect(harness: BrokerHarness, peer: FakeClient) -> None:
    peer.drop()
    again = harness.connect5("away", clean_start=False, session_expiry_interval=100)
    again.send(packets5.disconnect(session_expiry_interval=0))


def end_with_the_broker(harness: BrokerHarness, peer: FakeClient) -> None:
    peer.drop()
    harness.connect5("away", clean_start=False, session_expiry_interval=0)


@pytest.mark.slow
@pytest.mark.parametrize("leaves", [False, True])
@pytest.mark.parametrize("ends", [end, end_with_disconnect, end_with_the_broker])
def test_messages_that_an_ended_session_held_of_a_group_go_to_other_members_after_a_crash(
    harness: BrokerHarness, ends: Callable[[BrokerHarness, FakeClient], None], *, leaves: bool
) -> None:
    away = harness.connect("away", clean=False).send(packets.subscribe(1, ("$share/g/t", 1)))
    stays = harness.connect("stays", clean=False).send(packets.subscribe(1, ("$share/g/t", 2)))
    publish_twice(harness)
    assert [m.payload for m in away.messages()] == [b"1"]
    if leaves:
        away.send(packets.unsubscribe(2, "$share/g/t"))
    stays.drop()
    ends(harness, away)
    harness.kill()
    assert {m.payload for m in harness.connect("stays", clean=False).messages()} == {b"1", b"2"}


def test_messages_that_a_clean_session_held_of_a_group_go_to_other_members_after_a_crash(
    harness: BrokerHarness,
) -> None:
    leaves = harness.connect("leaves").send(packets.subscribe(1, ("$share/g/t", 1)))
    stays = harness.connect("stays", clean=False).send(packets.subscribe(1, ("$share/g/t", 2)))
    publish_twice(harness)
    assert [m.payload for m in leaves.messages()] == [b"1"]
    leaves.send(packets.unsubscribe(2, "$share/g/t"))
    stays.drop()
    harness.advance(2)  # changed positions are stored after a while
    harness.kill()
    assert {m.payload for m in harness.connect("stays", clean=False).messages()} == {b"1", b"2"}


@pytest.mark.parametrize("ends", [end, end_with_disconnect])
def test_qos_2_messages_that_an_ended_session_held_of_a_group_go_to_no_other_member(
    harness: BrokerHarness, ends: Callable[[BrokerHarness, FakeClient], None]
) -> None:
    """5.0 [MQTT-4.8.2-5]"""
    away = harness.connect("away", clean=False).send(packets.subscribe(1, ("$share/g/t", 2)))
    stays = harness.connect("stays", clean=False).send(packets.subscribe(1, ("$share/g/t", 2)))
    publish_twice(harness)
    assert [m.payload for m in away.messages()] == [b"1"]
    stays.drop()
    ends(harness, away)
    harness.kill()
    assert [m.payload for m in harness.connect("stays", clean=False).messages()] == [b"2"]


def test_a_packet_id_can_be_reused_after_a_device_lost_its_qos_2_exchange(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path)
    device = harness.connect("device", clean=False)
    device.send(packets.publish("t", b"before the reboot", qos=2, packet_id=1)).take()
    device.drop()
    harness.restart()
    device = harness.connect("device", clean=False)
    device.take()
    device.send(packets.publish("t", b"after it", qos=2, packet_id=1))
    device.send(packets.publish("t", b"after it", qos=2, packet_id=1, dup=True))
    device.send(packets.publish("t", b"after it", qos=2, packet_id=1))
    assert device.take() == [(0x50, b"\0\1")] * 3
    device.send(packets.ack(0x62, 1))
    assert device.take() == [(0x70, b"\0\1")]
    reader = harness.connect("reader").send(packets.subscribe(1, ("$replay/earliest/t", 0)))
    assert [message.payload for message in reader.messages()] == [b"before the reboot", b"after it"]


def test_a_packet_id_of_a_refused_message_is_free(harness: BrokerHarness) -> None:
    device = harness.connect5("device")
    device.send(packets5.publish("t", b"on", qos=2, packet_id=1)).take()
    # After a reboot, the device does not know of this exchange.
    harness.storage._committer.fault = DiskFullError("no space")
    device.send(packets5.publish("t", b"off", qos=2, packet_id=1))
    harness.storage._committer.fault = None
    device.send(packets5.publish("t", b"on", qos=2, packet_id=1))
    assert [ack.reason_code for ack in device.acks()] == [0x97, 0]
    reader = harness.connect("reader").send(packets.subscribe(1, ("$replay/earliest/t", 0)))
    assert reader.payloads() == [b"on", b"on"]


def test_a_packet_id_that_is_released_in_the_same_turn_is_free_after_a_crash(harness: BrokerHarness) -> None:
    device = harness.connect("device", clean=False)
    device.send(packets.publish("t", b"1", qos=2, packet_id=7) + packets.ack(0x62, 7))
    assert device.take()[1:] == [(0x50, b"\0\7"), (0x70, b"\0\7")]
    harness.kill()
    harness.restart()
    device = harness.connect("device", clean=False)
    device.send(packets.publish("t", b"1", qos=2, packet_id=7)).take()
    reader = harness.connect("reader").send(packets.subscribe(1, ("$replay/earliest/t", 0)))
    assert [message.payload for message in reader.messages()] == [b"1", b"1"]


def test_a_packet_id_that_is_used_again_in_the_same_turn_is_known_after_a_crash(harness: BrokerHarness) -> None:
    device = harness.connect("device", clean=False)
    first, second = (packets.publish("t", payload, qos=2, packet_id=7) for payload in (b"1", b"2"))
    device.send(first + packets.ack(0x62, 7) + second)
    assert device.take()[1:] == [(0x50, b"\0\7"), (0x70, b"\0\7"), (0x50, b"\0\7")]
    harness.kill()
    device = harness.connect("device", clean=False)
    device.send(packets.publish("t", b"2", qos=2, packet_id=7, dup=True)).take()
    reader = harness.connect("reader").send(packets.subscribe(1, ("$replay/earliest/t", 0)))
    assert reader.payloads() == [b"1", b"2"]
