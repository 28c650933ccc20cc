import random
from dataclasses import replace

import pytest

from highway.errors import CorruptionError, DataDirectoryError, StorageError
from highway.storage import Durability, LogSettings
from highway.storage.checkpoint.checkpoint import CheckpointSlots
from highway.storage.checkpoint.snapshot import list_snapshots
from highway.storage.gaps import find_gap
from highway.storage.journal.files import list_journal
from highway.storage.recovery.quarantine import Quarantine
from tests.storage.harness import DIRECTORY, SMALL, StorageHarness
from tests.storage.simulated_filesystem import Crash

SAFE = Durability.SAFE
LOGS = [
    LogSettings("a", SAFE, segment_bytes=500, flush_bytes=200, compression="none"),
    LogSettings("b", Durability.BALANCED, segment_bytes=500, flush_bytes=200, compression="none"),
]


def payload(name, number):
    return b"%s%d:" % (name.encode(), number) + b"p" * 20


def fill_two_logs(rounds=24, settings=SMALL):
    """Return two logs with sealed and active segments, a checkpoint, and later records that only the journal has."""
    harness = StorageHarness(settings=settings)
    harness.open(LOGS)
    for number in range(rounds):
        for log in LOGS:
            harness.append(log.name, payload(log.name, number))
        harness.storage.put([(b"k%d" % (number % 5), b"%d" % number)], SAFE)
        harness.settle()
        if number == rounds // 2:
            assert harness.checkpoint()
    return harness


def expected(rounds=24):
    return {log.name: {number: payload(log.name, number) for number in range(rounds)} for log in LOGS}


def check_intact(harness, rounds=24):
    """Check that all records exist at their offsets."""
    for name, contents in expected(rounds).items():
        assert harness.contents(name) == contents
    assert len(harness.keys()) == 5


def files_of(harness, *suffixes):
    paths = [path for path, node in harness.filesystem._names.items() if node is not None]
    return sorted(path for path in paths if path.name.endswith(suffixes))


def content(harness, path):
    return bytes(harness.filesystem._names[path].cached)


# Unclean stops.


@pytest.mark.slow
@pytest.mark.parametrize("mode", list(Crash))
def test_a_power_cut_loses_no_synced_records(mode):
    harness = fill_two_logs()
    harness.reached(SAFE)
    harness.power_cut(mode)
    report = harness.reopen().report
    assert not report.clean
    assert not report.damaged
    check_intact(harness)


def test_a_second_recovery_finds_the_same():
    harness = fill_two_logs()
    harness.kill()
    first = harness.reopen()
    states = {name: (log.high_watermark, log.gaps) for name, log in first.logs.items()}
    check_intact(harness)
    harness.kill()
    harness.reopen()
    check_intact(harness)
    assert harness.log("a").high_watermark == states["a"][0]
    assert harness.log("a").epoch == 3


def test_the_report_summarises_the_recovery_in_one_line():
    harness = fill_two_logs()
    harness.kill()
    report = harness.reopen().report
    line = str(report)
    assert "\n" not in line
    assert "unclean stop; 2 logs" in line
    assert f"{report.records_recovered} records recovered" in line
    assert report.records_recovered > 0
    assert {log.epoch for log in harness.storage.logs.values()} == {2}
    harness.close()
    assert str(harness.reopen().report).startswith("clean stop")
    assert str(StorageHarness().open(LOGS).report) == "new data directory"


def test_recovery_makes_the_page_cache_of_a_killed_process_durable_before_showing_it():
    harness = StorageHarness()
    harness.open([LogSettings("b", Durability.BALANCED)])
    harness.append("b", b"0")
    harness.settle()
    harness.append("b", b"1")
    harness.settle()
    harness.kill()
    harness.reopen()
    assert set(harness.contents("b")) == {0, 1}
    harness.power_cut()
    harness.reopen()
    assert {0, 1} <= set(harness.contents("b"))


def test_segments_sealed_before_the_checkpoint_are_not_read_by_a_start():
    harness = fill_two_logs(rounds=100)
    assert harness.checkpoint()
    harness.append("a", b"later")
    harness.settle()
    harness.kill()
    read = []
    pread = harness.filesystem.pread
    harness.filesystem.pread = lambda fd, length, position: (
        read.append(harness.filesystem._open[fd].path) or pread(fd, length, position)
    )
    harness.reopen()
    segments = harness.log("a").writer.segments
    assert len(segments) > 4
    assert not {segment.path for segment in segments[:-1]} & set(read)


# Torn and damaged files.


def quarantined(harness):
    return [path.name for path in files_of(harness, "") if path.parent.name == "quarantine"]


def test_segments_newer_than_the_checkpoint_are_replaced_from_the_journal(monkeypatch):
    monkeypatch.setattr("highway.storage.checkpoint.checkpointer.Checkpointer.free_earlier_runs", lambda _: None)
    harness = StorageHarness(settings=replace(SMALL, checkpoint_bytes=1 << 30))
    harness.open(LOGS)
    number = 0
    for _ in range(3):
        for _ in range(30):
            for log in LOGS:
                harness.append(log.name, payload(log.name, number))
            number += 1
            harness.settle()
        newer = [segment.path for segment in harness.log("a").writer.segments[1:]]
        assert newer
        harness.kill()
        for path in newer:
            harness.filesystem.overwrite(path, b"never read")
        harness.reopen()
        assert quarantined(harness) == []
        assert harness.storage.report.records_recovered == 2 * number
        assert list(harness.contents("a").values()) == [payload("a", one) for one in range(number)]
        assert list(harness.contents("b").values()) == [payload("b", one) for one in range(number)]


@pytest.mark.slow
@pytest.mark.parametrize(("journal", "disk"), [("intact", ""), ("damaged", ""), ("damaged", "full")])
def test_a_segment_behind_a_torn_one_supplies_the_records_that_the_journal_lacks(journal, disk):
    harness = StorageHarness(settings=replace(SMALL, journal_file_bytes=1 << 20, checkpoint_bytes=1 << 30))
    harness.open(LOGS)
    for number in range(30):
        harness.append("a", payload("a", number))
        harness.settle()
    first = harness.log("a").writer.segments[0].path
    log_file = harness.storage._journal._file.path
    harness.kill()
    harness.filesystem.overwrite(first, content(harness, first)[:-10])
    if journal == "damaged":
        data = content(harness, log_file)
        harness.filesystem.overwrite(log_file, data.replace(payload("a", 20), bytes(len(payload("a", 20)))))
    if disk == "full":
        harness.fill_disk()
        with pytest.raises(DataDirectoryError, match="free some space"):  # going on would drop the intact copy
            harness.reopen()
        harness.free_disk()
    harness.reopen()
    assert harness.contents("a") == {number: payload("a", number) for number in range(30)}
    assert any(first.name in name for name in quarantined(harness)) == (journal == "damaged")


def test_a_full_quarantine_keeps_its_files_and_takes_only_whole_files(monkeypatch):
    harness = fill_two_logs()
    harness.close()
    harness.filesystem.overwrite(DIRECTORY / "quarantine" / "evidence", b"old")
    monkeypatch.setattr("highway.storage.recovery.quarantine._MAX_BYTES", 10)
    for path in files_of(harness, ".log"):
        harness.filesystem.overwrite(path, bytes(150))
    active = [harness.log(name).writer.segments[-1].path for name in "ab"]
    harness.reopen()
    assert quarantined(harness) == [*(f"{path.parent.name}-{path.name}-0" for path in active), "evidence"]
    assert not Quarantine(harness.filesystem, DIRECTORY / "quarantine").keep(active[0], 5, b"a copy")
    assert harness.storage.report.damaged
    harness.append("a", b"goes on")
    assert harness.reached(SAFE) == [None]


@pytest.mark.parametrize("cut", [1, 10, 1000])
def test_the_end_of_a_segment_above_its_durable_length_is_replaced_from_the_journal(cut):
    harness = fill_two_logs()
    segment = harness.log("a").writer.segments[-1]
    while segment.length == segment.durable_length:
        harness.append("a", payload("a", harness.log("a").log_end_offset))
        harness.settle()
        segment = harness.log("a").writer.segments[-1]
    rounds = harness.log("a").log_end_offset
    data = content(harness, segment.path)
    harness.kill()
    harness.filesystem.overwrite(segment.path, data[: max(segment.durable_length, len(data) - cut)])
    assert not harness.reopen().report.damaged
    assert harness.contents("a") == expected(rounds)["a"]
    harness.append("a", b"next")
    harness.settle()
    assert harness.checkpoint()
    harness.kill()
    harness.reopen()
    assert set(harness.contents("a").values()) == {*expected(rounds)["a"].values(), b"next"}


def test_a_segment_shorter_than_its_durable_length_is_reported_with_the_lost_offsets():
    harness = fill_two_logs()
    assert harness.checkpoint()
    harness.advance(30)
    harness.close()
    segment = harness.log("a").writer.segments[-1]
    data = content(harness, segment.path)
    harness.filesystem.overwrite(segment.path, data[: len(data) - 3])
    storage = harness.reopen()
    assert not storage.report.clean
    assert str(segment.path) in str(storage.report.damaged[0])
    found = harness.contents("a")
    missing = set(range(24)) - set(found)
    assert missing == harness.gap_offsets("a") & set(range(24))
    assert 0 < len(missing) <= 10
    assert harness.contents("b") == expected()["b"], "the other log must not be affected"
    base = harness.append("a", b"next")
    harness.settle()
    assert base >= 24


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("damage", ["empty", "zeros", "zero tail", "gone"])
@pytest.mark.parametrize("which", ["last segment", "index", "snapshot", "journal", "one checkpoint"])
@pytest.mark.parametrize("stop", ["kill", "close"])
def test_a_damaged_file_of_any_kind_does_not_prevent_the_start(which, damage, stop):
    harness = fill_two_logs()
    getattr(harness, stop)()
    journal = list_journal(harness.filesystem, DIRECTORY / "journal")
    used = [path for _, path in journal if content(harness, path)[200:].strip(b"\0")]
    candidates = {
        "last segment": [path for path in files_of(harness, ".log") if path.parent.name.startswith("a-")][-1:],
        "index": files_of(harness, ".idx"),
        "snapshot": [path for _, path in list_snapshots(harness.filesystem, DIRECTORY / "meta")][-1:],
        "journal": used[-1:],
        "one checkpoint": [DIRECTORY / "CHECKPOINT.a"],
    }[which]
    for path in candidates:
        data = content(harness, path)
        new = {"empty": b"", "zeros": bytes(len(data)), "zero tail": data[: len(data) // 2].ljust(len(data), b"\0")}
        if damage == "gone":
            harness.filesystem.unlink(path)
            harness.filesystem.sync_dir(path.parent)
        else:
            harness.filesystem.overwrite(path, new[damage])
    storage = harness.reopen()
    for name, contents in expected().items():
        found = harness.contents(name)
        assert all(contents[offset] == value for offset, value in found.items())
        missing = {offset for offset in contents if offset < harness.log(name).high_watermark} - set(found)
        assert all(find_gap(harness.log(name).gaps, offset) for offset in missing), "missing offsets must be recorded"
        base = harness.append(name, b"next")
        harness.settle()
        assert harness.contents(name)[base] == b"next"
    if which in ("index", "one checkpoint"):
        intact_offsets = {
            name: {o: p for o, p in harness.contents(name).items() if p != b"next"} for name in expected()
        }
        assert intact_offsets == expected()
        assert not storage.report.damaged
    harness.close()
    harness.reopen()


def test_unknown_files_are_ignored_or_removed():
    harness = fill_two_logs()
    harness.close()
    log_directory = harness.log("a").writer.segments[0].path.parent
    for path in (
        log_directory / "00000000000000000003.idx.tmp",
        log_directory / "00000000000000099999.idx",
        DIRECTORY / "meta" / "00000000000000000001.snap.tmp",
        DIRECTORY / "journal" / "00000000000000000099.tmp",
        DIRECTORY / "journal" / "notes.wal",
        DIRECTORY / "FORMAT.tmp",
        log_directory / "notes.txt",
    ):
        harness.filesystem.overwrite(path, b"junk")
    assert harness.reopen().report.clean
    check_intact(harness)
    assert not harness.filesystem.exists(log_directory / "00000000000000000003.idx.tmp")
    assert harness.filesystem.exists(log_directory / "notes.txt")


def test_two_damaged_checkpoints_prevent_the_start_until_a_rebuild():
    harness = fill_two_logs()
    harness.kill()
    for slot in "ab":
        harness.filesystem.overwrite(DIRECTORY / f"CHECKPOINT.{slot}", b"junk")
    with pytest.raises(DataDirectoryError, match="rebuild"):
        harness.reopen()
    storage = harness.reopen(rebuild=True)
    assert storage.report.rebuilt
    for name, contents in expected().items():
        found = harness.contents(name)
        assert all(contents[offset] == value for offset, value in found.items())
        assert set(found) == set(contents)
        assert harness.append(name, b"next") > 1 << 20, "the rebuild must skip offsets that may have been reserved"
    harness.settle()
    harness.close()
    assert harness.reopen().report.clean


def test_a_rebuild_finds_the_full_name_of_a_log_with_a_shortened_directory_name():
    harness = StorageHarness()
    harness.open([LogSettings("own", SAFE, per_topic=True)])
    topics = ["насосная станция " * 12 + str(number) for number in range(3)]
    for topic in topics:
        harness.storage.add_topic_log("own", f"own/{topic}")
        harness.append(f"own/{topic}", topic.encode(), topic=topic.encode())
    harness.settle()
    harness.close()
    for slot in "ab":
        harness.filesystem.overwrite(DIRECTORY / f"CHECKPOINT.{slot}", b"junk")
    for path in [path for _, path in list_journal(harness.filesystem, DIRECTORY / "journal")]:
        harness.filesystem.unlink(path)
    storage = harness.reopen(rebuild=True)
    assert {name: harness.contents(name) for name in storage.logs} == {
        f"own/{topic}": {0: topic.encode()} for topic in topics
    }


def test_one_damaged_checkpoint_loses_nothing():
    harness = fill_two_logs(rounds=60)
    harness.kill()
    newest = CheckpointSlots(harness.filesystem, DIRECTORY).load()[0].sequence
    for slot in "ab":
        attempt = StorageHarness(harness.filesystem.kill())
        attempt.filesystem.overwrite(DIRECTORY / f"CHECKPOINT.{slot}", b"")
        attempt.configured = LOGS
        attempt.reopen()
        check_intact(attempt, 60)
        assert not attempt.storage.report.damaged
        assert CheckpointSlots(attempt.filesystem, DIRECTORY).load()[0].sequence >= newest


def test_a_damaged_durable_journal_frame_is_reported_exactly_and_skipped():
    harness = StorageHarness(settings=replace(SMALL, journal_file_bytes=1 << 16, checkpoint_bytes=1 << 30))
    harness.open([LogSettings("a", SAFE), LogSettings("b", SAFE)])
    for number in range(10):
        harness.append("a", payload("a", number))
        harness.append("b", payload("b", number))
        harness.settle()
    harness.kill()
    (path,) = [
        path for _, path in list_journal(harness.filesystem, DIRECTORY / "journal") if b"a4:" in content(harness, path)
    ]
    data = content(harness, path)
    harness.filesystem.overwrite(path, data.replace(b"a4:", b"a?:"))
    storage = harness.reopen()
    assert len(storage.report.damaged) == 1
    for name in "ab":
        assert harness.contents(name) == {number: payload(name, number) for number in range(10) if number != 4}
        assert [(gap.from_offset, gap.to_offset, gap.reason) for gap in harness.log(name).gaps] == [
            (4, 5, "corruption")
        ]
    assert "1 damaged range, 2 offsets lost" in str(storage.report)


def test_the_durability_of_a_log_can_change_after_an_unclean_stop():
    harness = StorageHarness()
    harness.open([LogSettings("a", Durability.FAST)])
    harness.append("a", b"0")
    harness.reached(SAFE)
    harness.kill()
    harness.open([LogSettings("a", SAFE)])
    base = harness.append("a", b"1")
    harness.settle()
    assert base > 1
    harness.power_cut()
    harness.open([LogSettings("a", Durability.FAST)])
    assert harness.contents("a") == {0: b"0", base: b"1"}
    assert harness.append("a", b"2") == base + 1, "the SAFE log must not have left unused offsets"


# Damage to any byte.


@pytest.mark.slow
def test_a_damaged_byte_never_yields_a_wrong_record_or_prevents_the_start():
    harness = fill_two_logs(rounds=12)
    harness.kill()
    rng = random.Random(7)
    sizes = [
        (path, len(content(harness, path))) for path in files_of(harness, ".log", ".idx", ".wal", ".a", ".b", ".snap")
    ]
    tried = 0
    for path, size in sizes:
        data = content(harness, path)
        used = len(data.rstrip(b"\0")) + 8
        for position in sorted(rng.sample(range(min(size, used)), min(12, size, used))):
            attempt = StorageHarness(harness.filesystem.kill())
            changed = bytearray(data)
            changed[position] ^= rng.choice((0x01, 0x80, 0xFF))
            attempt.filesystem.overwrite(path, bytes(changed))
            attempt.configured = LOGS
            attempt.reopen()
            where = f"{path.name} at {position}"
            for name, contents in expected(12).items():
                found = attempt.contents(name)
                assert found.items() <= contents.items(), where
                missing = {offset for offset in contents if offset < attempt.log(name).high_watermark} - set(found)
                assert all(find_gap(attempt.log(name).gaps, offset) for offset in missing), where
                cut = [offset for offset in contents if offset >= attempt.log(name).log_end_offset]
                assert len(cut) <= 1, f"{where}: only the last frame may be lost without a report"
            tried += 1
    assert tried > 60


def test_a_snapshot_that_a_killed_process_left_survives_a_later_power_cut():
    harness = fill_two_logs()
    states = []
    harness.filesystem.on_operation = lambda operation: (
        states.append(harness.filesystem.kill())
        if operation.kind == "sync_dir" and operation.path.name == "meta"
        else None
    )
    harness.close()
    assert states
    for state in states:
        after = StorageHarness(state)
        left = list_snapshots(state, DIRECTORY / "meta")
        after.open(LOGS)
        assert after.checkpoint()
        after.power_cut()
        # Its copy would hide the loss of the snapshot, but not after a rollback.
        assert list_snapshots(after.filesystem, DIRECTORY / "meta")[-1:] >= left[-1:]
        after.reopen()
        check_intact(after)
        assert not after.storage.report.damaged


def test_a_refused_start_with_damage_closes_all_files():
    harness = fill_two_logs()
    harness.close()
    (path,) = [path for path in files_of(harness, ".log") if path == harness.log("a").writer.segments[-1].path]
    harness.filesystem.overwrite(path, content(harness, path)[:70])
    harness.configured = [replace(log, on_corruption="refuse") for log in LOGS]
    with pytest.raises(CorruptionError):
        harness.reopen()
    assert harness.filesystem.open_descriptors() == 0
    harness.configured = LOGS
    harness.reopen()
    assert harness.contents("b") == expected()["b"]
    assert isinstance(harness.storage.report.damaged[0], StorageError)
