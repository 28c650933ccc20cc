import struct

from crc32c import crc32c

from highway.storage.segment.format import FRAME_HEADER_BYTES, encode_frame
from highway.storage.segment.records import RecordBatch
from highway.storage.segment.scan import FrameWalk
from tests.harness.records import encode_records, scan

SALT = 99


def frame(base_offset, *, count=1, epoch=1, payload=b"x", now=5) -> bytes:
    data = encode_records([(b"t", 0, 0, b"", payload)] * count)
    return b"".join(encode_frame(RecordBatch(base_offset, count, now, now, data), epoch, SALT, codec=0)[1:])


def old_frame(base_offset, times) -> bytes:
    """A frame of an earlier version, with records of version 2."""
    bodies = [b"\x02\x01t" + struct.pack(">q", at) + b"old" for at in times]
    data = b"".join(struct.pack(">I", len(body)) + body for body in bodies)
    fixed = struct.pack(">2sBiqII", b"\xca\xfe", 0, len(times), base_offset, len(data), len(data))
    return fixed + struct.pack(">I", crc32c(data, crc32c(fixed[2:], SALT))) + data


def walk(content: bytes, *, next_offset=0, epoch=0, verify=True, reads=None) -> FrameWalk:
    def read(length, position):
        if reads is not None:
            reads.append((position, length))
        return content[position : position + length]

    return FrameWalk(
        read, len(content), SALT, position=0, next_offset=next_offset, epoch=epoch, path="p", verify=verify
    )


def damage(content: bytes, at: int) -> bytes:
    return content[:at] + bytes([content[at] ^ 0xFF]) + content[at + 1 :]


def test_offsets_and_epochs_may_skip_values():
    frames = walk(frame(0, count=3) + frame(3) + frame(65_536, epoch=2))
    result = scan(frames)
    assert not result.damaged
    assert (len(result.frames), frames.next_offset, frames.epoch) == (3, 65_537, 2)


def test_a_walk_ends_quickly_if_a_shorter_copy_has_replaced_the_file():
    reads = []
    frames = walk(frame(0), reads=reads)
    frames.length = 100_000
    assert len(scan(frames).frames) == 1
    assert len(reads) < 10


def test_offsets_may_not_decrease():
    content = frame(0, count=3) + frame(2)
    result = scan(walk(content))
    assert result.damaged[0].reason == "frame offset 2, expected 3 or higher"


def test_epochs_may_not_decrease():
    result = scan(walk(frame(0, epoch=2) + frame(1, epoch=1)))
    assert result.damaged[0].reason == "frame epoch 1, expected 2 or higher"
    assert not scan(walk(frame(0), epoch=2)).frames


def test_a_frame_that_exceeds_the_file_is_damaged():
    result = scan(walk(frame(0) + frame(1, payload=b"y" * 100)[:-1]))
    assert "left" in result.damaged[0].reason
    assert result.damaged[0].to_offset == 2  # the intact header names the lost offsets


def test_many_small_frames_are_read_together():
    reads = []
    assert len(scan(walk(b"".join(frame(offset) for offset in range(1000)), reads=reads)).frames) == 1000
    assert len(reads) == 1


def test_payloads_are_not_read_without_verification():
    reads = []
    content = b"".join(frame(offset, payload=b"y" * 300_000) for offset in range(3))
    result = scan(walk(content, verify=False, reads=reads))
    positions = list(result.frames)
    assert not result.damaged
    length = len(frame(0, payload=b"y" * 300_000))
    assert positions == [0, length, 2 * length]
    assert [position for position, _ in reads] == positions


def test_the_range_between_intact_frames_is_reported():
    first = frame(0)
    content = first + frame(1, count=2) + frame(3)
    for at in range(len(first), len(first) + len(frame(1, count=2))):
        frames = walk(damage(content, at))
        result = scan(frames)
        (lost,) = result.damaged
        assert (lost.position, lost.end_position) == (len(first), len(content) - len(frame(3)))
        assert (lost.from_offset, lost.to_offset) == (1, 3)
        assert (len(result.frames), frames.next_offset) == (2, 4)


def test_damage_before_unused_offsets_does_not_include_them():
    content = damage(frame(0) + frame(65_536), FRAME_HEADER_BYTES)
    (lost,) = scan(walk(content)).damaged
    assert (lost.from_offset, lost.to_offset) == (0, 1)


def test_two_adjacent_damaged_frames_are_reported_together():
    one = frame(0, count=2)
    content = damage(damage(one + frame(2) + frame(3), len(one) - 1), len(one))
    (lost,) = scan(walk(content)).damaged
    assert (lost.from_offset, lost.to_offset) == (0, 3)


def test_a_frame_is_found_if_its_magic_spans_two_reads():
    content = b"\0" * (1024 * 1024) + frame(0)  # the search starts at 1 and reads 1 MiB at once
    frames = walk(content)
    assert (len(scan(frames).frames), frames.next_offset) == (1, 1)


def test_frames_of_an_earlier_version_have_the_times_of_their_records():
    content = frame(0) + old_frame(1, [70, 90]) + frame(3, now=95)
    frames = walk(content, verify=False)
    result = scan(frames)
    assert not result.damaged
    assert [(header.min_ms, header.max_ms) for header in result.frames.values()] == [(5, 5), (70, 90), (95, 95)]
    assert frames.epoch == 1


def test_a_damaged_frame_of_an_earlier_version_is_noticed():
    content = old_frame(0, [1]) + old_frame(1, [2]) + frame(2)
    result = scan(walk(damage(content, 40), verify=False))
    (lost,) = result.damaged
    assert (lost.from_offset, lost.to_offset) == (0, 2)


def test_a_walk_yields_the_damage_before_a_frame():
    lost, found = walk(damage(frame(0), 0) + frame(1))
    assert (lost.reason, lost.to_offset) == ("frame magic 35fe, expected cafe", 1)
    assert found.base_offset == 1


def test_an_empty_file_is_intact():
    assert scan(walk(b"")) == ({}, [])
