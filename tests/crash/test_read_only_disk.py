"""On a read-only disk, the real broker serves stored messages and refuses new ones."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.crash.crash_broker import CrashBroker
from tests.crash.loop_disk import LoopDisk
from tests.harness import packets
from tests.harness.raw_client import PUBACK, RawClient, close_all

EXIT_DISK_FAILED = 74
COUNT = 30


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[LoopDisk]:
    with LoopDisk(tmp_path, 64 << 20) as disk:
        yield disk


@pytest.fixture
def broker(tmp_path: Path, disk: LoopDisk) -> Iterator[CrashBroker]:
    entry = {"topic": "#", "log": "all", "durability": "SAFE"}
    with CrashBroker(tmp_path, data=disk.mount_point / "data", topics=[entry]) as broker:
        yield broker
        close_all()


def publish(client: RawClient, number: int) -> bool:
    """Publish a message at QoS 1; return whether it was acknowledged."""
    client.send(packets.publish("t", b"%d" % number, qos=1, packet_id=1))
    try:
        found = client.read_packet()
    except ConnectionError:
        return False
    return found is not None and found[0] == PUBACK


def fill(broker: CrashBroker) -> None:
    """Publish COUNT messages. A persistent session receives the first one and then disconnects."""
    with broker.client("away", clean=False) as away, broker.client("publisher") as publisher:
        away.subscribe(("t", 1))
        for number in range(COUNT):
            assert publish(publisher, number)
            if not number:
                message = away.message()
                away.send(packets.ack(PUBACK, message.packet_id))
                away.ping()
                away.close()


def check_read_only(broker: CrashBroker) -> None:
    """Check that a replay and the persistent session get their messages, and that a publish is refused."""
    assert broker.lines("is read-only: stored messages are served")
    with broker.client("reader") as reader:
        reader.subscribe(("$replay/earliest/#", 0))
        assert [reader.message().payload for _ in range(COUNT)] == [b"%d" % number for number in range(COUNT)]
    with broker.client("away", clean=False) as away:
        missed = []
        while len(missed) < COUNT - 1:
            message = away.message()
            away.send(packets.ack(PUBACK, message.packet_id))
            missed.append(message.payload)
        assert missed == [b"%d" % number for number in range(1, COUNT)]
    with broker.client("publisher") as publisher:
        assert not publish(publisher, COUNT)
    assert not broker.lines("Traceback")


def check_writable(broker: CrashBroker) -> None:
    """Check that all messages are still stored and that a publish is accepted."""
    with broker.client("publisher") as publisher:
        assert publish(publisher, COUNT)
    with broker.client("reader") as reader:
        reader.subscribe(("$replay/earliest/#", 0))
        assert [reader.message().payload for _ in range(COUNT + 1)] == [b"%d" % number for number in range(COUNT + 1)]


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_a_broker_starts_on_a_read_only_disk(disk: LoopDisk, broker: CrashBroker, end: str) -> None:
    fill(broker)
    getattr(broker, end)()
    disk.unmount()
    disk.mount("ro")
    broker.start()
    check_read_only(broker)
    assert broker.stop() == 0
    disk.unmount()
    disk.mount()
    broker.start()
    check_writable(broker)


def test_the_broker_exits_when_the_disk_becomes_read_only_and_serves_after_a_restart(
    disk: LoopDisk, broker: CrashBroker
) -> None:
    fill(broker)
    disk.fail()
    with broker.client("publisher") as publisher:
        assert not publish(publisher, COUNT)
    assert broker.wait() == EXIT_DISK_FAILED
    broker.start()
    check_read_only(broker)
    assert broker.stop() == 0
    disk.unmount()
    disk.mount()
    broker.start()
    check_writable(broker)
