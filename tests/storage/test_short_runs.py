"""Storage on a machine that never stops cleanly, and never runs until a regular checkpoint."""

import random
import tracemalloc
from dataclasses import replace

import pytest

from highway.storage import Durability, LogSettings
from highway.storage.checkpoint.checkpoint import Checkpoint
from highway.storage.checkpoint.checkpointer import Checkpointer
from highway.storage.disk.filesystem import DISK
from highway.storage.journal import scanned_file
from highway.storage.journal.reader import scan_journal
from highway.storage.recovery import quarantine
from highway.storage.settings import KIB, MIB
from tests.storage.harness import DIRECTORY, SMALL, StorageHarness, files_of
from tests.storage.simulated_filesystem import Crash, Failure, PowerCut

QUIET = replace(SMALL, checkpoint_interval_ms=60_000, checkpoint_bytes=MIB, memory_budget=8 * MIB)
LOG = LogSettings("a", Durability.SAFE, compression="none")


def site(log=LOG, **settings):
    harness = StorageHarness(settings=replace(QUIET, **settings))
    harness.open([log])
    return harness


def store_in_runs(harness, count):
    """Store a record and a key in each of several runs, and leave the power off."""
    for number in range(count):
        if number:
            harness.reopen()
        harness.store("a", b"%d" % number, puts=[(b"k/%d" % number, b"1")])
        harness.power_cut()


def assert_whole(harness, count):
    assert not harness.storage.report.damaged
    assert list(harness.contents("a").values()) == [b"%d" % number for number in range(count)]
    assert len(harness.keys()) == count


def run_again(harness, seconds=10, off_s=3600):
    harness.power_cut()
    harness.clock.advance(off_s)
    harness.reopen().begin_retention()
    harness.advance(seconds, step=0.25)


def with_a_file_for_each_run(count):
    harness = site()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Checkpointer, "free_earlier_runs", lambda _: None)  # like release 0.8.0
        store_in_runs(harness, count)
    assert len(files_of(harness, "journal")) > count
    return harness


@pytest.mark.slow
def test_the_journal_does_not_grow_with_the_number_of_starts():
    harness = site()
    store_in_runs(harness, 20)
    harness.reopen()
    assert len(files_of(harness, "journal")) == 3
    assert "allocate" not in {one.kind for one in harness.filesystem.operations if one.path.parent.name == "journal"}
    assert_whole(harness, 20)


@pytest.mark.slow
@pytest.mark.parametrize("disk", ["spacious", "full"])
def test_one_start_frees_the_journal_files_that_an_earlier_release_left(disk):
    harness = with_a_file_for_each_run(12)
    assert not harness.filesystem.exists(DIRECTORY / "RESERVE"), "it has no space left to give"
    if disk == "full":
        harness.filesystem.capacity = harness.filesystem._used()
    harness.reopen()
    assert harness.storage.fault is None
    assert len(files_of(harness, "journal")) <= 4
    assert_whole(harness, 12)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("is_full", [False, True])
def test_a_power_cut_at_any_step_of_the_first_checkpoints_loses_nothing(is_full):
    harness = with_a_file_for_each_run(5)
    harness.reopen()  # this leaves a segment, whose last block the next start has to write again
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Checkpointer, "free_earlier_runs", lambda _: None)
        for number in range(5, 9):
            harness.store("a", b"%d" % number, puts=[(b"k/%d" % number, b"1")])
            harness.power_cut()
            harness.reopen()
    disk = harness.filesystem

    def boot():
        harness.filesystem = disk.crash(Crash.NOTHING)
        harness.filesystem.capacity = harness.filesystem._used() if is_full else None
        return harness.filesystem

    boot()
    harness.reopen()
    for step in range(len(harness.filesystem.operations)):
        interrupted = boot()
        interrupted.fail(step + 1, Failure.POWER_CUT)
        with pytest.raises(PowerCut):
            harness.reopen()
        for mode in Crash:
            harness.filesystem = interrupted.crash(mode, random.Random(step))
            harness.reopen()
            assert_whole(harness, 9)


@pytest.mark.slow
def test_recovery_holds_no_whole_journal_file_in_memory(tmp_path):
    harness = StorageHarness(DISK, replace(QUIET, journal_file_bytes=16 * MIB), directory=tmp_path)
    harness.open([LOG])
    harness.store("a", b"0", puts=[(b"k/0", b"1")])
    harness.storage.abandon()
    tracemalloc.start()
    try:
        harness.reopen()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 4 * MIB
    assert_whole(harness, 1)
    harness.close()


@pytest.mark.parametrize("piece_bytes", [41, 1000, 4090, 4096])
def test_frames_and_damage_are_found_across_the_pieces_of_a_file(monkeypatch, piece_bytes):
    monkeypatch.setattr(scanned_file, "_PIECE_BYTES", piece_bytes)
    harness = site(journal_file_bytes=128 * KIB)
    sent = {number: b"<%d>" % number * 300 * number for number in range(8)}
    for payload in sent.values():
        harness.store("a", payload)
    harness.power_cut()
    path = DIRECTORY / "journal" / min(files_of(harness, "journal"))
    harness.filesystem.overwrite(path, harness.filesystem.content(path).replace(b"<5>", b"<?>", 1))
    harness.reopen()
    del sent[5]
    assert harness.contents("a") == sent
    assert harness.gap_offsets("a") == {5}


def test_torn_writes_add_a_limited_number_of_files_to_the_quarantine(monkeypatch):
    monkeypatch.setattr(quarantine, "_MAX_TORN_FILES", 2)
    harness = site(LogSettings("a"))
    torn = 0
    for seed in range(12):
        harness.store("a", b"reserves offsets")
        harness.store("a", b"x" * 5000)
        harness.power_cut(Crash.TORN, seed)
        torn += len(harness.reopen().report.torn)
    assert torn > len(files_of(harness, "quarantine")) == 2


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("disk_bytes", "snapshots"), [(None, range(2, 5)), (6 * MIB, range(5, 11))])
def test_the_journal_grows_by_the_size_of_a_snapshot_or_its_share_of_the_disk(restarts, disk_bytes, snapshots):
    harness = StorageHarness()
    harness.filesystem.capacity = disk_bytes
    harness.open([LOG]).put([(b"k/%d" % number, bytes(25 * KIB)) for number in range(30)])
    harness.close()
    harness.reopen()
    written = set()
    for number in range(70):
        harness.storage.put([(b"k/0", bytes(25 * KIB))], Durability.SAFE)
        harness.settle()
        written.add(max(files_of(harness, "meta")))
        if restarts and number % 7 == 6:
            harness.kill()
            harness.filesystem.capacity = disk_bytes
            harness.reopen()
    assert len(written) in snapshots


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"retention_ms": 7_200_000}, {"retention_bytes": 1000}, {"cleanup": "compact"}])
def test_limits_apply_in_runs_of_ten_seconds(limit):
    harness = site(replace(LOG, segment_bytes=200, **limit))
    for _ in range(20):
        harness.store("a", bytes(100))
        run_again(harness)
    assert 1 <= len(harness.contents("a")) <= 4


@pytest.mark.parametrize("retention_ms", [600_001, 7_200_000])
@pytest.mark.parametrize("is_rebooted", [True, False])
def test_the_last_downtime_deletes_nothing_in_the_first_30_seconds(retention_ms, is_rebooted):
    harness = site(replace(LOG, retention_ms=retention_ms), reaper_interval_ms=1000)
    harness.clock.boot = "" if is_rebooted else "same"
    harness.store("a", b"backlog")
    harness.close()
    run_again(harness, seconds=29, off_s=14 * 3600)
    assert harness.contents("a")
    harness.advance(60, step=1)
    assert not harness.contents("a")


@pytest.mark.parametrize("retention_ms", [30_001, 600_000])
@pytest.mark.parametrize("is_rebooted", [True, False])
@pytest.mark.parametrize(("off_s", "is_kept"), [(8 * 3600, False), (10, True)])
def test_a_short_retention_counts_the_last_downtime_at_once(retention_ms, is_rebooted, off_s, is_kept):
    harness = site(replace(LOG, retention_ms=retention_ms))
    harness.clock.boot = "" if is_rebooted else "same"
    harness.store("a", b"open")
    harness.close()
    run_again(harness, seconds=0, off_s=off_s)
    harness.settle()
    assert bool(harness.contents("a")) == is_kept


@pytest.mark.parametrize("retention_ms", [600_001, 7_200_000])
def test_earlier_downtimes_count_at_once(retention_ms):
    harness = site(replace(LOG, retention_ms=retention_ms))
    harness.store("a", b"old")
    harness.close()
    run_again(harness, off_s=14 * 3600)
    assert harness.contents("a")
    run_again(harness, off_s=1)
    assert not harness.contents("a")


def test_the_time_of_this_run_counts_before_the_downtime_does():
    harness = site(replace(LOG, retention_ms=900_000), reaper_interval_ms=1000)
    harness.store("a", b"old")
    harness.advance(890, step=10)
    harness.store("a", b"new")
    run_again(harness, seconds=15, off_s=14 * 3600)
    assert list(harness.contents("a").values()) == [b"new"]


def test_a_clock_that_is_corrected_just_after_the_start_deletes_nothing():
    harness = site(replace(LOG, retention_ms=3_600_000), reaper_interval_ms=1000)
    harness.store("a", b"young")
    harness.close()
    harness.power_cut()
    harness.clock.step(7200)
    harness.reopen().begin_retention()
    harness.advance(12, step=1)
    harness.clock.step(-7200)
    harness.advance(120, step=1)
    assert harness.contents("a")


def test_a_full_disk_does_not_wait_for_the_last_downtime_to_count():
    harness = site(replace(LOG, retention_ms=7_200_000, segment_bytes=200))
    for _ in range(5):
        harness.store("a", bytes(150))
        harness.checkpoint()
    run_again(harness, seconds=1, off_s=14 * 3600)
    assert len(harness.contents("a")) == 5
    harness.fill_disk()
    harness.storage.put([(b"k/large", bytes(600 * KIB))], Durability.SAFE)
    harness.advance(15, step=0.25)
    assert len(harness.contents("a")) < 5


def test_no_round_of_retention_runs_while_it_is_postponed():
    harness = site(replace(LOG, retention_ms=3_600_000))
    harness.store("a", b"old")
    harness.checkpoint()
    run_again(harness, seconds=0, off_s=0)
    harness.storage.postpone_retention()
    harness.advance(8000, step=100)
    assert harness.contents("a")
    harness.storage.begin_retention()
    harness.advance(5)
    assert not harness.contents("a")


def test_idle_runs_add_to_the_age_of_messages_even_if_every_boot_has_the_same_date():
    harness = site()
    boot_ms, stored_ms = harness.clock.now_ms(), harness.storage.time.now_ms()
    harness.advance(120, step=1)
    harness.store("a", b"old")
    for _ in range(10):
        harness.clock.step((boot_ms - harness.clock.now_ms()) / 1000)
        run_again(harness, seconds=120, off_s=0)
    assert harness.storage.time.age_ms(stored_ms) > 11 * 120_000 / 2


@pytest.mark.slow
def test_a_segment_with_one_frame_for_each_run_is_not_copied_at_every_start():
    harness = site()
    for _ in range(30):
        harness.store("a", b"1")
        run_again(harness)
    assert harness.log("a").writer.segments[0].tidy
    assert not [one for one in harness.filesystem.operations if "logs" in one.path.parts and one.path.suffix == ".tmp"]


@pytest.mark.slow
@pytest.mark.parametrize("segment_bytes", [500 * KIB, 64 * MIB])
def test_runs_that_each_scrub_a_part_of_the_data_find_all_damage(segment_bytes):
    log = replace(LOG, segment_bytes=segment_bytes, flush_bytes=50 * KIB)
    harness = site(log, scrub_rate=64 * KIB)
    for number in range(30):
        harness.store("a", b"marker" * (number % 2) + bytes(100 * KIB))
    harness.close()
    for segment in harness.log("a").writer.segments:
        content = harness.filesystem.content(segment.path)
        harness.filesystem.overwrite(segment.path, content.replace(b"marker", b"damage"))
    found = set()
    for _ in range(15):
        run_again(harness, off_s=0)
        assert harness.storage.scrubber.read_bytes < MIB
        found |= harness.gap_offsets("a")
    assert found == set(range(1, 30, 2))


def test_frames_that_a_running_broker_writes_between_two_pieces_are_not_taken_for_lost(monkeypatch):
    harness = site(journal_file_bytes=128 * KIB)
    harness.store("a", b"before")
    read = scanned_file.ScannedFile._read_piece

    def read_and_let_the_broker_write(file, start):
        piece = read(file, start)
        while harness.log("a").log_end_offset < 10:
            harness.store("a", b"during")
        return piece

    monkeypatch.setattr(scanned_file, "_PIECE_BYTES", 16 * KIB)
    monkeypatch.setattr(scanned_file.ScannedFile, "_read_piece", read_and_let_the_broker_write)
    scan = scan_journal(harness.filesystem, DIRECTORY / "journal", Checkpoint(journal_frame=-1))
    assert (len(scan.frames), scan.damaged) == (10, [])
