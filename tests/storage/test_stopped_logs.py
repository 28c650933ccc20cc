"""A fault in the files of one log stops that log, loses nothing, and leaves the other logs alone."""

import errno
from dataclasses import replace

import pytest

from highway.errors import StorageError
from highway.storage import Durability, LogSettings
from highway.storage.checking.offline_repair import repair
from highway.storage.segment.segment import Segment
from tests.storage.damaged_copies import LOG, ONE_SEGMENT, SENT, assert_whole, filled, segments, spoil
from tests.storage.harness import DIRECTORY, SMALL, StorageHarness
from tests.storage.simulated_filesystem import Crash, Failure
from tests.storage.wear import Owner

OTHER = replace(LOG, name="b")


def forbid(harness, monkeypatch):
    """Let the files of the log "a" belong to another user."""
    real = harness.filesystem.open

    def opening(path, **options):
        if path.parent.name.startswith("a-"):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return real(path, **options)

    monkeypatch.setattr(harness.filesystem, "open", opening)


def assert_only_a_is_stopped(harness):
    with pytest.raises(StorageError, match="log a is stopped"):
        harness.append("a", b"refused")
    offset = harness.store("b", b"accepted")
    assert harness.contents("b")[offset] == b"accepted"
    assert not harness.storage.is_behind


def test_a_log_that_can_not_write_continues_when_it_can(monkeypatch):
    harness = StorageHarness(settings=replace(SMALL, memory_budget=10_000))
    harness.open([LOG, OTHER])
    with monkeypatch.context() as patch:
        forbid(harness, patch)
        harness.store("a", bytes(20_000))
        for _ in range(50):
            harness.advance(1, step=1)
            assert_only_a_is_stopped(harness)
        assert harness.contents("a") == {0: bytes(20_000)}
        assert len(harness.faults) == 1
    harness.advance(30, step=1)
    assert harness.log("a").fault is None
    assert_whole(harness, {0: bytes(20_000)})


@pytest.mark.parametrize("stop", ["close", "kill"])
def test_a_log_that_can_not_be_opened_stays_as_it_is(stop, monkeypatch):
    harness = filled()
    getattr(harness, stop)()
    with monkeypatch.context() as patch:
        forbid(harness, patch)
        harness.open([LOG, OTHER])
        harness.advance(700, step=10)
        assert_only_a_is_stopped(harness)
        assert "Permission denied" in str(harness.load("a", 0))
        harness.close()
    assert not harness.reopen().report.damaged
    assert_whole(harness)


@pytest.mark.slow
def test_the_journal_stays_short_and_keeps_the_records_of_a_log_whose_sync_has_failed():
    harness = StorageHarness()
    harness.open([ONE_SEGMENT, OTHER])
    for number in range(10):
        harness.store("a", SENT[number])
        if number == 3:
            harness.checkpoint()
        if number == 7:
            harness.storage.put([(b"key", b"a replay may begin here, among the records")])
    harness.filesystem.fail(1, Failure.EIO, {"fdatasync"})
    assert harness.checkpoint()
    for number in range(150):
        assert_only_a_is_stopped(harness)
        if number % 7 == 0:
            after = StorageHarness(harness.filesystem.crash(Crash.TORN_BLOCKS))
            assert not after.open(harness.configured).report.damaged
            assert list(after.contents("a")) == list(range(10))
    assert len(harness.filesystem.listdir(DIRECTORY / "journal")) <= 10


@pytest.mark.slow
@pytest.mark.parametrize("remedy", ["backup", "repair", "gap"])
def test_refuse_stops_a_log_from_the_first_damaged_frame_until_the_operator_decides(remedy):
    logs = [replace(LOG, on_corruption="refuse"), OTHER]
    harness = filled()
    harness.close()
    path = segments(harness)[1]
    original = spoil(harness, path, "flipped")
    after_damage = int(segments(harness)[2].stem)
    for offset in (after_damage - 1, after_damage):
        harness.open(logs)
        assert "on_corruption is refuse" in str(harness.load("a", offset))
        assert_only_a_is_stopped(harness)
        harness.close()
    if remedy == "backup":
        harness.filesystem.overwrite(path, original)
    elif remedy == "repair":
        repair(DIRECTORY, filesystem=harness.filesystem)
    harness.open([LOG] if remedy == "gap" else logs)
    lost = () if remedy == "backup" else (after_damage - 2, after_damage - 1)
    assert_whole(harness, {offset: data for offset, data in SENT.items() if offset not in lost})


def test_a_log_waits_for_its_unmounted_disk():
    """Files on the bare mount point would be hidden when the disk returns."""
    harness = StorageHarness(settings=replace(SMALL, reaper_interval_ms=1000))
    harness.open([LogSettings("a", Durability.SAFE, flush_bytes=100)])
    sent = {harness.store("a", b"before" * 100): b"before" * 100}
    harness.close()
    segment = harness.log("a").writer.segments[-1]
    Segment.open_sealed(segment.path, harness.filesystem).write_index()  # so that the next write needs a new segment
    harness.reopen()
    harness.filesystem.unmount(DIRECTORY / "logs")
    sent[harness.store("a", b"meanwhile" * 100)] = b"meanwhile" * 100
    harness.advance(3)
    assert "mount its disk" in harness.log("a").fault.hint
    assert harness.filesystem.files(DIRECTORY / "logs") == []
    harness.filesystem.end_wear()
    harness.advance(1.5)
    assert harness.log("a").fault is None
    harness.close()
    harness.reopen()
    assert harness.contents("a") == sent


def preview(harness, *settings, **options):
    answers = []
    harness.storage.plan_retention(settings, answers.append, only_new=True, **options)
    harness.settle()
    return answers[0]


def test_only_a_lower_limit_of_a_log_that_can_not_be_opened_has_no_preview(monkeypatch):
    limited = replace(LOG, retention_bytes=1 << 20, retention_ms=3_600_000)
    harness = filled(limited)
    harness.close()
    forbid(harness, monkeypatch)
    harness.open([limited, OTHER])
    for lower in replace(limited, retention_bytes=1000), replace(limited, retention_ms=1000):
        assert "log a is stopped" in str(preview(harness, lower))
    assert preview(harness, LOG, replace(OTHER, retention_bytes=1000)) == {}
    assert preview(harness, limited, max_bytes=1 << 30) == {}


def test_a_log_that_can_not_write_may_get_a_lower_limit_and_deletes_only_what_was_announced():
    harness = filled()
    harness.filesystem.wear_of(segments(harness)[0].parent).owner = Owner.OTHER_READABLE
    for _ in range(2):  # the first append still goes to the open segment
        harness.append("a", *[bytes(100)] * 10)
        harness.settle()
    harness.advance(1)
    assert harness.log("a").fault is not None
    lower = replace(LOG, retention_bytes=3000)
    announced = preview(harness, lower)["a"].to_offset
    harness.storage.change_logs([lower])
    harness.filesystem.end_wear()
    harness.advance(300, step=5)
    assert 0 < harness.log("a").log_start_offset <= announced
