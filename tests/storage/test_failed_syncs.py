"""After a failed sync, the storage acknowledges nothing, and the next open reads what is really on the medium."""

import random
from functools import partial

import pytest

from highway.errors import DataDirectoryError, DiskFailedError, StorageError
from highway.storage import Durability, LogSettings
from highway.storage.recovery.failed_syncs import SyncWatch
from tests.storage.harness import DIRECTORY, StorageHarness
from tests.storage.simulated_filesystem import Crash, Failure, SimulatedFileSystem

FAST, BALANCED, SAFE = Durability
LOGS = [
    LogSettings("fast", FAST, flush_bytes=400),
    LogSettings("balanced", BALANCED, flush_bytes=400),
    LogSettings("safe", SAFE, flush_bytes=400),
]
POISON = DIRECTORY / "POISON"
JOURNAL = DIRECTORY / "journal"


class Broken:
    """A harness whose journal failed to sync, with the records that were acknowledged before."""

    def __init__(self, failure=Failure.EIO, rounds=12):
        self.harness = harness = StorageHarness()
        harness.open(LOGS)
        self.acked = {}
        self.answers = []
        for number in range(rounds):
            self.publish(b"%d" % number + bytes(60))
            harness.settle()
        before = len(harness.filesystem.operations)
        harness.filesystem.fail(1, failure, kinds={"fdatasync"})
        self.publish(b"never")
        harness.settle()
        self.failed = next(op.path for op in harness.filesystem.operations[before:] if op.kind == "fdatasync")
        self.operations = len(harness.filesystem.operations)

    def publish(self, payload):
        for log in LOGS:
            offset = self.harness.append(log.name, payload)
            if log.durability == SAFE:
                self.harness.storage.after(SAFE, lambda error, at=offset: self.answer(at, payload, error))

    def answer(self, offset, payload, error):
        self.answers.append(error)
        if error is None:
            self.acked[offset] = payload


@pytest.mark.parametrize("failure", [Failure.EIO, Failure.ENOSPC])
def test_nothing_is_acknowledged_or_synced_after_a_failed_sync(failure):
    broken = Broken(failure)
    harness = broken.harness
    assert harness.filesystem.exists(POISON)
    assert isinstance(broken.answers[-1], DiskFailedError)
    assert [type(fault) for fault in harness.faults] == [DiskFailedError]
    assert harness.storage.fault is not None
    with pytest.raises(DiskFailedError):
        harness.append("fast", b"x")
    with pytest.raises(DiskFailedError):
        harness.storage.put([(b"k", b"v")])
    assert isinstance(harness.reached(SAFE)[0], DiskFailedError)
    harness.advance(30)
    harness.close()
    later = harness.filesystem.operations[broken.operations :]
    assert [op for op in later if op.kind in ("fdatasync", "fsync")] == []
    assert not [op for op in later if op.path == broken.failed]


def test_the_poison_file_exists_before_the_failure_is_reported():
    harness = StorageHarness()
    harness.open(LOGS)
    seen = []
    harness.append("safe", b"x")
    harness.storage.after(SAFE, lambda error: seen.append((type(error), harness.filesystem.exists(POISON))))
    harness.filesystem.fail(1, Failure.EIO, kinds={"fdatasync"})
    harness.settle()
    assert seen == [(DiskFailedError, True)]


@pytest.mark.slow
@pytest.mark.parametrize("kinds", [{"fdatasync"}, {"fsync"}, {"sync_dir"}])
def test_every_kind_of_failed_sync_leaves_the_poison_file(kinds):
    for nth in range(1, 12):
        harness = StorageHarness()
        harness.filesystem.fail(nth, Failure.EIO, kinds)
        try:
            harness.open(LOGS)
            for number in range(6):
                harness.append("safe", bytes(150))
                harness.settle()
                harness.advance(5)
                if number == 3:
                    harness.checkpoint()
        except StorageError:
            pass
        has_failed = not harness.filesystem._failures
        assert harness.filesystem.exists(POISON) == has_failed
        assert has_failed or nth > 1, "the workload must contain this kind of sync"


def test_a_second_sync_fails_too():
    """It would succeed without writing anything."""
    filesystem = SimulatedFileSystem(DIRECTORY)
    watched = SyncWatch(filesystem, POISON).filesystem
    fd = watched.open(DIRECTORY / "file", create=True)
    filesystem.fail(1, Failure.EIO, {"fdatasync"})
    for sync in (watched.fdatasync, watched.fdatasync, watched.fsync):
        with pytest.raises(OSError, match="a sync failed"):
            sync(fd)


def test_after_a_failed_sync_only_records_on_the_medium_are_visible():
    broken = Broken()
    harness = broken.harness
    harness.kill()
    journal = [harness.filesystem.content(JOURNAL / name) for name in harness.filesystem.listdir(JOURNAL)]
    assert any(b"never" in content for content in journal), "the page cache must contain the record"
    harness.reopen()
    assert harness.contents("safe") == broken.acked
    assert not harness.filesystem.exists(POISON)
    assert harness.storage.fault is None
    shown = {log.name: harness.contents(log.name) for log in LOGS}
    harness.power_cut()
    harness.reopen()
    assert {log.name: harness.contents(log.name) for log in LOGS} == shown, "a visible record was not on the medium"
    for log in LOGS:
        harness.append(log.name, b"after")
    assert harness.reached(SAFE) == [None]


@pytest.mark.slow
def test_acknowledged_records_survive_a_failed_sync_and_any_power_cut():
    rng = random.Random(3)
    for mode in Crash:
        broken = Broken()
        harness = broken.harness
        harness.kill()
        for name, node in harness.filesystem._names.items():
            if name.parent == JOURNAL and node is not None and rng.random() < 0.5:
                node.cached[:] = node.on_disk()
        harness.power_cut(mode, 5)
        harness.filesystem.overwrite(POISON, b"")
        harness.reopen()
        assert harness.contents("safe") == broken.acked
        assert not harness.storage.report.damaged


@pytest.mark.slow
def test_an_open_after_a_failed_sync_can_be_interrupted_at_any_operation():
    broken = Broken(rounds=8)
    broken.harness.kill()
    states = []
    rng = random.Random(8)

    def hook(operation):
        label = f"before {operation.kind} {operation.path.name}"
        states.append((f"{label}, kill", probe.filesystem.kill()))
        states.append((label, probe.filesystem.crash(rng.choice(list(Crash)), rng)))

    probe = StorageHarness(broken.harness.filesystem)
    probe.filesystem.on_operation = hook
    probe.open(LOGS)
    assert len(states) > 20
    for label, state in states:
        harness = StorageHarness(state)
        harness.open(LOGS)
        assert harness.contents("safe") == broken.acked, label
        assert not harness.storage.report.damaged, label
        shown = {log.name: harness.contents(log.name) for log in LOGS}
        harness.power_cut()
        harness.reopen()
        assert {log.name: harness.contents(log.name) for log in LOGS} == shown, label


@pytest.mark.slow
def test_an_open_after_a_failed_sync_can_be_repeated_if_it_fails():
    for nth in range(1, 20):
        for failure in (Failure.EIO, Failure.ENOSPC):
            broken = Broken(rounds=5)
            harness = broken.harness
            harness.kill()
            harness.filesystem.fail(nth, failure)
            try:
                harness.reopen()
            except DataDirectoryError, DiskFailedError:
                assert harness.filesystem.exists(POISON)
                assert harness.filesystem.open_descriptors() == 0
                harness.reopen()
            if harness.log("safe").fault is not None:
                harness.close()
                harness.reopen()
            assert harness.contents("safe") == broken.acked


def test_a_failed_sync_of_a_checkpoint_stops_the_storage_and_the_next_open_uses_the_other_one():
    harness = StorageHarness()
    harness.open(LOGS)
    for number in range(10):
        harness.append("safe", b"%d" % number + bytes(60))
        harness.settle()
    harness.filesystem.on_operation = lambda op: (
        harness.filesystem.fail(1, Failure.EIO) if op.kind == "fdatasync" and op.path.name.startswith("CHECK") else None
    )
    assert harness.checkpoint() is False
    assert isinstance(harness.storage.fault, DiskFailedError)
    harness.kill()
    harness.reopen()
    assert len(harness.contents("safe")) == 10
    assert not harness.storage.report.damaged


def harness_with_unsynced_frames(*, checkpoint):
    """Return a harness whose logs have unsynced frames in their segments, after durable ones if `checkpoint`."""
    harness = StorageHarness()
    harness.open(LOGS)
    for number in range(12):
        for log in LOGS:
            harness.append(log.name, b"%d " % number + random.Random(number).randbytes(200))
        harness.settle()
        if checkpoint and number == 5:
            assert harness.checkpoint()
    assert harness.reached(SAFE) == [None]
    assert all(harness.log(log.name).drainer.unsynced for log in LOGS)
    return harness


@pytest.mark.slow
@pytest.mark.parametrize("failure", [Failure.EIO, Failure.ENOSPC])
@pytest.mark.parametrize("checkpoint", [False, True])
def test_a_failed_sync_of_a_segment_loses_no_records(failure, checkpoint):
    harness = harness_with_unsynced_frames(checkpoint=checkpoint)
    stored = {log.name: harness.contents(log.name) for log in LOGS}
    failed = []

    def hook(operation):
        if operation.kind == "fdatasync" and operation.path.suffix == ".log" and not failed:
            failed.append(len(harness.filesystem.operations))
            harness.filesystem.fail(1, failure)

    harness.filesystem.on_operation = hook
    assert harness.checkpoint()
    harness.filesystem.on_operation = None
    harness.advance(70, step=5)
    assert harness.storage.fault is None
    (stopped,) = [log for log in harness.storage.logs.values() if log.fault is not None]
    directory = stopped.writer.segments[0].path.parent
    assert not [op for op in harness.filesystem.operations[failed[0] + 1 :] if op.path.is_relative_to(directory)]
    harness.close()
    harness.kill()
    harness.reopen()
    assert not harness.storage.report.damaged
    assert not harness.filesystem.exists(POISON)
    assert {log.name: harness.contents(log.name) for log in LOGS} == stored
    harness.power_cut()
    harness.reopen()
    assert {log.name: harness.contents(log.name) for log in LOGS} == stored


def test_a_checkpoint_that_began_before_a_failed_sync_of_the_journal_is_not_written():
    harness = StorageHarness()
    harness.open([LogSettings("a", SAFE)])
    harness.append("a", bytes(100_000))  # large, so that the checkpoint writes it to a segment first
    results = []
    harness.storage.checkpoint(results.append)
    harness.storage._journal.run_once()  # from now on the checkpoint doesn't wait for the journal
    harness.append("a", b"lost")
    harness.filesystem.fail(1, Failure.EIO, kinds={"fdatasync"})
    harness.storage._journal.run_once()
    harness.settle()
    assert results == [False]
    harness.kill()
    harness.reopen()
    assert not harness.storage.report.damaged
    assert harness.contents("a") == {0: bytes(100_000)}


def busy_until_a_sync_fails(nth):
    """Return a harness right after its n-th sync has failed, and the path of this sync; None if there are fewer."""
    harness = StorageHarness()
    small = {"flush_bytes": 100, "segment_bytes": 1500}
    harness.open(
        [LogSettings("a", SAFE, retention_ms=20_000, **small), LogSettings("b", SAFE, cleanup="compact", **small)]
    )
    paths = []

    def count(operation):
        if operation.kind in ("fdatasync", "fsync", "sync_dir"):
            paths.append(operation.path)
            if len(paths) == nth:
                harness.filesystem.fail(1, Failure.EIO)

    harness.filesystem.on_operation = count
    payload = random.Random(0).randbytes(900)
    appends = [partial(harness.store, name, payload) for name in "ab"]
    pause = [partial(harness.advance, 1, step=1)] * 70
    for step in appends * 5 + pause:
        step()
        if len(paths) >= nth:
            return harness, paths[nth - 1]
    return None


@pytest.mark.slow
def test_the_file_decides_what_a_failed_sync_stops_whichever_task_meets_it():
    """Retention, maintenance and the writing of an index go on after other errors."""
    suffixes = set()
    nth = 1
    while found := busy_until_a_sync_fails(nth):
        harness, path = found
        owners = [name for name in "ab" if f"/logs/{name}-" in str(path)]
        assert [name for name in "ab" if harness.log(name).fault] == owners, path
        assert isinstance(harness.storage.fault, DiskFailedError) == (not owners), path
        harness.advance(70, step=10)
        assert [name for name in "ab" if harness.log(name).fault] == owners, path
        assert len(harness.faults) == 1, path
        assert harness.storage._committer.tail_bytes == 0 or not owners
        acked = harness.contents("b")
        harness.power_cut()
        assert not harness.reopen().report.damaged
        if acked:
            assert max(acked) in harness.contents("b")  # compaction may take the others
        if owners:
            suffixes.add(path.suffix)
        nth += 1
    assert suffixes >= {"", ".log", ".tmp"}, "the directory of a log, a segment, an index"
