"""Checking a segment and its index without opening the data directory."""

import pytest

from highway.storage.checking.log_check import check_segment
from highway.storage.disk.filesystem import FileSystem
from highway.storage.segment.format import HEADER_COPY_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader
from highway.storage.segment.records import RecordBatch
from highway.storage.segment.segment import Segment
from tests.cli.data_directory import flip
from tests.harness.records import encode_records

START_MS = 1_790_000_000_000


def append(segment, count, epoch=1):
    """One frame of `count` records; returns its position."""
    data = encode_records([(b"highway/A1/telemetry", 1, 0, b"", b'{"reading": %d}' % n) for n in range(count)])
    return segment.append_frame(RecordBatch(segment.next_offset, count, START_MS, START_MS + count, data), epoch)


@pytest.fixture
def segment(tmp_path):
    segment = Segment.create(tmp_path, FileSystem(), SegmentHeader(b"\1" * 16, 0, START_MS, 1, salt=7))
    yield segment
    segment.close()


def check(segment):
    return check_segment(Segment.open_sealed(segment.path, FileSystem()))


def test_a_check_returns_all_frames(segment):
    append(segment, 10)
    append(segment, 20)
    segment.seal()
    found = check(segment)
    assert [frame.record_count for frame in found.frames.values()] == [10, 20]
    assert min(found.frames) == SEGMENT_HEADER_BYTES
    assert found.damaged == []


def test_a_torn_end_is_a_damaged_range_up_to_the_end_of_the_file(segment):
    append(segment, 10)
    position = append(segment, 10)
    with segment.path.open("r+b") as file:
        file.truncate(segment.length - 3)
    found = check(segment)
    (damage,) = found.damaged
    assert (len(found.frames), damage.position, damage.end_position) == (1, position, found.size)


def test_damage_in_the_middle_has_its_exact_range(segment):
    append(segment, 10)
    position = append(segment, 10)
    end = append(segment, 10)
    flip(segment.path, end - 1)
    found = check(segment)
    (damage,) = found.damaged
    assert (damage.position, damage.end_position, damage.from_offset, damage.to_offset) == (position, end, 10, 20)
    assert len(found.frames) == 2


def test_a_damaged_header_costs_nothing_while_a_copy_is_intact(segment):
    append(segment, 10)
    segment.seal()
    for damaged in (20, HEADER_COPY_BYTES + 20):
        flip(segment.path, damaged)
        found = check(segment)
        assert len(found.frames) == 1
        assert found.header_damaged
    segment.path.with_suffix(".idx").unlink()
    assert "header is damaged" in check(segment).damaged[0].reason
