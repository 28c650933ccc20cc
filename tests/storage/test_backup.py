"""A backup contains everything that was acknowledged before it began, even if the broker changes files meanwhile."""

import contextlib
import copy
import errno

import pytest

from highway.errors import DataDirectoryError, DiskFailedError
from highway.storage import Durability, LogSettings
from highway.storage.backup import backup
from highway.storage.backup.backup import create_backup
from highway.storage.backup.manifest import MANIFEST
from highway.storage.backup.restore import restore_backup, verify_backup
from highway.storage.disk.small_files import replace_file
from highway.storage.journal.files import list_journal
from highway.storage.log import writer as log_writer
from tests.storage.harness import DIRECTORY, ROOT, SMALL, StorageHarness
from tests.storage.simulated_filesystem import Crash

HOUR_MS = 3_600_000
LOGS = [
    LogSettings("plain", Durability.SAFE, segment_bytes=500, flush_bytes=200, retention_bytes=2000),
    LogSettings("quiet", Durability.SAFE, retention_ms=None),
    LogSettings(
        "newest", Durability.SAFE, cleanup="compact", tombstone_ms=HOUR_MS, retention_ms=None, segment_bytes=600
    ),
]
BACKUP = ROOT / "backup"
STRIDE = 17  # the tests change something at every 17th of the 200 calls that read the data directory


class Source:
    """A storage in use, with its acknowledged records."""

    def __init__(self):
        self.harness = StorageHarness()
        self.harness.open(LOGS)
        self.sent = {"plain": {}, "quiet": {}}
        self.values = {}  # the newest payload of each topic in the compacted log
        self._number = 0

    def copy_after_kill(self):
        """Return a copy after a kill, in which sealed segments can be rewritten and tombstones are old."""
        other = copy.copy(self)
        other.harness = StorageHarness(self.harness.filesystem.kill(), clock=copy.copy(self.harness.clock))
        other.harness.open(LOGS)
        other.sent, other.values = copy.deepcopy((self.sent, self.values))
        other.put_much()
        other.settle()
        other.harness.clock.advance(2 * HOUR_MS / 1000)
        return other

    def append(self, count=1):
        """Append records with one frame each, like a log with little traffic."""
        for _ in range(count):
            self._number += 1
            payload = b"%06d" % self._number + bytes(30)
            for name, sent in self.sent.items():
                sent[self.harness.append(name, payload)] = payload
            for topic, value in (
                (b"topic/%d" % (self._number % 3), payload),
                (b"once/%d" % self._number, payload),
                (b"once/%d" % (self._number - 3), b""),
            ):
                self.harness.append("newest", value, topic=topic)
                self.values[topic] = value
            self.harness.settle()
            for log in self.harness.storage.logs.values():
                log.drain()
            self.harness.settle()

    def roll(self):
        """Seal the active segment of each log."""
        self.append()
        for log in self.harness.storage.logs.values():
            log.roll(lambda: None)
        self.harness.settle()

    def settle(self):
        """Seal segments and write checkpoints until none names them as active."""
        self.roll()
        for _ in range(log_writer.SETTLING_CHECKPOINTS):
            self.checkpoint()

    # Changes during a backup.

    def checkpoint(self):
        self.append()
        assert self.harness.checkpoint()

    def rewrite(self):
        """Rewrite sealed segments with large frames."""
        self.settle()
        self.harness.storage.maintainer.begin_round()
        self.harness.settle()
        while self.harness.storage.maintainer.running:
            self.harness.advance(0.5, step=0.5)

    def compact(self):
        """Remove old tombstones and the records that they delete."""
        self.harness.storage.maintainer.compact_now(self.harness.log("newest"))

    def retain(self):
        """Delete the oldest segments."""
        self.append(10)
        self.harness.storage.reap()
        self.harness.settle()

    def recycle(self):
        """Reuse journal files that the first checkpoint needed."""
        for _ in range(4):
            self.put_much()

    def lose_snapshot(self):
        """Delete the snapshot that a checkpoint refers to, as happens while the second snapshot after it is written."""
        self.put_much()

        def fail(operation):
            if operation.path.name.startswith("CHECKPOINT"):
                raise OSError(errno.EIO, "the process ends here")

        self.harness.filesystem.on_operation = fail
        with contextlib.suppress(DiskFailedError):
            self.put_much()
        self.harness.filesystem.on_operation = None

    def put_much(self):
        """Change so much state that the next checkpoint writes a snapshot."""
        for _ in range(4):
            self.harness.storage.put([(b"x/large", bytes(SMALL.checkpoint_bytes // 4))])
            self.harness.settle()


class BesideBroker:
    """The file system of a backup.

    Calls that read the data directory of the broker are counted. Before those that `is_time` selects, the broker makes
    a change.
    """

    def __init__(self, filesystem, is_time, change):
        self.calls = 0
        self._filesystem = filesystem
        self._is_time = is_time
        self._change = change

    def __getattr__(self, name):
        found = getattr(self._filesystem, name)
        if not callable(found):
            return found

        def call(target, *arguments, **options):
            path = self._filesystem._open[target].path if isinstance(target, int) else target
            if DIRECTORY in path.parents:
                self.calls += 1
                if self._is_time(self.calls):
                    self._change()
            return found(target, *arguments, **options)

        return call


def open_backup(filesystem):
    """Open the backup in place. Unlike a restore, that skips no offsets."""
    filesystem.unlink(BACKUP / MANIFEST)
    found = StorageHarness(filesystem, directory=BACKUP)
    found.open(LOGS)
    return found


def check(source, before):
    """Check that a broker on the backup serves everything that the source had acknowledged `before`."""
    found = open_backup(source.harness.filesystem.crash(Crash.NOTHING))
    assert not found.storage.report.damaged
    for name, sent in before.sent.items():
        start = source.harness.log(name).log_start_offset
        stored = found.contents(name)
        assert stored.items() <= source.sent[name].items()
        assert stored.items() >= {item for item in sent.items() if item[0] >= start}
        assert list(stored) == list(range(min(stored), max(stored) + 1))
    newest = {record[3]: record[5] for record in found.records("newest")}
    for topic, payload in before.values.items():
        if payload:
            assert newest.get(topic, b"") >= payload or not source.values[topic], topic
        else:
            assert not newest.get(topic), f"{topic} was deleted before the backup began"


@pytest.fixture(scope="module")
def used():
    """A storage with sealed segments, and with an active segment of many small frames."""
    source = Source()
    source.append(20)
    source.checkpoint()
    source.append(2)
    return source


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("change", ["checkpoint", "roll", "rewrite", "compact", "retain", "recycle", "lose_snapshot"])
def test_a_change_at_any_moment_of_a_backup_loses_no_messages(used, change):
    at, calls = 1, 2
    while at < calls:
        source = used.copy_after_kill()
        disk = BesideBroker(source.harness.filesystem, lambda call, at=at: call == at, getattr(source, change))
        assert not create_backup(DIRECTORY, BACKUP, filesystem=disk).damaged
        check(source, used)
        at, calls = at + STRIDE, disk.calls


def test_the_manifest_has_the_checksum_of_a_file_that_is_replaced_before_it_is_linked(used, monkeypatch):
    filesystem = used.copy_after_kill().harness.filesystem
    link = filesystem.link

    def replace_and_link(source, target):
        if source.suffix == ".idx":
            replace_file(filesystem, source, filesystem.content(source) + b"another")
        link(source, target)

    monkeypatch.setattr(filesystem, "link", replace_and_link)
    assert create_backup(DIRECTORY, BACKUP, filesystem=filesystem).linked
    assert not verify_backup(BACKUP, filesystem=filesystem).findings


def test_a_start_with_the_older_checkpoint_changes_no_backup(used):
    """It writes to the segment that this checkpoint names as the active one, although it was sealed meanwhile."""
    source = used.copy_after_kill()
    source.checkpoint()
    source.roll()
    source.checkpoint()
    filesystem = source.harness.filesystem
    assert create_backup(DIRECTORY, BACKUP, filesystem=filesystem).linked
    newest = max((DIRECTORY / f"CHECKPOINT.{slot}" for slot in "ab"), key=lambda path: filesystem.content(path)[16:24])
    filesystem.overwrite(newest, b"")
    source.harness.kill()
    source.harness.reopen()
    source.append(3)
    source.checkpoint()
    assert not verify_backup(BACKUP, filesystem=source.harness.filesystem).damaged


def test_a_backup_keeps_the_id_of_the_data_directory(used):
    """The client id of a gateway contains it. With another one, the gateway would lose its session at the centre."""
    filesystem = used.copy_after_kill().harness.filesystem
    create_backup(DIRECTORY, BACKUP, filesystem=filesystem)
    assert filesystem.content(BACKUP / "FORMAT") == filesystem.content(DIRECTORY / "FORMAT")


def test_a_backup_completes_while_the_broker_is_busy(used):
    source = used.copy_after_kill()
    disk = BesideBroker(source.harness.filesystem, lambda call: call % 10 == 0, source.append)
    assert not create_backup(DIRECTORY, BACKUP, filesystem=disk).damaged
    check(source, used)


@pytest.mark.slow
def test_a_backup_fails_if_every_checkpoint_disappears_before_it_is_copied(used, monkeypatch):
    monkeypatch.setattr(backup, "_PASSES", 5)
    source = used.copy_after_kill()
    disk = BesideBroker(source.harness.filesystem, lambda call: call % 10 == 0, source.checkpoint)
    with pytest.raises(DataDirectoryError, match="checkpoints faster"):
        create_backup(DIRECTORY, BACKUP, filesystem=disk)
    with pytest.raises(FileNotFoundError):
        verify_backup(BACKUP, filesystem=source.harness.filesystem)


def test_a_journal_frame_that_is_being_written_is_read_again(used):
    source = used.copy_after_kill()
    source.append(3)
    half = source.sent["quiet"][max(source.sent["quiet"]) - 1]
    reads = []

    class WhileWriting(BesideBroker):
        def pread(self, fd, length, position):
            data = self._filesystem.pread(fd, length, position)
            if half in data and not reads:
                reads.append(position)
                return data.replace(half, bytes(len(half)))
            return data

    disk = WhileWriting(source.harness.filesystem, lambda _: False, None)
    made = create_backup(DIRECTORY, BACKUP, filesystem=disk)
    assert reads
    assert not made.damaged
    assert all(file.bytes < SMALL.journal_file_bytes for file in made.manifest.files if "journal" in file.path)
    check(source, source)


def test_a_damaged_journal_frame_is_in_the_backup_too(used):
    source = used.copy_after_kill()
    source.append(3)
    offset = max(source.sent["quiet"]) - 1
    filesystem = source.harness.filesystem
    for _, path in list_journal(filesystem, DIRECTORY / "journal"):
        content = filesystem.content(path)
        filesystem.overwrite(path, content.replace(source.sent["quiet"][offset], b"?" * 36))
    assert create_backup(DIRECTORY, BACKUP, filesystem=filesystem).damaged
    found = open_backup(filesystem)
    assert found.gap_offsets("quiet") == {offset}


def test_a_missing_sealed_segment_is_reported(used):
    source = used.copy_after_kill()
    _, missing, following, *_ = source.harness.log("plain").writer.segments
    source.harness.filesystem.unlink(missing.path)
    (damaged,) = create_backup(DIRECTORY, BACKUP, filesystem=source.harness.filesystem).damaged
    assert f"log plain lost offsets {missing.base_offset}..{following.base_offset - 1}" in damaged
    restored = restore_backup(BACKUP, ROOT / "restored", filesystem=source.harness.filesystem)
    assert [finding.kind for finding in restored.findings] == ["hole"]


def test_a_segment_that_can_not_be_read_is_reported(used):
    source = used.copy_after_kill()
    path = source.harness.log("plain").writer.segments[0].path
    source.harness.filesystem.make_unreadable(path, 200, 201)
    made = create_backup(DIRECTORY, BACKUP, link=False, filesystem=source.harness.filesystem)
    assert any(path.name in line for line in made.damaged)
