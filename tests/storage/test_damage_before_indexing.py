"""A frame is damaged in the active segment, so the index that is written later lacks it. Readers must still be told."""

import pytest

from highway.storage import Durability, LogSettings
from highway.storage.gaps import CORRUPTION
from tests.storage.harness import StorageHarness

FRAMES = 3
LOG = LogSettings("a", Durability.SAFE, segment_bytes=20_000, flush_bytes=100, compression="none")


def active_with_damage(lost: int) -> tuple[StorageHarness, int]:
    """Return a log in which the header of the frame with offset `lost` is damaged, and the time of that record."""
    harness, times = StorageHarness(), []
    harness.open([LOG])
    for number in range(FRAMES):
        harness.advance(1)
        times.append(harness.clock.now_ms())
        harness.store("a", bytes(5000), topic=b"t/%d" % number)
        assert harness.checkpoint()
    (segment,) = harness.log("a").writer.segments
    position = segment.index.region(lost)[0]
    harness.close()
    harness.reopen()
    harness.close()  # now the journal has no copy
    content = bytearray(harness.filesystem.content(segment.path))
    content[position + 10] ^= 1
    harness.filesystem.overwrite(segment.path, bytes(content))
    harness.reopen()
    return harness, times[lost]


def sealed_after_damage(lost: int) -> tuple[StorageHarness, int]:
    harness, time_ms = active_with_damage(lost)
    for _ in range(3):
        harness.advance(1)
        harness.store("a", bytes(20_000), topic=b"other")
        assert harness.checkpoint()
    assert harness.log("a").writer.segments[0].sealed
    harness.close()
    harness.reopen()
    assert not harness.log("a").gaps
    return harness, time_ms


@pytest.mark.parametrize("lost", range(FRAMES))
def test_the_reader_of_its_topic_finds_the_gap(lost: int) -> None:
    harness, _ = sealed_after_damage(lost)
    harness.records("a", frozenset({b"t/%d" % lost}))
    assert [(gap.from_offset, gap.to_offset, gap.reason) for gap in harness.log("a").gaps] == [
        (lost, lost + 1, CORRUPTION)
    ]


@pytest.mark.parametrize("lost", range(FRAMES))
def test_a_replay_from_its_time_does_not_begin_after_it(lost: int) -> None:
    harness, time_ms = sealed_after_damage(lost)
    assert harness.offset_at("a", time_ms) == lost
    assert harness.offset_at("a", time_ms + 1500) == lost + 2


@pytest.mark.parametrize("lost", range(FRAMES))
def test_frames_that_are_appended_after_it_are_not_lost_with_it(lost: int) -> None:
    harness, _ = active_with_damage(lost)
    assert len(harness.log("a").writer.segments[0].index) == FRAMES - 1
    harness.store("a", bytes(200))
    assert harness.checkpoint()
    assert isinstance(harness.fetch("a", FRAMES), tuple)
    assert set(harness.contents("a")) == set(range(FRAMES + 1)) - {lost}
