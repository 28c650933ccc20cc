"""With hundreds of logs, syncs are shared so that a start, a checkpoint and a stop stay fast."""

import random

import pytest

from highway.errors import DiskFailedError
from highway.storage import Durability, LogSettings
from highway.storage.checkpoint import checkpointer
from highway.storage.checkpoint.checkpoint import NO_SEGMENT
from highway.storage.settings import KIB, MIB, StorageSettings
from tests.storage import crash_workload, faulty_workload
from tests.storage.harness import DIRECTORY, StorageHarness
from tests.storage.simulated_filesystem import Failure, SimulatedFileSystem

pytestmark = pytest.mark.slow

NAMES = [f"log-{number}" for number in range(100)]
SETTINGS = StorageSettings(journal_file_bytes=64 * KIB, checkpoint_bytes=64 * MIB)


@pytest.fixture
def harness():
    """A hundred logs that were killed with unsynced frames in their segments."""
    harness = StorageHarness(settings=SETTINGS)
    harness.open([LogSettings(name, Durability.BALANCED, flush_bytes=200) for name in NAMES])
    for payload in (b"1", bytes(300), b"3"):
        for name in NAMES:
            harness.append(name, payload)
        harness.settle()
    harness.kill()
    return harness


def test_records_that_recovery_shows_survive_a_power_cut(harness):
    harness.reopen()
    shown = {name: harness.contents(name) for name in NAMES}
    assert all(set(contents.values()) == {b"1", bytes(300), b"3"} for contents in shown.values())
    harness.power_cut()
    harness.reopen()
    assert {name: harness.contents(name) for name in NAMES} == shown
    assert not harness.storage.report.damaged


def harness_with_records_in_memory(payload=bytes(300)):
    """A hundred logs with one record each, which is in memory and in the journal."""
    harness = StorageHarness(settings=SETTINGS)
    harness.open([LogSettings(name, Durability.BALANCED) for name in NAMES])
    for name in NAMES:
        harness.append(name, payload)
    harness.settle()
    return harness


def syncs_of(harness, action):
    """Return the kinds of all syncs of segments while `action` runs."""
    done = []
    harness.filesystem.on_operation = done.append
    action()
    harness.filesystem.on_operation = None
    return [op.kind for op in done if op.kind == "syncfs" or ("sync" in op.kind and "logs" in op.path.parts)]


def test_a_close_syncs_all_new_segments_together():
    harness = harness_with_records_in_memory()
    assert syncs_of(harness, harness.close) == ["syncfs"]
    harness.power_cut()
    harness.reopen()
    assert harness.storage.report.clean
    assert [harness.contents(name) for name in NAMES] == [{0: bytes(300)}] * len(NAMES)


def test_a_close_leaves_the_records_of_too_many_quiet_logs_in_the_journal(monkeypatch):
    monkeypatch.setattr(checkpointer, "_EMPTIED_AT_CLOSE", 50)
    harness = harness_with_records_in_memory()
    harness.storage.put([(b"k", b"v")])
    assert syncs_of(harness, harness.close) == []
    for again in range(1, 4):
        harness.power_cut()
        storage = harness.reopen()
        assert (storage.report.clean, storage.report.damaged, storage.report.gaps) == (True, [], [])
        assert storage.report.records_recovered == 100  # each start moves the earlier ones to segments
        assert storage.meta.get(b"k") == b"v"
        assert {(log.epoch, log.log_end_offset) for log in storage.logs.values()} == {(1, again)}
        for name in NAMES:
            harness.append(name, b"more")
        harness.settle()
        harness.close()


def test_a_checkpoint_syncs_segments_in_groups(monkeypatch):
    monkeypatch.setattr(checkpointer, "_MANY", 0)
    monkeypatch.setattr(checkpointer, "_SYNCED_TOGETHER", 30)
    harness = harness_with_records_in_memory(bytes(checkpointer._QUIET_BYTES))
    assert syncs_of(harness, harness.checkpoint) == ["syncfs"] * 4
    assert not any(log.tail.undurable_entry for log in harness.storage.logs.values())
    harness.power_cut()
    harness.reopen()
    assert [list(harness.contents(name)) for name in NAMES] == [[0]] * len(NAMES)


def test_segments_are_synced_separately_if_the_file_system_does_not_report_errors_of_syncfs(monkeypatch):
    monkeypatch.setattr(type(StorageHarness().filesystem), "syncfs_tells", property(lambda _: False))
    harness = harness_with_records_in_memory()
    assert "syncfs" not in syncs_of(harness, harness.close)
    harness.power_cut()
    harness.reopen()
    assert [harness.contents(name) for name in NAMES] == [{0: bytes(300)}] * len(NAMES)


@pytest.mark.parametrize("after", [StorageHarness.kill, StorageHarness.power_cut])
def test_a_failed_shared_sync_loses_nothing(after):
    harness = harness_with_records_in_memory(bytes(checkpointer._QUIET_BYTES))
    harness.filesystem.fail(1, Failure.EIO, kinds={"syncfs"})
    assert not harness.checkpoint()
    assert harness.filesystem.exists(DIRECTORY / "POISON")
    assert [type(fault) for fault in harness.faults] == [DiskFailedError]
    after(harness)
    harness.reopen()
    assert [list(harness.contents(name)) for name in NAMES] == [[0]] * len(NAMES)
    assert not harness.storage.report.damaged


def test_no_checkpoint_names_a_segment_before_it_is_durable():
    harness = StorageHarness(settings=SETTINGS)
    harness.open([LogSettings("a", Durability.BALANCED, flush_bytes=200)])
    harness.append("a", bytes(300))
    harness.settle()
    log = harness.log("a")
    assert log.writer.segments
    assert log.state(clean=False).active_base == NO_SEGMENT
    harness.checkpoint()
    assert log.state(clean=False).active_base == 0


@pytest.fixture
def always_shared(monkeypatch):
    """Make every checkpoint sync its segments together, two at a time."""
    monkeypatch.setattr(checkpointer, "_MANY", 0)
    monkeypatch.setattr(checkpointer, "_SYNCED_TOGETHER", 2)


@pytest.fixture
def always_crowded(monkeypatch):
    """Sync segments after each write, as if the process had too many open files."""
    monkeypatch.setattr(SimulatedFileSystem, "is_crowded", lambda *_: True)


@pytest.mark.parametrize("syncs", ["always_shared", "always_crowded"])
def test_a_crash_keeps_every_promise_with_many_logs(syncs, request):
    request.getfixturevalue(syncs)
    count = 0
    for label, filesystem, ledger, killed in crash_workload.crashes(40, steps=100, states=crash_workload.STATES // 4):
        harness = crash_workload.open_crashed(filesystem, 1000.0)
        crash_workload.go_on(harness, ledger, killed=killed, label=label)
        count += 1
    assert count > crash_workload.STATES // 8


@pytest.mark.sampled
@pytest.mark.parametrize("syncs", ["always_shared", "always_crowded"])
def test_every_failed_disk_operation_keeps_every_promise_with_many_logs(syncs, request):
    request.getfixturevalue(syncs)
    faults = faulty_workload.faults()  # fewer than 25 at a low HIGHWAY_TEST_DEPTH
    for seed, nth, failure in random.Random(9).sample(faults, min(25, len(faults))):
        label = f"seed {seed}, operation {nth}, {failure.name}"
        harness = faulty_workload.opened_with_a_fault(nth, failure)
        work = faulty_workload.Faulty(harness, seed)
        work.run()
        faulty_workload.goes_on(harness, work)
        faulty_workload.crash_and_check(harness, work, random.Random(nth), label)


def test_every_failed_shared_sync_keeps_every_promise(always_shared):
    for nth in range(1, 5):
        harness = faulty_workload.opened_with_a_fault(nth, Failure.EIO, {"syncfs"})
        work = faulty_workload.Faulty(harness, 300 + nth)
        work.run()
        faulty_workload.goes_on(harness, work)
        faulty_workload.crash_and_check(harness, work, random.Random(nth), f"syncfs {nth}")
