"""The scrub reads sealed segments in the background, at a limited rate, and reports damage like a reader would."""

from dataclasses import replace

import pytest

from highway.errors import CorruptionError
from highway.storage import Durability, LogSettings
from highway.storage.settings import KIB
from tests.storage.harness import SMALL, StorageHarness

LOGS = [
    LogSettings("a", Durability.SAFE, segment_bytes=2000, flush_bytes=400, compression="none"),
    LogSettings("b", Durability.SAFE, segment_bytes=2000, flush_bytes=400, compression="none"),
]


def fill_segments(**settings):
    """Return two logs with several sealed segments, and their contents."""
    harness = StorageHarness(settings=replace(SMALL, **settings))
    harness.open(LOGS)
    for number in range(80):
        for log in LOGS:
            harness.append(log.name, b"%d" % number * 40)
        harness.settle()
        if number % 4 == 3:
            harness.checkpoint()
            for log in LOGS:
                harness.log(log.name).drain()
            harness.settle()
    assert all(len(harness.log(log.name).writer.segments) > 2 for log in LOGS)
    return harness


def flip(harness, name, number, position=300):
    segment = harness.log(name).writer.segments[number]
    content = bytearray(harness.filesystem.content(segment.path))
    content[position] ^= 0x10
    harness.filesystem.overwrite(segment.path, bytes(content))


def sealed_bytes(harness):
    return sum(segment.length for log in LOGS for segment in harness.log(log.name).writer.segments[:-1])


@pytest.fixture
def harness():
    return fill_segments(scrub_rate=16 * KIB, scrub_interval_ms=60_000)


def test_damage_is_found_and_reported(harness):
    flip(harness, "a", 1)
    before = harness.contents("b")
    harness.advance(29, step=1.0)
    assert harness.storage.scrubber.rounds == 0
    harness.advance(32, step=1.0)
    assert harness.storage.scrubber.rounds == 1
    log = harness.log("a")
    (gap,) = log.gaps
    assert gap.reason == "corruption"
    assert log.corrupt_records == gap.to_offset - gap.from_offset > 0
    (fault,) = harness.faults
    assert isinstance(fault, CorruptionError)
    assert harness.storage.fault is None
    assert gap.from_offset not in harness.contents("a")
    assert harness.contents("b") == before
    harness.advance(120, step=1.0)
    assert harness.storage.scrubber.rounds > 1
    assert len(harness.faults) == 1, "known damage must not be reported again"


def test_the_scrub_continues_behind_damage_to_the_end_of_the_segment(harness):
    flip(harness, "a", 0)
    flip(harness, "a", 0, 900)
    flip(harness, "b", 1)
    harness.advance(100, step=1.0)
    assert (len(harness.log("a").gaps), len(harness.log("b").gaps)) == (2, 1)


def test_a_segment_without_a_header_is_completely_lost(harness):
    segment = harness.log("a").writer.segments[1]
    harness.filesystem.overwrite(segment.path, bytes(segment.length))
    harness.filesystem.unlink(segment.path.with_suffix(".idx"))
    segment._header = None
    harness.advance(100, step=1.0)
    following = harness.log("a").writer.segments[2].base_offset
    (gap,) = harness.log("a").gaps
    assert (gap.from_offset, gap.to_offset) == (segment.base_offset, following)


def test_an_unexpected_error_in_one_segment_does_not_stop_the_scrub(harness, monkeypatch):
    flip(harness, "b", 1)
    monkeypatch.setattr(harness.log("a").writer.segments[0], "walk", lambda: 1 // 0)
    harness.advance(100, step=1.0)
    assert len(harness.log("b").gaps) == 1


def test_the_scrub_keeps_to_its_rate(harness):
    while not harness.storage.scrubber.running:
        harness.advance(0.25, step=0.25)
    started = harness.clock.monotonic()
    while harness.storage.scrubber.running:
        harness.advance(0.25, step=0.25)
    seconds = harness.clock.monotonic() - started
    assert harness.storage.scrubber.read_bytes > sealed_bytes(harness) * 0.9
    assert harness.storage.scrubber.read_bytes / seconds <= 16 * KIB


def test_a_rate_of_zero_disables_the_scrub():
    harness = fill_segments(scrub_rate=0, scrub_interval_ms=1000)
    flip(harness, "a", 1)
    harness.advance(100, step=1.0)
    assert not harness.storage.scrubber.read_bytes
    assert not harness.faults


def test_segments_deleted_by_retention_are_not_reported_as_damage(harness):
    harness.advance(29, step=1.0)
    log = harness.log("a")
    harness.storage.trim("a", log.writer.segments[-1].base_offset, lambda _: None)
    harness.advance(60, step=1.0)
    assert harness.storage.scrubber.rounds == 1
    assert not log.gaps
    assert not harness.faults


def test_a_close_stops_the_scrub(harness):
    harness.advance(30.5, step=0.25)
    assert harness.storage.scrubber.running
    harness.close()
    assert not harness.storage.scrubber.running
    harness.reopen()
    assert harness.storage.report.clean
