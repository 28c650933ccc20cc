"""Without free file descriptors or memory, work waits. This must not be reported as a disk failure."""

import errno
import gc
import os
import resource
from contextlib import contextmanager

import pytest

from highway.errors import DataDirectoryError, OutOfResourcesError, StorageError
from highway.storage import Durability, LogSettings
from highway.storage.disk.filesystem import DISK
from tests.storage.harness import DIRECTORY, StorageHarness

SAFE, BALANCED = Durability.SAFE, Durability.BALANCED
LOGS = [
    LogSettings("safe", SAFE, flush_bytes=600, segment_bytes=3000, compression="none"),
    LogSettings("balanced", BALANCED, flush_bytes=600, segment_bytes=3000, compression="none"),
]
NUMBERS = [errno.EMFILE, errno.ENFILE, errno.ENOMEM]


@contextmanager
def none_left(harness, number):
    """Make every call fail that needs a new descriptor."""

    def fail(path, **_):
        raise OSError(number, os.strerror(number), str(path))

    filesystem = harness.filesystem
    for name in ("open", "sync_dir", "open_directory"):
        setattr(filesystem, name, fail)
    yield
    for name in ("open", "sync_dir", "open_directory"):
        delattr(filesystem, name)


class Publisher:
    """Appends to both logs, and records what was acknowledged."""

    def __init__(self, harness):
        self.harness = harness
        self.sent = {log.name: {} for log in LOGS}
        self.answers = []

    def publish(self, rounds):
        for _ in range(rounds):
            for log in LOGS:
                payload = b"%d " % len(self.sent[log.name]) + bytes(100)
                self.sent[log.name][self.harness.append(log.name, payload)] = payload
                self.harness.storage.after(log.durability, self.answers.append)
            self.harness.advance(0.3, step=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("number", NUMBERS)
def test_records_are_stored_once_there_are_descriptors_again(number):
    harness = StorageHarness()
    harness.open(LOGS)
    publisher = Publisher(harness)
    publisher.publish(10)
    with none_left(harness, number):
        publisher.publish(60)
        assert harness.storage.fault is None, "records must still be accepted"
        assert harness.faults
        assert {type(fault) for fault in harness.faults} == {OutOfResourcesError}
        assert os.strerror(number) in str(harness.faults[0])
        assert len(publisher.answers) < 140, "records that wait for a new journal file must not be acknowledged"
    harness.advance(6, step=0.5)
    assert publisher.answers == [None] * 140
    assert harness.checkpoint()
    assert not harness.filesystem.exists(DIRECTORY / "POISON")
    for stop in (harness.kill, harness.power_cut):
        stop()
        harness.reopen()
        assert {name: harness.contents(name) for name in publisher.sent} == publisher.sent


@pytest.mark.parametrize("number", NUMBERS)
def test_reads_fail_only_while_there_are_no_descriptors(number):
    harness = StorageHarness()
    harness.open(LOGS)
    publisher = Publisher(harness)
    publisher.publish(60)
    harness.close()
    harness.reopen()
    with none_left(harness, number):
        error = harness.load("safe", 0)
        assert isinstance(error, StorageError)
        assert os.strerror(number) in str(error)
    assert {name: harness.contents(name) for name in publisher.sent} == publisher.sent


def test_a_journal_with_direct_verification_survives_a_shortage_of_descriptors():
    harness = StorageHarness()
    harness.open([LogSettings("a", SAFE, verify="direct")])

    def fail(path, *_):
        raise OSError(errno.EMFILE, "Too many open files", str(path))

    harness.filesystem.read_direct = fail
    harness.append("a", b"x")
    assert harness.reached(SAFE) == [None]
    assert harness.storage.fault is None


def test_a_start_without_descriptors_reports_them_and_not_the_disk():
    harness = StorageHarness()
    harness.open(LOGS)
    harness.close()
    with none_left(harness, errno.EMFILE), pytest.raises(DataDirectoryError, match="LimitNOFILE"):
        harness.reopen()


@pytest.fixture
def few_descriptors():
    """Let the process open only 100 more files. Those that earlier tests have left open may have any numbers."""
    gc.collect()
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    free = [os.dup(0) for _ in range(100)]
    for descriptor in free:
        os.close(descriptor)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(free) + 1, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.slow
@pytest.mark.usefixtures("few_descriptors")
def test_more_logs_than_descriptors_can_write_segments_between_two_checkpoints(tmp_path):
    names = [f"log-{number}" for number in range(300)]
    harness = StorageHarness(DISK, directory=tmp_path / "data")
    harness.open([LogSettings(name, BALANCED, flush_bytes=200) for name in names])
    for payload in (bytes(300), b"2"):
        for name in names:
            harness.append(name, payload)
        harness.settle()
    assert harness.faults == []
    assert {len(log.writer.segments) for log in harness.storage.logs.values()} == {1}
    harness.close()
    assert harness.reopen().report.clean
    assert all(harness.contents(name) == {0: bytes(300), 1: b"2"} for name in names)
    harness.close()
