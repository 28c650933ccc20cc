from dataclasses import replace

import pytest

from highway.errors import OffsetCorruptError
from highway.storage import Durability, LogSettings
from highway.storage.settings import MIB
from tests.storage.harness import SMALL, StorageHarness


def test_a_record_fetched_from_memory_does_not_hide_its_frame_in_the_segment():
    harness = StorageHarness()
    harness.open([LogSettings("a")])
    for payload in (b"zero", b"one", b"two"):
        harness.append("a", payload)
        harness.settle()
    assert harness.fetch("a", 1)[5] == b"one"
    log = harness.log("a")
    log.drain()
    harness.settle()
    assert harness.load("a", 2).end_offset == 3
    assert log.read(2) is not None, "a reader would repeat the same request forever"


@pytest.mark.parametrize("victim", [0, 1, 2])
def test_a_missing_segment_becomes_a_gap_with_its_exact_offsets(victim):
    harness = StorageHarness()
    harness.open([LogSettings("a", Durability.SAFE, segment_bytes=300, flush_bytes=260, compression="none")])
    for number in range(40):
        harness.append("a", b"%d" % number + bytes(30))
        harness.settle()
    bases = [segment.base_offset for segment in harness.log("a").writer.segments]
    path = harness.log("a").writer.segments[victim].path
    harness.close()
    harness.filesystem.unlink(path)
    harness.reopen()
    lost = set(range(bases[victim], bases[victim + 1]))
    assert isinstance(harness.fetch("a", max(lost)), OffsetCorruptError)
    assert harness.gap_offsets("a") == lost
    assert set(harness.contents("a")) == set(range(40)) - lost


def test_unused_offsets_between_segments_are_not_reported_as_lost():
    harness = StorageHarness()
    harness.open([LogSettings("a", segment_bytes=300, flush_bytes=260, compression="none")])
    for _ in range(3):
        for number in range(20):
            harness.append("a", b"%d" % number + bytes(30))
            harness.settle()
        harness.kill()
        harness.reopen()
    before = list(harness.log("a").gaps)
    assert len(harness.contents("a")) == 60
    assert harness.log("a").gaps == before
    assert {gap.reason for gap in before} == {"unclean-stop"}
    assert not harness.faults


def test_small_batches_in_memory_are_read_together():
    harness = StorageHarness(settings=replace(SMALL, cache_bytes=2 * MIB))
    harness.open([LogSettings("a")])
    log = harness.log("a")
    for number in range(2500):
        if number == 1200:
            harness.clock.advance(3600)
        harness.append("a", b"%d" % number)
    assert log.read(2480).count == 1, "a few batches are not joined"
    found, pieces, offset = [], [], 0
    while (batch := log.read(offset)) is not None:
        pieces.append(batch)
        found += batch.records()
        offset = batch.end_offset
    assert found == [record for batch in log.tail.batches for record in batch.records()]
    assert len(pieces) == 3
    assert log.read(1500) is pieces[1], "the joined batch must be reused"
    harness.append("a", b"more")
    assert log.read(2500).count == 1, "a single batch is not joined"
    harness.settle()
    while log.drain():
        harness.settle()
    cached = log._cache._batches.values()
    assert not any(piece in cached for piece in pieces), "joined batches must be freed when segments have the records"
    assert log.read(2500).records()[-1][5] == b"more"
