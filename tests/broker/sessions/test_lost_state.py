"""Sessions may be outdated after damage to the journal. Messages are then repeated but never lost."""

from __future__ import annotations

from pathlib import Path

import pytest

from highway.storage import Durability
from highway.storage.checkpoint.checkpoint import Checkpoint
from highway.storage.disk.filesystem import FileSystem
from highway.storage.journal.format import FRAME_HEADER_BYTES, PutEntry, decode_entries, split_position
from highway.storage.journal.reader import scan_journal
from tests.broker.harness import BrokerHarness
from tests.harness import packets


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    return BrokerHarness(tmp_path, ((b"#", "log", Durability.SAFE),))


def damage_last_change(harness: BrokerHarness, key: bytes) -> None:
    """Damage the newest journal frame that changes `key`, and make a later frame say that it was synced."""
    for number in range(2):
        harness.storage.put([(b"later", b"%d" % number)], Durability.SAFE)
        harness.settle()
    scan = scan_journal(FileSystem(), harness.directory / "journal", Checkpoint(journal_frame=-1))
    positions = []
    for frame in scan.frames:
        start = split_position(frame.position)[1]
        data = frame.path.read_bytes()[start + FRAME_HEADER_BYTES : split_position(frame.end)[1]]
        entries = decode_entries(data, "")
        if any(isinstance(entry, PutEntry) and entry.key == key for entry in entries):
            positions.append((frame.path, start + FRAME_HEADER_BYTES - 1))
    path, position = positions[-1]
    with path.open("r+b") as file:
        file.seek(position)
        (byte,) = file.read(1)
        file.seek(position)
        file.write(bytes([byte ^ 1]))


def test_a_message_is_stored_although_its_packet_id_seems_to_be_in_use(harness: BrokerHarness) -> None:
    gateway = harness.connect("gateway", clean=False)
    gateway.send(packets.publish("t", b"21.5", qos=2, packet_id=7)).send(packets.ack(0x62, 7))
    damage_last_change(harness, b"q/gateway\0\0\7")
    for _ in range(2):  # the second start finds no damage
        harness.kill()
        assert harness.storage.meta.get(b"q/gateway\0\0\7") is None
    gateway = harness.connect("gateway", clean=False)
    gateway.send(packets.publish("t", b"21.5", qos=2, packet_id=7))
    assert harness.storage.logs["log"].log_end_offset == 2


def test_a_session_whose_replay_seems_to_have_two_subscriptions_can_end(harness: BrokerHarness) -> None:
    subscriber = harness.connect("s", clean=False)
    for replay in ("$replay/earliest/a", "$replay/0/a", "$replay/0/a"):
        subscriber.send(packets.subscribe(1, (replay, 1)))
    damage_last_change(harness, b"u/s\0$replay/earliest/a")
    harness.kill()
    assert len([*harness.broker.sessions["s"].subscriptions]) == 2
    harness.connect("s", clean=True)
    assert harness.storage.meta.get(b"s/s") is None


def test_a_message_whose_packet_id_was_lost_is_resent(harness: BrokerHarness) -> None:
    subscriber = harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 1)))
    harness.advance(1.1)
    publisher = harness.connect("p")
    publisher.send(packets.publish("t", b"1", qos=1, packet_id=1))
    (first,) = subscriber.messages()
    subscriber.drop()
    subscriber = harness.connect("s", clean=False)
    publisher.send(packets.publish("t", b"2", qos=1, packet_id=2))
    second = subscriber.messages()[-1]
    subscriber.send(packets.ack(0x40, second.packet_id))
    harness.advance(1.1)
    damage_last_change(harness, b"o/s\0" + first.packet_id.to_bytes(2, "big"))
    harness.kill()
    assert [message.payload for message in harness.connect("s", clean=False).messages()] == [b"1", b"2"]
