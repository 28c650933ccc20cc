"""An intact copy of a record wins over a damaged or missing one, and every other loss is reported."""

import random
from dataclasses import replace

import pytest

from highway.storage.backup.backup import create_backup
from highway.storage.backup.manifest import MANIFEST
from highway.storage.backup.restore import restore_backup
from highway.storage.checking.offline_repair import repair
from highway.storage.checking.verification import verify
from tests.harness.clock import ManualClock
from tests.storage.damaged_copies import (
    COUNT,
    LOG,
    LONG_JOURNAL,
    ONE_SEGMENT,
    ONLY_JOURNAL,
    SENT,
    assert_whole,
    damage,
    filled,
    journal,
    payload,
    segments,
    spoil,
)
from tests.storage.harness import DIRECTORY, ROOT, StorageHarness
from tests.storage.simulated_filesystem import Crash

ways = pytest.mark.parametrize("how", ["flipped", "cut", "zeros", "missing"])
places = pytest.mark.parametrize("place", [0, 1, -1])


@pytest.mark.slow
@pytest.mark.parametrize("log", [LOG, ONE_SEGMENT])
@pytest.mark.parametrize("number", [0, 11, COUNT - 1])
def test_segments_supply_what_the_journal_has_lost(log, number):
    harness = filled(log)
    harness.kill()
    damage(harness, [journal(harness)], number)
    harness.reopen()
    assert harness.log("a").gaps == []
    assert_whole(harness)


@pytest.mark.slow
@ways
@places
def test_the_journal_supplies_what_a_segment_has_lost(how, place):
    harness = filled()
    assert harness.checkpoint()
    harness.kill()
    spoil(harness, segments(harness)[place], how)
    harness.reopen()
    assert_whole(harness)


@pytest.mark.slow
def test_a_repair_writes_nothing_off_that_the_journal_has():
    harness = filled()
    assert harness.checkpoint()
    harness.kill()
    damage(harness, segments(harness), 11)
    assert not repair(DIRECTORY, filesystem=harness.filesystem).after.damaged
    harness.reopen()
    assert_whole(harness)


@pytest.mark.slow
@pytest.mark.parametrize("checkpoint", [False, True])
def test_a_crash_while_copies_are_combined_loses_only_what_both_have_lost(checkpoint):
    harness = filled(ONE_SEGMENT)
    harness.log("a").writer.segments[-1].sync()
    if checkpoint:
        assert harness.checkpoint()
    harness.kill()
    for number in (5, 20):
        damage(harness, [journal(harness)], number)
    for number in (11, 20):
        damage(harness, segments(harness), number)
    states, rng = [], random.Random(1)
    harness.filesystem.on_operation = lambda _: states.append(harness.filesystem.crash(rng.choice(list(Crash)), rng))
    harness.reopen()
    assert harness.gap_offsets("a") == {20}
    for state in states:
        after = StorageHarness(state, LONG_JOURNAL)
        after.open([ONE_SEGMENT])
        assert SENT.keys() - after.contents("a").keys() == after.gap_offsets("a") == {20}


@pytest.mark.parametrize("log", [LOG, ONE_SEGMENT])
def test_a_torn_block_takes_no_older_records(log):
    harness = filled(log)
    harness.close()
    harness.reopen()
    harness.store("a", bytes(300))
    harness.power_cut(Crash.TORN_BLOCKS)
    assert payload(COUNT - 1) not in harness.filesystem.content(segments(harness)[-1])
    assert not verify(DIRECTORY, filesystem=harness.filesystem).damaged
    assert not harness.reopen().report.damaged
    assert_whole(harness, {**SENT, COUNT: bytes(300)})


@pytest.mark.slow
@ways
@places
def test_a_segment_from_a_backup_closes_its_gap(how, place):
    harness = filled()
    harness.close()
    path = segments(harness)[place]
    original = spoil(harness, path, how)
    harness.reopen()
    lost = SENT.keys() - harness.contents("a").keys()
    assert lost
    assert lost == harness.gap_offsets("a")
    offset = harness.store("a", b"meanwhile")
    harness.close()
    harness.filesystem.overwrite(path, original)
    harness.reopen()
    assert harness.log("a").gaps == []
    assert_whole(harness, {**SENT, offset: b"meanwhile"})


def test_the_index_of_a_damaged_segment_is_not_used_for_the_intact_one():
    harness = filled(ONE_SEGMENT)
    harness.close()
    (path,) = segments(harness)
    original = harness.filesystem.content(path)
    harness.filesystem.overwrite(path, original[:128] + b"??" + original[130:])
    harness.reopen()
    assert min(harness.contents("a")) > 0
    offset = harness.store("a", bytes(300))  # this seals the segment, with an index that lacks its first frame
    harness.close()
    harness.filesystem.overwrite(path, original)
    harness.reopen()
    assert_whole(harness, {**SENT, offset: bytes(300)})


@pytest.mark.parametrize("first", [0, 2])
def test_files_that_were_missing_for_one_start_are_used_again(first):
    harness = filled()
    harness.close()
    files = {path: spoil(harness, path, "missing") for path in segments(harness)[first:]}
    assert harness.reopen().report.damaged
    harness.close()
    for path, data in files.items():
        harness.filesystem.overwrite(path, data)
    harness.reopen()
    assert_whole(harness)


def test_a_start_deletes_no_segment_of_another_directory_and_no_file_of_the_operator(monkeypatch):
    monkeypatch.setattr("highway.storage.recovery.quarantine._MAX_BYTES", 0)
    harness, other = filled(), filled()
    harness.close()
    for _ in range(10):
        other.store("a", bytes(300))
    path = segments(other)[-1]
    data = other.filesystem.content(path)
    harness.filesystem.overwrite(path, data)
    harness.filesystem.overwrite(path.with_name("copy.log"), data)
    harness.reopen()
    assert harness.contents("a") == SENT
    assert harness.filesystem.content(DIRECTORY / "quarantine" / f"{path.parent.name}-{path.name}-0") == data
    assert harness.filesystem.content(path.with_name("copy.log")) == data


@pytest.mark.slow
@ways
@places
def test_the_scrub_and_a_backup_report_damage_anywhere(how, place):
    harness = filled()
    harness.close()
    harness.reopen()
    spoil(harness, segments(harness)[place], how)
    assert create_backup(DIRECTORY, ROOT / "backup", filesystem=harness.filesystem).damaged
    harness.advance(900, step=10)
    reported = harness.gap_offsets("a")
    assert reported
    assert reported == SENT.keys() - harness.contents("a").keys()


@pytest.mark.slow
@pytest.mark.parametrize("size", [None, 0, 100, 4096, 20_000, 20_480, 20_540])
@pytest.mark.parametrize("end", [StorageHarness.kill, StorageHarness.power_cut])
def test_a_shortened_journal_is_reported_and_its_offsets_are_not_used_again(end, size):
    harness = filled(ONLY_JOURNAL)
    end(harness)
    path = journal(harness)
    if size is None:
        harness.filesystem.unlink(path)
    else:
        harness.filesystem.overwrite(path, harness.filesystem.content(path)[:size])
    assert harness.reopen().report.damaged
    found = harness.contents("a")
    (gap,) = harness.log("a").gaps
    assert (gap.from_offset, gap.reason) == (len(found), "corruption")
    assert harness.store("a", b"new") == gap.to_offset >= COUNT
    assert_whole(harness, {**found, gap.to_offset: b"new"})


def test_a_journal_that_lost_only_unused_space_is_no_damage():
    harness = filled(ONLY_JOURNAL)
    harness.kill()
    harness.filesystem.overwrite(journal(harness), harness.filesystem.content(journal(harness))[:-5000])
    assert not harness.reopen().report.damaged
    assert harness.store("a", b"new") == COUNT


def test_no_offset_is_used_again_after_a_restore(monkeypatch):
    harness = filled()
    made = create_backup(DIRECTORY, ROOT / "backup", filesystem=harness.filesystem)
    clock = ManualClock(made.manifest.created_ms)
    monkeypatch.setattr("highway.storage.backup.restore.SystemClock", lambda: clock)
    logs = [LOG, replace(LOG, name="later"), replace(LOG, name="each", per_topic=True)]
    harness.storage.change_logs(logs)
    used = {}
    for number in range(3):
        harness.storage.add_topic_log("each", "each/t")
        for name in ("a", "later", "each/t"):
            offset = harness.store(name, b"new")
            assert offset > used.get(name, -1)
            used[name] = offset
        assert_whole(harness, {**SENT, used["a"]: b"new"})
        assert harness.contents("each/t") == {used["each/t"]: b"new"}
        assert not any(gap.reason == "corruption" for log in harness.storage.logs.values() for gap in log.gaps)
        clock.advance(86_400)
        harness.directory = ROOT / f"restored-{number}"
        assert not restore_backup(ROOT / "backup", harness.directory, filesystem=harness.filesystem).findings
        assert not harness.open(logs).report.damaged


def test_a_backup_of_a_restored_directory_keeps_its_skipped_offsets(monkeypatch):
    harness = filled()
    filesystem = harness.filesystem
    clock = ManualClock()
    for module in ("backup", "restore"):
        monkeypatch.setattr(f"highway.storage.backup.{module}.SystemClock", lambda: clock)
    create_backup(DIRECTORY, ROOT / "backup", filesystem=filesystem)
    clock.advance(86_400)
    restore_backup(ROOT / "backup", ROOT / "first", filesystem=filesystem)
    create_backup(ROOT / "first", ROOT / "again", filesystem=filesystem)
    restore_backup(ROOT / "again", ROOT / "second", filesystem=filesystem)
    offsets = []
    for name in ("first", "second"):
        harness.directory = ROOT / name
        harness.open()
        offsets.append(harness.store("a", b"new"))
    assert offsets[1] > offsets[0]


@pytest.mark.slow
@pytest.mark.parametrize("lost", [None, MANIFEST, "CHECKPOINT.a"])
def test_a_backup_of_a_backup_skips_the_offsets_used_since_the_first_one(lost, monkeypatch):
    harness = filled()
    filesystem = harness.filesystem
    for module in ("backup", "restore"):
        monkeypatch.setattr(f"highway.storage.backup.{module}.SystemClock", lambda: harness.clock)
    create_backup(DIRECTORY, ROOT / "backup", filesystem=filesystem)
    harness.clock.advance(86_400)
    harness.directory = ROOT / "first"
    restore_backup(ROOT / "backup", harness.directory, filesystem=filesystem)
    harness.open()
    used = harness.store("a", b"new")

    harness.clock.advance(86_400)
    if lost:
        filesystem.unlink(ROOT / "backup" / lost)
    create_backup(ROOT / "backup", ROOT / "rescued", filesystem=filesystem)
    harness.directory = ROOT / "second"
    restore_backup(ROOT / "rescued", harness.directory, filesystem=filesystem)
    harness.open()
    assert harness.store("a", b"newer") > used


def test_a_backup_of_a_data_directory_is_not_dated_back_to_its_checkpoint(monkeypatch):
    harness = filled()
    monkeypatch.setattr("highway.storage.backup.backup.SystemClock", lambda: harness.clock)
    harness.kill()
    harness.clock.advance(86_400)
    made = create_backup(DIRECTORY, ROOT / "backup", filesystem=harness.filesystem)
    assert made.manifest.created_ms == harness.clock.now_ms()


@pytest.mark.parametrize("slot", "ab")
@pytest.mark.parametrize("limit", [{"retention_ms": 2000}, {"retention_bytes": 1000}])
def test_a_damaged_checkpoint_does_not_undo_retention(limit, slot):
    harness = filled(replace(LOG, **limit))
    while not harness.log("a").log_start_offset:
        harness.advance(0.5)
    if "retention_ms" in limit:  # expiry writes no checkpoint of its own
        assert harness.checkpoint()
    start = harness.log("a").log_start_offset
    harness.kill()
    harness.filesystem.overwrite(DIRECTORY / f"CHECKPOINT.{slot}", b"damaged")
    assert not harness.open([LOG]).report.damaged
    assert harness.log("a").log_start_offset == start
    assert harness.contents("a") == {offset: data for offset, data in SENT.items() if offset >= start}
