import random
from pathlib import Path

import pytest

from highway.errors import CorruptionError, DataDirectoryError
from highway.storage import Durability, Gap, LogSettings
from highway.storage.checkpoint.checkpoint import (
    Checkpoint,
    CheckpointSlots,
    LogState,
    encode_checkpoint,
    encode_log_state,
    parse_checkpoint,
)
from highway.storage.gaps import (
    CORRUPTION,
    MAX_PASSED,
    UNCLEAN_STOP,
    RecordCounter,
    UnusedOffsets,
    add_gap,
    find_gap,
    pass_gaps,
)
from tests.storage.harness import DIRECTORY, StorageHarness
from tests.storage.simulated_filesystem import Crash, Failure, SimulatedFileSystem

ROOT = Path("/data")
STATES = [
    LogState(1, "telemetry", bytes(16), 100, 4096, 250, 260, 3, 2, 65_786, 1_790_000_000_000, [Gap(4, 9, "x", 5)]),
    LogState(2, "größe/1", bytes(range(16))),
]


def encoded(**values):
    checkpoint = Checkpoint(5, True, 1 << 33, 17, 4, 99, 18, 1_790_000_000_000)
    for name, value in values.items():
        setattr(checkpoint, name, value)
    return encode_checkpoint(checkpoint, [encode_log_state(state) for state in STATES])


def test_a_checkpoint_can_be_encoded_and_decoded():
    found = parse_checkpoint(encoded() + b"the rest of an older, longer one", "x")
    assert found == Checkpoint(5, True, 1 << 33, 17, 4, 99, 18, 1_790_000_000_000, STATES)


def test_every_damaged_or_missing_byte_is_noticed():
    data = encoded()
    for position in range(len(data)):
        for flip in (0x01, 0x80, 0xFF):
            changed = bytearray(data)
            changed[position] ^= flip
            with pytest.raises(CorruptionError):
                parse_checkpoint(bytes(changed), "x")
        with pytest.raises(CorruptionError):
            parse_checkpoint(data[:position], "x")


def test_a_newer_format_is_refused_and_not_reported_as_damage():
    from crc32c import crc32c

    data = bytearray(encoded())
    data[9] = 2
    data[-4:] = crc32c(bytes(data[:-4])).to_bytes(4, "big")
    with pytest.raises(DataDirectoryError, match="format 2"):
        parse_checkpoint(bytes(data), "x")


@pytest.mark.parametrize("mode", list(Crash))
def test_a_crash_while_writing_leaves_the_old_or_the_new_checkpoint(mode):
    filesystem = SimulatedFileSystem(ROOT)
    slots = CheckpointSlots(filesystem, ROOT)
    rng = random.Random(3)
    found = []

    def look(_):
        loaded = CheckpointSlots(filesystem.crash(mode, rng), ROOT).load()
        found.append(loaded[0].sequence if loaded else 0)

    for _ in range(2):
        slots.write(Checkpoint(), [])
    filesystem.on_operation = look
    for expected in range(3, 9):
        found.clear()
        slots.write(Checkpoint(journal_position=expected), [encode_log_state(state) for state in STATES])
        assert set(found) <= {expected - 1, expected}
        assert CheckpointSlots(filesystem.crash(Crash.NOTHING), ROOT).load()[0].sequence == expected


def test_a_damaged_slot_is_overwritten_first():
    filesystem = SimulatedFileSystem(ROOT)
    slots = CheckpointSlots(filesystem, ROOT)
    for _ in range(4):
        slots.write(Checkpoint(), [])
    filesystem.overwrite(ROOT / "CHECKPOINT.b", b"junk")
    slots = CheckpointSlots(filesystem, ROOT)
    assert [checkpoint.sequence for checkpoint in slots.load()] == [3]
    assert len(slots.damaged) == 1
    slots.write(Checkpoint(), [])
    written = [operation.path.name for operation in filesystem.operations if operation.kind == "pwrite"]
    assert written[-2:] == ["CHECKPOINT.b", "CHECKPOINT.a"]
    assert [checkpoint.sequence for checkpoint in CheckpointSlots(filesystem, ROOT).load()] == [5, 4]


def test_gaps_are_sorted_and_do_not_overlap():
    gaps = add_gap([], Gap(10, 20, "a", 1))
    gaps = add_gap(gaps, Gap(30, 40, "a", 2))
    gaps = add_gap(gaps, Gap(5, 50, "b", 3))
    assert gaps == [
        Gap(5, 10, "b", 3),
        Gap(10, 20, "a", 1),
        Gap(20, 30, "b", 3),
        Gap(30, 40, "a", 2),
        Gap(40, 50, "b", 3),
    ]
    assert find_gap(gaps, 20).reason == "b"
    assert find_gap(gaps, 4) is None
    assert find_gap(gaps, 50) is None
    assert add_gap([Gap(1, 5, "a", 1)], Gap(5, 9, "a", 7)) == [Gap(1, 9, "a", 7)]
    assert add_gap(gaps, Gap(12, 18, "c", 9)) == gaps


def test_unused_offsets_below_the_log_start_stay_known():
    crashes = [Gap(offset, offset + 5, UNCLEAN_STOP, 1) for offset in range(0, 1000, 10)]
    gaps = add_gap(crashes, Gap(7, 9, CORRUPTION, 2))
    assert pass_gaps(gaps, 3) == gaps
    assert pass_gaps(gaps, 10) == [gap for gap in gaps if gap.reason != CORRUPTION]
    assert pass_gaps(gaps, 1000) == [Gap(805 - 81 * 5, 805, UNCLEAN_STOP, 1), *crashes[1 - MAX_PASSED :]]


@pytest.mark.parametrize("may_be_loss", [True, False])
def test_merged_gaps_keep_their_length_and_a_possible_loss(may_be_loss):
    gaps = []
    for number in range(100):
        kind = Gap if may_be_loss and number == 3 else UnusedOffsets
        gaps = pass_gaps([*gaps, kind(10 * number + 1, 10 * number + 10, UNCLEAN_STOP, number)], 10 * number + 10)
    assert len(gaps) == MAX_PASSED
    assert gaps[0].may_be_loss == may_be_loss
    counter = RecordCounter(gaps)
    assert counter.between(0, 1000) == 100
    assert all(0 < counter.between(10 * number, 1000) <= 100 - number for number in range(100))


# The checkpointer.


def test_a_checkpoint_is_written_after_its_interval_but_only_if_something_changed():
    harness = StorageHarness()
    harness.open([LogSettings("a", Durability.BALANCED)])
    harness.advance(60)
    assert harness.storage._committer.checkpoints == 0, "an idle broker writes nothing"
    assert harness.scheduler.pending == 1, "only retention and maintenance have a timer"
    harness.append("a", b"x")
    harness.settle()
    harness.advance(4.9)
    assert harness.storage._committer.checkpoints == 0
    harness.advance(0.2)
    assert harness.storage._committer.checkpoints == 1
    harness.advance(60)
    assert harness.scheduler.pending == 1
    before = len(harness.filesystem.operations)
    harness.advance(60)
    assert len(harness.filesystem.operations) == before


def test_a_checkpoint_is_written_early_if_the_journal_grows_fast():
    harness = StorageHarness()
    harness.open([LogSettings("a", Durability.BALANCED)])
    for _ in range(100):
        harness.append("a", bytes(2000))
        harness.settle()
    assert harness.storage._committer.checkpoints >= 2


def test_the_last_records_of_a_quiet_log_go_to_a_segment_after_a_few_checkpoints():
    harness = StorageHarness()
    harness.open([LogSettings("a", Durability.BALANCED), LogSettings("quiet", Durability.BALANCED)])
    harness.append("quiet", b"x")
    harness.settle()
    harness.checkpoint()
    assert harness.log("quiet").tail.bytes > 0
    harness.advance(30)
    assert harness.log("quiet").tail.bytes == 0
    assert harness.contents("quiet") == {0: b"x"}


@pytest.mark.slow
def test_journal_files_are_recycled_so_that_their_number_stays_small():
    harness = StorageHarness()
    harness.open([LogSettings("a", Durability.BALANCED)])
    most = 0
    for number in range(300):
        harness.append("a", b"%d" % number + bytes(1200))
        harness.settle()
        if number % 40 == 0:
            harness.advance(5.1)
        most = max(most, len(harness.filesystem.listdir(DIRECTORY / "journal")))
    assert most <= 10, "360 kB were written to files of 32 kB, with checkpoints every 64 kB"


def test_the_clean_flag_is_removed_before_the_first_append():
    harness = StorageHarness()
    harness.open(["a"])
    harness.close()
    assert CheckpointSlots(harness.filesystem, DIRECTORY).load()[0].clean
    harness.reopen()
    assert not CheckpointSlots(harness.filesystem.crash(Crash.NOTHING), DIRECTORY).load()[0].clean


@pytest.mark.slow
@pytest.mark.parametrize("choose", [max, min], ids=["newest", "older"])
def test_one_damaged_checkpoint_loses_nothing_at_any_moment_after_a_clean_stop(choose):
    harness = StorageHarness()
    harness.open([LogSettings("a", Durability.SAFE)])
    acknowledged = {harness.append("a", b"before"): b"before"}
    harness.settle()
    harness.close()
    harness.kill()
    states = []

    def crash(operation):
        for label, left in (
            ("kill", harness.filesystem.kill()),
            ("power cut", harness.filesystem.crash(Crash.NOTHING)),
        ):
            states.append((f"{label} before {operation}", left, dict(acknowledged)))

    harness.filesystem.on_operation = crash
    harness.open([LogSettings("a", Durability.SAFE), LogSettings("new", Durability.SAFE)])
    for number in range(3):
        harness.append("new", b"%d" % number)
        offset = harness.append("a", b"%d" % number)
        assert harness.reached(Durability.SAFE) == [None]
        acknowledged[offset] = b"%d" % number
        assert number == 0 or harness.checkpoint()
    damaged = 0
    for label, filesystem, expected in states:
        if len(CheckpointSlots(filesystem, DIRECTORY).load()) < 2:
            continue  # the crash has torn the other checkpoint
        slots = [DIRECTORY / f"CHECKPOINT.{slot}" for slot in "ab"]
        filesystem.overwrite(choose(slots, key=lambda path: filesystem.content(path)[16:24]), b"junk")
        after = StorageHarness(filesystem)
        after.open([LogSettings("a", Durability.SAFE), LogSettings("new", Durability.SAFE)])
        contents = after.contents("a")
        assert contents.items() >= expected.items(), label
        assert list(after.contents("new").values()) == [b"%d" % number for number in range(len(contents) - 1)], label
        assert after.append("a", b"next") > max(contents), label
        damaged += 1
    assert damaged > 20


def test_no_checkpoint_is_marked_clean_after_a_start_on_a_full_disk():
    harness = StorageHarness()
    harness.open(["a"])
    harness.close()
    written = []

    def refuse_second_slot(operation):
        if operation.kind == "pwrite" and operation.path.name.startswith("CHECKPOINT"):
            written.append(operation)
            if len(written) == 2:
                harness.filesystem.fail(1, Failure.ENOSPC)

    harness.filesystem.on_operation = refuse_second_slot
    harness.reopen()
    assert harness.storage.fault is not None
    harness.advance(5)
    assert harness.storage.fault is None
    assert [checkpoint.clean for checkpoint in CheckpointSlots(harness.filesystem, DIRECTORY).load()] == [False, False]


def test_a_full_disk_delays_a_checkpoint_until_there_is_space():
    harness = StorageHarness()
    harness.open([LogSettings("a", Durability.SAFE)])
    harness.append("a", b"x")
    harness.settle()
    harness.filesystem.on_operation = lambda operation: (
        harness.filesystem.fail(1, Failure.ENOSPC) if operation.path.name.startswith("CHECKPOINT") else None
    )
    assert harness.checkpoint() is False
    assert harness.storage.fault is not None, "without checkpoints, the journal would grow without limit"
    harness.advance(2)
    assert harness.storage.fault is not None
    harness.filesystem.on_operation = None
    harness.advance(2)
    assert harness.storage.fault is None
    assert harness.checkpoint() is True
    harness.power_cut()
    harness.reopen()
    assert harness.contents("a") == {0: b"x"}


def test_a_checkpoint_that_can_not_be_synced_stops_the_storage():
    harness = StorageHarness()
    harness.open([LogSettings("a", Durability.SAFE)])
    harness.append("a", b"x")
    harness.settle()
    harness.filesystem.on_operation = lambda operation: (
        harness.filesystem.fail(1, Failure.EIO) if operation.path.name.startswith("CHECKPOINT") else None
    )
    assert harness.checkpoint() is False
    assert harness.storage.fault is not None
    assert len(harness.faults) == 1
