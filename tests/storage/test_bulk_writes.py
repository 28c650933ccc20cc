"""No bulk writer gives the disk more than one step at a time, because a journal sync has to wait behind it."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from highway.errors import StorageError
from highway.storage import DISK, SAFE, LogSettings
from highway.storage.backup import backup, deferred_syncs
from highway.storage.backup.backup import create_backup
from highway.storage.backup.manifest import MANIFEST
from highway.storage.backup.restore import restore_backup, verify_backup
from highway.storage.checkpoint import checkpointer
from highway.storage.disk.bulk_writes import SMALL_BYTES, STEP_BYTES, open_bulk_file
from highway.storage.disk.small_files import replace_file
from highway.storage.journal.files import JournalFiles
from highway.storage.maintenance.segment_rewriter import rewrite
from tests.harness.clock import ManualClock
from tests.storage.harness import DIRECTORY, ROOT, SMALL, StorageHarness
from tests.storage.simulated_filesystem import Crash, Failure, SimulatedFileSystem

BACKUP = ROOT / "backup"
LARGE = replace(SMALL, checkpoint_bytes=1 << 30, memory_budget=1 << 32)
LOG = LogSettings("a", SAFE, compression="none", flush_bytes=1000)
PAYLOAD = bytes(STEP_BYTES // 5)
SYNCS = {"fdatasync", "fsync", "sync_dir", "syncfs"}


def assert_written_in_steps(operations):
    unsynced, written = Counter(), Counter()
    for operation in operations:
        if operation.kind in ("pwrite", "allocate"):
            unsynced[operation.path] += operation.length
            written[operation.path] += operation.length
            assert unsynced[operation.path] <= STEP_BYTES + 4096, operation  # a header may be added to the last step
        elif operation.kind in SYNCS:
            del unsynced[operation.path]
    assert max(written.values()) > 2 * STEP_BYTES


def with_large_segment():
    harness = StorageHarness(settings=LARGE)
    harness.open([LOG])
    for _ in range(15):
        harness.append("a", PAYLOAD)
        harness.settle()
    assert harness.checkpoint()
    return harness


def test_the_next_journal_file_is_filled_in_steps():
    filesystem = SimulatedFileSystem(ROOT)
    files = JournalFiles(filesystem, ROOT, 3 * STEP_BYTES + 5, ManualClock(), 1)
    files.take()
    filesystem.operations.clear()
    files.prepare()
    assert_written_in_steps(filesystem.operations)
    assert len(filesystem.durable_content(files.take().path)) == files.file_bytes


def test_a_file_is_replaced_in_steps():
    filesystem, data = SimulatedFileSystem(ROOT), random.Random(0).randbytes(3 * STEP_BYTES + 5)
    replace_file(filesystem, ROOT / "file", iter([data[:7], data[7:]]))
    assert_written_in_steps(filesystem.operations)
    assert filesystem.durable_content(ROOT / "file") == data


def test_a_snapshot_is_written_in_steps():
    harness = StorageHarness(settings=LARGE)
    harness.open([LOG])
    harness.storage.put([(b"x/%d" % number, PAYLOAD) for number in range(15)])
    harness.close()
    assert_written_in_steps(each for each in harness.filesystem.operations if each.path.parent.name == "meta")


def test_a_segment_is_written_and_rewritten_in_steps():
    harness = with_large_segment()
    filesystem = harness.filesystem
    assert_written_in_steps(filesystem.operations)
    harness.log("a").roll(lambda: None)
    harness.settle()
    filesystem.operations.clear()
    list(rewrite(harness.log("a").writer.segments[0], filesystem, LOG, lambda record: record[0] > 0))
    assert_written_in_steps(filesystem.operations)


def test_a_failed_sync_of_a_step_stops_the_log_and_loses_nothing():
    harness = StorageHarness(settings=LARGE)
    harness.open([LOG])

    def fail_segment_sync(operation):
        if (operation.kind, operation.path.suffix) == ("fdatasync", ".log"):
            harness.filesystem.fail(1, Failure.EIO)
            harness.filesystem.on_operation = None

    harness.filesystem.on_operation = fail_segment_sync
    sent = {harness.append("a", PAYLOAD): PAYLOAD for _ in range(8)}
    harness.settle()
    assert "a sync failed" in str(harness.log("a").fault)
    harness.checkpoint()
    harness.power_cut()
    harness.reopen()
    assert harness.contents("a") == sent


def test_a_backup_and_a_restore_are_written_in_steps():
    harness = with_large_segment()
    filesystem = harness.filesystem
    for copy, source, target in (create_backup, DIRECTORY, BACKUP), (restore_backup, BACKUP, ROOT / "restored"):
        filesystem.operations.clear()
        copy(source, target, filesystem=filesystem)
        assert_written_in_steps(filesystem.operations)


def test_an_export_is_written_in_steps(tmp_path, monkeypatch):
    data, synced = random.Random(0).randbytes(2 * STEP_BYTES + 5), []
    monkeypatch.setattr(type(DISK), "fdatasync", lambda disk, fd: synced.append(disk.size(fd)))
    with open_bulk_file(tmp_path / "export", "wb") as file:
        file.write(data)
    assert synced == [STEP_BYTES, 2 * STEP_BYTES]
    assert (tmp_path / "export").read_bytes() == data


def append_to_all(harness, size=LOG.flush_bytes):
    for name in harness.storage.logs:
        harness.append(name, bytes(size))
    harness.settle()
    assert harness.checkpoint()


def with_many_logs(count, kind=""):
    harness = StorageHarness(settings=LARGE)
    harness.open([replace(LOG, name=f"log{number}") for number in range(count)])
    append_to_all(harness)
    harness.filesystem.kind_name = kind  # a backup can't rely on `syncfs` with FUSE
    harness.filesystem.operations.clear()
    return harness


def test_a_checkpoint_syncs_only_small_additions_together(monkeypatch):
    monkeypatch.setattr(checkpointer, "_MANY", 0)
    harness = with_many_logs(3)
    harness.append("log1", bytes(SMALL_BYTES))
    append_to_all(harness)
    syncs = [each for each in harness.filesystem.operations if each.kind in SYNCS]
    assert [each.kind for each in syncs if each.kind == "syncfs" or each.path.suffix == ".log"] == [
        "fdatasync",
        "syncfs",
    ]


def test_many_small_files_are_copied_in_steps():
    harness = with_many_logs(20)
    append_to_all(harness, SMALL_BYTES - 5000)
    harness.filesystem.operations.clear()
    create_backup(DIRECTORY, BACKUP, filesystem=harness.filesystem)
    steps = [0]
    for operation in harness.filesystem.operations:
        if operation.kind == "syncfs":
            steps.append(0)
        elif operation.kind == "pwrite" and operation.path.suffix == ".log":
            steps[-1] += operation.length
    assert STEP_BYTES // 2 < max(steps) <= STEP_BYTES + SMALL_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["", "fuse"])
def test_a_backup_ends_even_if_each_sync_takes_as_long_as_two_checkpoints(kind, monkeypatch):
    monkeypatch.setattr(backup, "_PASSES", 3)
    monkeypatch.setattr(deferred_syncs, "_NEW_FILE_BYTES", STEP_BYTES // 4)
    harness = with_many_logs(10, kind)

    def keep_broker_busy(operation):
        if operation.kind in SYNCS and operation.path.is_relative_to(BACKUP):
            append_to_all(harness)
            append_to_all(harness)

    harness.filesystem.on_operation = keep_broker_busy
    assert not create_backup(DIRECTORY, BACKUP, filesystem=harness.filesystem).damaged


@pytest.mark.parametrize("kind", ["", "fuse"])
def test_a_backup_is_durable_before_its_manifest_is_written(kind):
    harness = with_many_logs(10, kind)
    filesystem = harness.filesystem
    descriptors = filesystem.open_descriptors()
    cuts = []
    filesystem.on_operation = lambda each: MANIFEST in each.path.name and cuts.append(filesystem.crash(Crash.NOTHING))
    create_backup(DIRECTORY, BACKUP, filesystem=filesystem)
    cuts[0].overwrite(BACKUP / MANIFEST, filesystem.content(BACKUP / MANIFEST))
    assert not verify_backup(BACKUP, filesystem=cuts[0]).damaged
    assert sum(each.kind == "syncfs" for each in filesystem.operations) == (0 if kind else 1)
    assert filesystem.open_descriptors() == descriptors


def test_a_backup_opens_the_descriptor_for_syncfs_before_its_first_write():
    harness = with_many_logs(2)
    filesystem = harness.filesystem
    open_at_writes, synced = [], []
    filesystem.on_operation = lambda each: each.kind == "pwrite" and open_at_writes.append(set(filesystem._open))
    filesystem.syncfs = synced.append
    create_backup(DIRECTORY, BACKUP, filesystem=filesystem)
    assert synced[0] in open_at_writes[0]


@pytest.mark.parametrize(("kind", "sync"), [("", "syncfs"), ("fuse", "fsync")])
def test_a_backup_fails_if_a_sync_fails(kind, sync):
    harness = with_many_logs(10, kind)
    filesystem = harness.filesystem
    filesystem.fail(1, Failure.EIO, kinds={sync})
    with pytest.raises(StorageError, match="Input/output error"):
        create_backup(DIRECTORY, BACKUP, filesystem=filesystem)
    assert not filesystem.exists(BACKUP)
