"""After a byte of the data directory was damaged, the broker starts, serves everything else and reports the loss."""

import json
import os
import re
from pathlib import Path
from typing import Any

import pytest

from highway.storage.segment.format import FRAME_RECORDS
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import highway
from tests.harness.http import request
from tests.harness.log_reader import read_log
from tests.harness.publisher import publish_all
from tests.harness.raw_client import RawClient

PAYLOADS = [b"message %05d " % number + os.urandom(200) for number in range(8000)]  # more than one frame


def flip(path: Path, position: int) -> None:
    data = bytearray(path.read_bytes())
    data[position] ^= 0x10
    path.write_bytes(data)


def verified(data: Path) -> tuple[int, dict[str, Any]]:
    code, out, _ = highway("log", "verify", "--json", "--data-dir", data)
    return code, json.loads(out)


def test_a_damaged_byte_of_a_segment_loses_its_frame_and_is_reported(own_broker: BrokerProcess) -> None:
    own_broker.start()
    publish_all(own_broker.port, "safe/a", PAYLOADS)
    publish_all(own_broker.port, "balanced/a", PAYLOADS[:1000])
    assert own_broker.stop() == 0
    (segment,) = (own_broker.data / "logs").glob("safe-*/*.log")
    flip(segment, segment.stat().st_size // 2)
    code, found = verified(own_broker.data)
    assert code == 5
    ((lost,),) = [finding["lost"] for finding in found["findings"]]
    assert found["findings"][0]["file"] == str(segment)
    gone = range(lost["from_offset"], lost["to_offset"])
    assert 0 < len(gone) <= FRAME_RECORDS

    own_broker.start()
    stored = read_log(own_broker.port, "safe/#")
    assert {record.offset: record.payload for record in stored} == {
        offset: payload for offset, payload in enumerate(PAYLOADS) if offset not in gone
    }
    assert [record.payload for record in read_log(own_broker.port, "balanced/#")] == PAYLOADS[:1000]
    own_broker.wait_for_line(f"log safe: offsets {gone[0]} to {gone[-1]} are lost: .*{segment.name}: at byte ")
    code, found = verified(own_broker.data)
    assert code == 5, "`verify` must also work while the broker runs"
    own_broker.stop()
    assert highway("log", "repair", "--apply", "--data-dir", own_broker.data)[0] == 0
    code, out, _ = highway("log", "gaps", "safe", "--data-dir", own_broker.data)
    assert f"safe {gone[0]}..{gone[-1]} {len(gone):,} corruption" in " ".join(out.decode().split())


@pytest.mark.parametrize("repaired", [False, True])
def test_damage_to_the_journal_reports_outdated_retained_messages(own_broker: BrokerProcess, *, repaired: bool) -> None:
    own_broker.start()
    with own_broker.client("publisher") as client:
        client.publish("safe/x", b"old", retain=True)
        client.publish("safe/x", b"the new value", retain=True)
        client.publish("safe/y", b"other", retain=True)
    own_broker.kill()
    (journal,) = [path for path in own_broker.data.glob("journal/*.wal") if b"the new value" in path.read_bytes()]
    flip(journal, journal.read_bytes().rindex(b"the new value"))
    name = "retained message of safe/x"
    code, found = verified(own_broker.data)
    assert code == 5
    assert [finding["stale"] for finding in found["findings"]] == [[name]]
    if repaired:
        assert (
            f"may be old: {name}\n" in highway("log", "repair", "--apply", "--data-dir", own_broker.data).out.decode()
        )
    own_broker.start()
    with own_broker.client("subscriber") as client:
        client.subscribe(("safe/x", 1))
        assert client.message().payload == b"old"
    if not repaired:
        warning = f"The journal was damaged, and these may be old: {name}"
        own_broker.wait_for_line(warning)
        assert f"degraded: {warning}" in request(own_broker.data / "admin.sock", "/readyz").body.decode()
        assert "\nhighway_state_damaged 1.0\n" in request(own_broker.data / "admin.sock", "/metrics").body.decode()


def test_damage_to_redundant_files_loses_nothing(own_broker: BrokerProcess) -> None:
    own_broker.start()
    publish_all(own_broker.port, "safe/a", PAYLOADS[:50])
    with own_broker.client("stays", clean=False) as client:
        client.subscribe(("safe/#", 1))
    own_broker.stop()
    older = min(own_broker.data.glob("CHECKPOINT.*"), key=lambda path: path.read_bytes()[16:24])
    for pattern in (older.name, "FORMAT", "LOCK", "meta/*.snap", "logs/*/*.log"):
        flip(min(own_broker.data.glob(pattern)), 30)
    code, found = verified(own_broker.data)
    assert (code, found["lost_offsets"]) == (5, 0)
    assert {finding["kind"] for finding in found["findings"]} == {"checkpoint", "format", "snapshot", "segment"}
    own_broker.start()
    assert [record.payload for record in read_log(own_broker.port, "safe/#")] == PAYLOADS[:50]
    with RawClient.connected(own_broker.port, "stays", clean=False) as client:
        assert client.session_present


def test_a_backup_of_a_running_broker_contains_all_acknowledged_messages(own_broker: BrokerProcess) -> None:
    own_broker.start()
    publish_all(own_broker.port, "safe/a", PAYLOADS[:3000])
    backup = own_broker.directory / "backup"
    assert highway("backup", "create", backup, "--data-dir", own_broker.data)[0] == 0
    publish_all(own_broker.port, "safe/a", PAYLOADS[3000:4000])
    own_broker.kill()
    own_broker.data.rename(own_broker.directory / "lost")
    assert highway("backup", "verify", backup)[0] == 0
    assert highway("backup", "restore", backup, "--data-dir", own_broker.data)[0] == 0
    own_broker.start()
    assert [record.payload for record in read_log(own_broker.port, "safe/#")] == PAYLOADS[:3000]


def test_the_scrub_finds_damage_while_the_broker_runs(tmp_path: Path) -> None:
    topics = [{"topic": "safe/#", "log": "safe", "durability": "SAFE", "segment_bytes": "64KiB", "flush_bytes": "4KiB"}]
    storage = {"scrub_rate": "64MiB/s", "scrub_interval": "1s", "reaper_interval": "1s", "checkpoint_interval": "100ms"}
    with BrokerProcess(tmp_path, topics=topics, storage=storage) as broker:
        publish_all(broker.port, "safe/a", PAYLOADS[:2000])
        wait_until(lambda: len(list(broker.data.glob("logs/safe-*/*.idx"))) > 1, what="sealed segments")
        segment = min(broker.data.glob("logs/safe-*/*.log"))
        with segment.open("r+b") as file:
            file.seek(segment.stat().st_size // 2)
            byte = file.read(1)
            file.seek(-1, os.SEEK_CUR)
            file.write(bytes([byte[0] ^ 0x10]))
        broker.wait_for_line(f"log safe: offsets [0-9]+ to [0-9]+ are lost: .*{segment.name}")
        ready = request(broker.data / "admin.sock", "/readyz").body.decode()
        assert ready.startswith("ready\n")
        assert "degraded: Log safe:" in ready
        gone = re.search("offsets ([0-9]+) to ([0-9]+)", ready)
        assert gone is not None
        left = {record.offset for record in read_log(broker.port, "safe/#")}
        assert left == set(range(2000)) - set(range(int(gone[1]), int(gone[2]) + 1))
