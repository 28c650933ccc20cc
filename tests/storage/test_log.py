import random
import time
from dataclasses import replace

import pytest

from highway.errors import OffsetCorruptError, OffsetGapError
from highway.storage import Durability, LogSettings
from highway.storage.log.cache import BatchCache
from highway.storage.log.offset_ceiling import RESERVATION_BLOCK
from highway.storage.segment.format import SEGMENT_HEADER_BYTES
from highway.storage.segment.records import RecordBatch
from highway.storage.segment.segment import segment_path
from tests.storage.harness import SMALL, StorageHarness
from tests.storage.simulated_filesystem import Crash, Failure

DAY_S = 24 * 3600
SMALL_SEGMENTS = {"segment_bytes": 300, "flush_bytes": 260, "compression": "none"}


def one(durability=Durability.BALANCED, **settings):
    harness = StorageHarness()
    harness.open([LogSettings("a", durability, **settings)])
    return harness


def bounds(log):
    return log.log_start_offset, log.high_watermark, log.log_end_offset


# Visibility.


def test_a_fast_record_is_visible_at_once_if_its_offset_is_reserved():
    harness = one(Durability.FAST)
    log = harness.log("a")
    seen = []
    log.on_visible = lambda: seen.append(log.high_watermark)
    harness.append("a", b"1")
    assert bounds(log) == (0, 0, 1), "the first record waits for the sync of the reservation"
    harness.settle()
    assert seen == [1]
    harness.append("a", b"2", b"3")
    assert seen == [1, 3]


@pytest.mark.slow
def test_a_balanced_record_is_visible_after_its_write_and_a_safe_one_after_its_sync():
    harness = StorageHarness()
    harness.open([LogSettings("b", Durability.BALANCED), LogSettings("s", Durability.SAFE)])
    harness.append("b", b"0")
    harness.settle()
    events = []
    harness.filesystem.on_operation = lambda operation: events.append(operation.kind)
    for name in "bs":
        harness.log(name).on_visible = lambda name=name: events.append(f"{name} visible")
        harness.append(name, b"1")
    harness.settle()
    assert events == ["pwrite", "b visible", "fdatasync", "pwrite", "s visible"]  # the second write is SYNCED


@pytest.mark.parametrize("durability", [Durability.FAST, Durability.BALANCED])
def test_a_record_behind_a_more_durable_one_is_visible_before_it_is_acknowledged(durability):
    harness = one(durability)
    log = harness.log("a")
    harness.append("a", b"0")
    harness.settle()
    harness.append("a", b"1", durability=Durability.SAFE)
    harness.append("a", b"2")
    visible = []
    harness.storage.after(log.acknowledge_at, lambda error: visible.append(log.high_watermark))
    harness.settle()
    assert visible == [3]
    assert log.acknowledge_at == durability


def test_an_acknowledgement_costs_the_same_while_thousands_of_appends_wait_for_the_disk():
    harness = one(Durability.BALANCED)
    harness.store("a", b"0")  # reserves offsets
    log = harness.log("a")

    def seconds_each():
        begun = time.process_time()
        for _ in range(1000):
            assert log.acknowledge_at == Durability.BALANCED
        return time.process_time() - begun

    harness.append("a", b"x")
    before = min(seconds_each() for _ in range(3))
    for _ in range(5000):
        harness.append("a", b"x")
    assert min(seconds_each() for _ in range(3)) < 10 * before


@pytest.mark.slow
@pytest.mark.parametrize("durability", [Durability.FAST, Durability.BALANCED])
def test_no_offset_above_the_durable_reservation_is_visible(durability):
    harness = one(durability)
    log = harness.log("a")
    harness.append("a", b"0")
    harness.settle()
    for _ in range(30):
        harness.append("a", *[b"x"] * 4000)
        # Readers may have seen all records below the high watermark, so no power cut may make their offsets free again.
        after = StorageHarness(harness.filesystem.crash(Crash.NOTHING))
        after.configured = harness.configured
        after.reopen()
        assert after.log("a").log_end_offset >= log.high_watermark
        if durability == Durability.BALANCED:
            harness.settle()
        else:
            harness.advance(0.1)
    assert log.high_watermark == log.log_end_offset


@pytest.mark.slow
def test_reservations_grow_if_they_are_used_up_quickly():
    harness = one(Durability.BALANCED)
    log = harness.log("a")
    ceilings = set()
    for _ in range(200):
        harness.append("a", *[b""] * 5000)
        harness.settle()
        ceilings.add(log._ceiling.offset)
    blocks = sorted(ceilings)
    assert blocks[0] <= 2 * RESERVATION_BLOCK
    assert blocks[-1] - blocks[-2] > 8 * RESERVATION_BLOCK
    assert len(ceilings) < 12


def test_a_safe_log_reserves_no_offsets():
    harness = one(Durability.SAFE)
    harness.append("a", b"0")
    harness.settle()
    harness.append("a", b"never acknowledged")
    harness.power_cut()
    harness.reopen()
    assert bounds(harness.log("a")) == (0, 1, 1)
    assert harness.log("a").gaps == []


@pytest.mark.slow
def test_a_log_without_appends_leaves_no_offsets_unused():
    harness = one(Durability.FAST)
    for _ in range(3):
        harness.kill()
        harness.reopen()
    assert bounds(harness.log("a")) == (0, 0, 0)
    assert harness.log("a").gaps == []
    assert harness.log("a").epoch == 4


def test_a_log_continues_behind_its_reserved_offsets_after_an_unclean_stop():
    harness = one(Durability.BALANCED)
    harness.append("a", b"0")
    harness.settle()
    harness.power_cut()
    harness.reopen()
    (gap,) = harness.log("a").gaps
    base = harness.append("a", b"1")
    harness.settle()
    assert (gap.from_offset, gap.to_offset, gap.reason) == (1, base, "unclean-stop")
    assert harness.contents("a") == {0: b"0", base: b"1"}
    assert isinstance(harness.fetch("a", 5), OffsetGapError)
    assert harness.before("a", base) == 0


def test_the_recovery_point_follows_the_syncs():
    harness = one(Durability.BALANCED)
    log = harness.log("a")
    harness.append("a", b"0")
    harness.settle()
    harness.append("a", b"1")
    harness.settle()
    assert log.recovery_point == 1, "the first record was synced with the reservation"
    harness.advance(1.1)
    assert log.recovery_point == 2


# Reading.


def fill_segments(count=40, **settings):
    """Return a log with `count` records in many segments. The last few are still in memory."""
    harness = one(Durability.SAFE, **{**SMALL_SEGMENTS, **settings})
    for number in range(count):
        harness.clock.advance(0.01)
        harness.append("a", b"%d" % number + b"." * 30, topic=b"t/%d" % (number % 3))
        harness.settle()
    return harness


def test_records_are_read_from_segments_the_cache_and_memory():
    harness = fill_segments(count=42)
    log = harness.log("a")
    assert len(log.writer.segments) > 3
    assert log.tail.batches
    expected = {number: b"%d" % number + b"." * 30 for number in range(42)}
    assert harness.contents("a") == expected
    log._cache._batches.clear()
    log._cache._bases.clear()
    assert harness.contents("a") == expected
    for offset in range(40):
        record = harness.fetch("a", offset)
        assert (record[0], record[3], record[5]) == (offset, b"t/%d" % (offset % 3), expected[offset])
        assert harness.before("a", offset) == (offset - 1 if offset else None)


def test_reading_records_in_memory_needs_no_disk():
    harness = fill_segments()
    log = harness.log("a")
    harness.filesystem.pread = None
    assert log.read(39).end_offset == 40
    assert log.read(40) is None


def test_reads_of_the_same_offset_share_one_disk_access():
    harness = fill_segments()
    log = harness.log("a")
    log._cache.discard_below(log.log_id, 1 << 40)
    found = []
    log.load(3, found.append)
    log.load(3, found.append)
    assert found == [], "`load` must not call back before it returns"
    assert len(harness.storage._core.pool._pending) == 1
    harness.settle()
    assert found[0] is found[1]


def test_a_damaged_frame_becomes_a_gap_and_other_records_can_be_read():
    harness = fill_segments()
    harness.close()
    harness.reopen()
    log = harness.log("a")
    second = log.writer.segments[1]
    data = bytearray(harness.filesystem._names[second.path].cached)
    data[SEGMENT_HEADER_BYTES + 16] ^= 0xFF
    harness.filesystem.overwrite(second.path, bytes(data))
    found = harness.contents("a")
    missing = set(range(40)) - set(found)
    assert missing
    assert missing == harness.gap_offsets("a")
    assert {gap.reason for gap in log.gaps} == {"corruption"}
    error = harness.fetch("a", min(missing))
    assert isinstance(error, OffsetCorruptError)
    assert harness.storage.fault is None
    assert harness.faults, "the damage must be reported"
    harness.close()
    harness.reopen()
    assert set(harness.contents("a")) == set(found), "the next read must find the same"


@pytest.mark.parametrize("content", [b"", bytes(700)])
def test_an_empty_or_zeroed_segment_does_not_stop_readers(content):
    harness = fill_segments()
    harness.close()
    harness.reopen()
    victim = harness.log("a").writer.segments[1]
    following = harness.log("a").writer.segments[2].base_offset
    index = victim.path.with_suffix(".idx")
    harness.filesystem.overwrite(victim.path, content)
    harness.filesystem.overwrite(index, content)
    found = harness.contents("a")
    assert set(range(40)) - set(found) == set(range(victim.base_offset, following)) == harness.gap_offsets("a")
    assert harness.before("a", following) == victim.base_offset - 1


def test_a_missing_segment_becomes_a_gap_and_later_records_can_be_read():
    harness = fill_segments()
    victim = harness.log("a").writer.segments[1]
    following = harness.log("a").writer.segments[2].base_offset
    harness.close()
    harness.filesystem.unlink(victim.path)
    harness.reopen()
    found = harness.contents("a")
    assert set(range(40)) - set(found) == set(range(victim.base_offset, following))


# Writing segments.


def test_only_records_that_are_synced_in_the_journal_are_written_to_a_segment():
    harness = one(Durability.FAST)
    harness.append("a", b"0")
    harness.settle()
    harness.append("a", bytes(500))
    harness.append("a", bytes(500))
    assert harness.log("a").high_watermark == 3
    for seconds in (0, 0.2):  # first only in memory, then written to the journal
        harness.advance(seconds)
        harness.log("a").drain()
        harness.settle()
        assert harness.log("a").writer.segments[-1].next_offset == 1, (
            "a power cut could remove the other records from the journal"
        )
    harness.advance(1)
    harness.log("a").drain()
    harness.settle()
    assert harness.log("a").writer.segments[-1].next_offset == 3


def test_many_records_in_memory_are_written_to_a_segment_after_the_next_sync():
    harness = one(Durability.BALANCED, flush_bytes=1000)
    harness.append("a", b"the reservation is durable behind this")
    harness.settle()
    for _ in range(5):
        harness.append("a", bytes(500))
        harness.settle()
    assert harness.log("a").tail.bytes > 2500
    harness.advance(1)
    assert harness.log("a").tail.bytes < 1000


def test_many_small_appends_become_one_frame():
    harness = StorageHarness(settings=replace(SMALL, checkpoint_bytes=1 << 30))
    harness.open([LogSettings("a", Durability.SAFE, flush_bytes=10_000)])
    for number in range(300):
        harness.append("a", b"%d" % number + bytes(40))
        harness.settle()
    (segment,) = harness.log("a").writer.segments
    assert segment.index.records > 100 * segment.index.frames


def test_a_full_segment_is_sealed_with_its_index():
    harness = fill_segments()
    segments = harness.log("a").writer.segments
    assert all(segment.sealed for segment in segments[:-1])
    for segment in segments[:-1]:
        assert harness.filesystem.exists(segment.path.with_suffix(".idx"))
        assert harness.filesystem.is_durable(segment.path)
    assert harness.filesystem.exists(segment_path(segments[0].path.parent, 0))


def test_the_largest_log_in_memory_is_written_before_the_memory_budget_is_used_up():
    harness = StorageHarness(settings=replace(SMALL, memory_budget=6000, checkpoint_bytes=1 << 30))
    harness.open([LogSettings(name, Durability.SAFE) for name in "abc"])
    harness.append("a", bytes(500))
    harness.append("b", bytes(2000))
    harness.append("c", bytes(300))
    harness.settle()
    assert harness.log("b").tail.bytes > 0
    harness.append("c", bytes(600))
    harness.settle()
    assert harness.log("b").tail.bytes == 0
    assert not harness.storage.is_behind


@pytest.mark.slow
@pytest.mark.parametrize("durability", list(Durability))
def test_many_logs_with_few_records_are_written_when_they_fill_the_memory_together(durability):
    """Waiting publishers append nothing, so writing segments must not depend on further commits."""
    harness = StorageHarness(settings=replace(SMALL, memory_budget=100_000))
    harness.open([LogSettings(f"log{number}", durability) for number in range(50)])
    caught_up = []
    for number in range(1000):
        harness.append(f"log{number % 50}", bytes(100))
    assert harness.storage.is_behind
    harness.storage.when_caught_up(lambda: caught_up.append(harness.storage.is_behind))
    harness.advance(0.2)  # before the next periodic sync
    assert caught_up == [False]
    assert sum(len(harness.contents(f"log{number}")) for number in range(50)) == 1000


def test_waiting_publishers_continue_after_an_error_so_that_they_receive_it():
    harness = StorageHarness(settings=replace(SMALL, memory_budget=10_000))
    harness.open(["a"])
    harness.append("a", bytes(20_000))
    caught_up = []
    harness.storage.when_caught_up(lambda: caught_up.append(harness.storage.fault is None))
    harness.filesystem.fail(1, Failure.EIO, kinds={"pwrite"})
    harness.storage._journal.run_once()
    assert caught_up == [False]


def test_records_stay_readable_if_their_segment_can_not_be_written():
    harness = one(Durability.SAFE, flush_bytes=100)
    harness.filesystem.on_operation = lambda operation: (
        harness.filesystem.fail(1, Failure.ENOSPC)
        if operation.path.suffix == ".log" and operation.kind == "pwrite"
        else None
    )
    harness.append("a", bytes(200))
    harness.settle()
    assert list(harness.contents("a")) == [0]
    assert harness.storage.fault is not None, "the journal alone would soon be full"
    harness.advance(3)
    harness.filesystem.on_operation = None
    harness.advance(7)
    assert harness.storage.fault is None
    harness.append("a", bytes(200))
    harness.settle()
    harness.settle()
    assert harness.log("a").tail.bytes < 400
    assert list(harness.contents("a")) == [0, 1]


def test_a_new_segment_is_used_although_its_first_write_failed():
    harness = one(Durability.SAFE, flush_bytes=300, segment_bytes=900)
    failed = []

    def hook(operation):
        is_new = operation.path.suffix == ".log" and operation.path.name > "0" * 20 + ".log"
        if is_new and operation.kind == "pwrite" and operation.position and not failed:
            failed.append(operation)
            harness.filesystem.fail(1, Failure.ENOSPC)

    harness.filesystem.on_operation = hook
    sent = {}
    for number in range(20):
        harness.advance(3)  # the storage refuses appends until a checkpoint succeeds
        payload = random.Random(number).randbytes(200)
        sent[harness.append("a", payload)] = payload
        harness.settle()
    assert failed
    harness.storage._core.cache.discard_below(harness.log("a").log_id, 1 << 60)
    assert harness.contents("a") == sent
    harness.close()
    harness.reopen()
    assert harness.contents("a") == sent


# Times.


def test_commit_times_never_decrease_and_survive_a_restart():
    harness = one(Durability.SAFE)
    harness.append("a", b"0")
    harness.clock.step(-3600)
    harness.append("a", b"1")
    harness.settle()
    harness.close()
    harness.reopen()
    harness.append("a", b"2")
    harness.settle()
    times = [record[2] for record in harness.records("a")]
    assert times[0] == times[1] < times[2]


def test_commit_times_follow_elapsed_time_and_not_the_wall_clock():
    harness = one(Durability.SAFE)
    start = harness.clock.now_ms()
    harness.append("a", b"0")
    for years in (10, -20, 10):
        harness.clock.step(years * 365 * DAY_S)
        harness.clock.advance(700)
        harness.append("a", b"next")
    harness.settle()
    assert [record[2] - start for record in harness.records("a")] == [0, 700_000, 1_400_000, 2_100_000]
    assert harness.offset_at("a", start + 700_000) == 1


def test_a_record_too_late_for_the_time_delta_of_its_batch_starts_a_new_one():
    harness = one(Durability.SAFE)
    harness.append("a", b"0")
    harness.clock.advance(60 * DAY_S)
    harness.append("a", b"1")
    harness.settle()
    assert harness.checkpoint()
    harness.advance(30)
    times = [record[2] for record in harness.records("a")]
    assert times[1] - times[0] == 60 * DAY_S * 1000


# The cache.


def test_the_cache_finds_batches_by_offset_and_drops_the_least_recently_used():
    cache = BatchCache(4000)
    for base in (0, 10, 20):
        cache.add(1, RecordBatch(base, 3, 0, 0, bytes(100)))
    assert cache.find(1, 12).base_offset == 10
    assert cache.find(1, 5) is None, "an unused offset"
    assert cache.find(2, 0) is None
    cache.find(1, 0)
    cache.add(1, RecordBatch(30, 3, 0, 0, bytes(100)))
    assert cache.find(1, 20) is None
    assert cache.find(1, 0) is not None
    cache.discard_below(1, 25)
    assert [cache.find(1, base) is not None for base in (0, 10, 30)] == [False, False, True]
    cache.discard_below(1, 1 << 40)
    assert cache.bytes == 0


def test_a_batch_in_the_cache_replaces_those_that_begin_inside_it():
    cache = BatchCache(1 << 20)
    for base in (0, 10, 20, 30):
        cache.add(1, RecordBatch(base, 10, 0, 0, bytes(100)))
    cache.add(2, RecordBatch(20, 5, 0, 0, bytes(100)))
    joined = RecordBatch(10, 20, 0, 0, bytes(200))
    cache.add(1, joined)
    assert [cache.find(1, offset).base_offset for offset in (9, 10, 25, 29, 30)] == [0, 10, 10, 10, 30]
    assert cache.find(2, 20).count == 5
    cache.discard_below(2, 1 << 40)
    cache.discard_below(1, 1 << 40)
    assert cache.bytes == 0
