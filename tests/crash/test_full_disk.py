"""Publishers fill the disk of the real broker, an ext4 file system of 64 MiB."""

import contextlib
import itertools
import random
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.crash.crash_broker import CrashBroker
from tests.crash.loop_disk import LoopDisk
from tests.harness import packets
from tests.harness.access import ask_users
from tests.harness.broker_process import wait_until
from tests.harness.command_ledger import COMMANDS, RECEIPTS, ask_mailbox, outcomes_at, waiting_at
from tests.harness.customers import OWN_DEVICES, auth_in, claims_of, create
from tests.harness.log_reader import read_log
from tests.harness.raw_client import PUBACK, RawClient, close_all
from tests.sinks.conftest import secret_file
from tests.sinks.servers import WebServer

MIB = 1024 * 1024
DISK_BYTES = 64 * MIB
FILLER_BYTES = 24 * MIB
MODES = ("safe", "balanced", "fast")
ENTRIES = [{"topic": f"{mode}/#", "log": mode, "durability": mode.upper()} for mode in MODES]


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[LoopDisk]:
    with LoopDisk(tmp_path, DISK_BYTES) as disk:
        yield disk


@pytest.fixture
def broker(tmp_path: Path, disk: LoopDisk) -> Iterator[CrashBroker]:
    (disk.mount_point / "filler").write_bytes(bytes(FILLER_BYTES))
    broker = CrashBroker(tmp_path, data=disk.mount_point / "data", topics=ENTRIES)
    yield broker
    close_all()
    if broker.process is not None:
        broker.kill()


class Filler:
    """Publishes one message at a time, reconnects after each refusal, and remembers the acknowledged payloads."""

    def __init__(self, broker: CrashBroker, topic: str) -> None:
        self.topic = topic
        self.acked: list[bytes] = []
        self.refused = 0
        self._broker = broker
        self._random = random.Random(topic)
        self._numbers = itertools.count()
        self._client: RawClient | None = None

    def publish(self) -> bool:
        """Publish 128 KiB that can't be compressed; return whether the broker acknowledged them."""
        payload = b"%d " % next(self._numbers) + self._random.randbytes(128 * 1024)
        if self._client is None:
            self._client = self._broker.client(f"filler-{self.topic.replace('/', '-')}")
        try:
            self._client.send(packets.publish(self.topic, payload, qos=1, packet_id=1))
            found = self._client.read_packet()
        except ConnectionError:
            found = None
        if found is None:
            self._client.close()
            self._client = None
            self.refused += 1
            return False
        assert found[0] == PUBACK
        self.acked.append(payload)
        return True


def is_refused_twice(filler: Filler) -> bool:
    return not filler.publish() and not filler.publish()


def fill(fillers: list[Filler]) -> None:
    for filler in fillers:
        wait_until(partial(is_refused_twice, filler), what="a full disk")


def receive_all(client: RawClient, acked: list[bytes]) -> None:
    """Receive every acknowledged message in order. Unacknowledged ones may be among them."""
    for payload in acked:
        while client.message().payload != payload:
            pass


def check_all_stored(broker: CrashBroker, fillers: list[Filler]) -> None:
    for filler in fillers:
        stored = [record.payload for record in read_log(broker.port, filler.topic.replace("x", "#"))]
        positions = {payload: number for number, payload in enumerate(stored)}
        missing = [number for number, payload in enumerate(filler.acked) if payload not in positions]
        assert not missing, f"{filler.topic}: of {len(filler.acked)} acked messages, {missing[:5]} are missing"
        order = [positions[payload] for payload in filler.acked]
        assert order == sorted(order)


def test_a_full_disk_stops_only_publishers_and_only_until_there_is_space(disk: LoopDisk, broker: CrashBroker) -> None:
    broker.start()
    fillers = [Filler(broker, f"{mode}/x") for mode in MODES]
    with broker.client("live") as live:
        live.subscribe(("safe/#", 0))
        fill(fillers)
        broker.wait_for_line("No space left")
        receive_all(live, fillers[0].acked)
    # New subscribers can replay everything while nothing can be stored.
    for filler in fillers:
        with broker.client("replay") as replay:
            assert replay.subscribe((f"$replay/earliest/{filler.topic}", 0)) == [0]
            receive_all(replay, filler.acked)
    fill(fillers)  # a checkpoint may have freed some space
    (disk.mount_point / "filler").unlink()
    for filler in fillers:
        wait_until(filler.publish, what=f"publishing to {filler.topic}")
        for _ in range(20):
            assert filler.publish()
    check_all_stored(broker, fillers)
    broker.restart()
    check_all_stored(broker, fillers)


@pytest.mark.sampled
@pytest.mark.parametrize("end", ["kill", "stop"])
def test_a_broker_starts_on_a_full_disk_and_serves_readers(disk: LoopDisk, broker: CrashBroker, end: str) -> None:
    broker.start()
    fillers = [Filler(broker, f"{mode}/x") for mode in MODES]
    fill(fillers)
    if end == "kill":
        broker.kill()
    else:
        assert broker.stop() == 0
    (disk.mount_point / "rest").write_bytes(b"")
    with contextlib.suppress(OSError), (disk.mount_point / "rest").open("wb", buffering=0) as rest:
        while True:
            rest.write(bytes(4096))
    broker.start()
    for filler in fillers:
        with broker.client("replay") as replay:
            assert replay.subscribe((f"$replay/earliest/{filler.topic}", 0)) == [0]
            receive_all(replay, filler.acked)
    fill(fillers)
    (disk.mount_point / "filler").unlink()
    (disk.mount_point / "rest").unlink()
    for filler in fillers:
        wait_until(filler.publish, what=f"publishing to {filler.topic}")
    broker.restart()
    check_all_stored(broker, fillers)


def test_a_broker_that_starts_on_a_full_disk_tells_a_person(tmp_path: Path, disk: LoopDisk) -> None:
    with WebServer() as web:
        urls = secret_file(tmp_path / "urls", f"json://{web.address}/")
        sinks = {"phone": {"topics": ["$highway/alarms/#"], "notify": {"urls": urls, "only": "urgent"}}}
        broker = CrashBroker(tmp_path, data=disk.mount_point / "data", topics=ENTRIES, sinks=sinks).start()
        assert broker.stop() == 0
        (broker.data / "RESERVE").unlink()
        with contextlib.suppress(OSError), (disk.mount_point / "rest").open("wb", buffering=0) as rest:
            while True:
                rest.write(bytes(4096))
        with broker:
            wait_until(lambda: web.taken)
    assert [b"The broker is read-only" in request.body for request in web.taken] == [True]


def test_retention_runs_at_once_when_the_disk_is_full(tmp_path: Path, disk: LoopDisk) -> None:
    entry = {"topic": "#", "log": "all", "durability": "SAFE", "retention_bytes": "8MiB", "segment_bytes": "1MiB"}
    broker = CrashBroker(tmp_path, data=disk.mount_point / "data", topics=[entry], storage={"reaper_interval": "1h"})
    with broker:
        filler = Filler(broker, "a/x")
        wait_until(lambda: not filler.publish(), what="a full disk")
        wait_until(filler.publish, what="space freed by retention")
        for _ in range(20):
            assert filler.publish()


def test_a_full_disk_refuses_a_change_of_claims_but_not_the_removal_of_the_user(broker: CrashBroker) -> None:
    auth = auth_in(broker.directory, anonymous=True, acl=[OWN_DEVICES, {"allow": "publish", "topic": "safe/#"}])
    broker.write_config({"topics": ENTRIES, "auth": auth})
    anna = broker.start().client("anna", **create(broker, anna="p1")["anna"])
    fill([Filler(broker, "safe/1")])
    for dry_run in "true", "false":
        answer = ask_users(broker, "POST users/claims", [{"name": "anna", "claims": {}}], dry_run=dry_run)
        assert answer.status == 503
        assert answer.json()["detail"].startswith("nothing was changed: ")
        assert "space" in answer.json()["detail"]
    assert claims_of(broker, "anna") == {"devices": ["p1"]}
    ask_users(broker, "DELETE users", name="anna")
    anna.expect_closed()


def payloads_waiting_at(broker: CrashBroker) -> list[str]:
    return [command["payload"] for command in waiting_at(broker)]


def take_the_rest(disk: LoopDisk) -> None:
    with contextlib.suppress(OSError), (disk.mount_point / "rest").open("ab", buffering=0) as rest:
        while True:
            rest.write(bytes(4096))


@pytest.mark.parametrize("has_receipts", [True, False], ids=["receipts", "no receipts"])
def test_a_full_disk_refuses_commands_and_withdrawals_but_delivers_waiting_commands(
    disk: LoopDisk, broker: CrashBroker, *, has_receipts: bool
) -> None:
    broker.write_config({"topics": [*ENTRIES, COMMANDS, *[RECEIPTS] * has_receipts]})
    sender = broker.start().client("sender")
    for device, payload in ("pump", b"start"), ("valve", b"open"), ("pump", b"stop"):
        sender.publish(f"commands/{device}/set", payload)
    # The broker starts without any space, so no checkpoint can free some during the test.
    assert broker.stop() == 0
    (broker.data / "RESERVE").unlink()
    take_the_rest(disk)
    broker.start()

    sender = broker.client("sender")
    sender.send(packets.publish("commands/pump/set", b"refused", qos=1, packet_id=1))
    assert sender.expect_closed() == []
    answer = ask_mailbox(broker, "DELETE", topic="commands/valve/#")
    assert answer.status == 503
    assert answer.json()["detail"].startswith("nothing was withdrawn")
    assert payloads_waiting_at(broker) == ["start", "open", "stop"]

    pump = broker.client("pump")
    assert pump.subscribe(("commands/pump/#", 1)) == [1]
    assert [message.payload for message in pump.messages(2)] == [b"start", b"stop"]
    pump.disconnect()
    assert payloads_waiting_at(broker) == ["open"]

    (disk.mount_point / "filler").unlink()
    (disk.mount_point / "rest").unlink()
    outcomes = [("start", "acknowledged"), ("stop", "acknowledged")]
    wait_until(Filler(broker, "safe/x").publish, what="space")
    if has_receipts:
        wait_until(lambda: outcomes_at(broker) == outcomes, what="the receipts")
    broker.client("sender").publish("commands/pump/set", b"accepted")
    broker.restart()
    assert payloads_waiting_at(broker) == ["open", "accepted"]
    assert not has_receipts or outcomes_at(broker) == outcomes
    assert broker.lines("Traceback") == []
