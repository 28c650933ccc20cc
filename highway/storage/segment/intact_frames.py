"""Finding the intact frames in a part of a segment, without reading the rest of it."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile

from highway.errors import CorruptionError
from highway.storage.gaps import join_ranges

from .format import FrameHeader
from .scan import NO_END, FrameWalk
from .segment import Segment

_FIRST_STEP_BYTES = 512


def frames_between(segment: Segment, start: int, end: int) -> Iterator[tuple[int, FrameHeader]]:
    """Yield (position, header) of the intact frames between two positions, which may be inside of frames."""
    try:
        header = segment.header
    except CorruptionError:
        return  # no frame can be verified without the checksum salt in the segment header
    walk = FrameWalk(segment.pread, end, header.salt, max(start, header.length), segment.base_offset)
    for found in walk:
        if isinstance(found, FrameHeader):
            yield walk.position - found.frame_length, found


def intact_frames(segment: Segment, from_offset: int = 0, to_offset: int = NO_END) -> list[FrameHeader]:
    """Return the intact frames that have offsets in [from_offset, to_offset)."""
    end = segment.file_size() if segment.sealed else segment.length
    start = _position_of(segment, from_offset)
    found = _last_frames(segment, end, from_offset) if start is None else frames_between(segment, start, end)
    frames = takewhile(lambda frame: frame.base_offset < to_offset, (frame for _, frame in found))
    return [frame for frame in frames if frame.end_offset > from_offset]


def segments_with(segments: Sequence[Segment], from_offset: int, to_offset: int) -> list[Segment]:
    """Return the segments of a log that may have offsets in this range."""
    ends = [*(segment.base_offset for segment in segments[1:]), NO_END]
    pairs = zip(segments, ends, strict=False)
    return [segment for segment, end in pairs if segment.base_offset < to_offset and end > from_offset]


def intact_ranges(segments: Sequence[Segment], from_offset: int, to_offset: int) -> list[tuple[int, int]]:
    """Read the frames of a log that have offsets in this range, and return the offsets of the intact ones."""
    ranges = []
    for segment in segments_with(segments, from_offset, to_offset):
        ranges += ranges_of(intact_frames(segment, from_offset, to_offset))
    return join_ranges(sorted(ranges))


def ranges_of(frames: Iterable[FrameHeader]) -> list[tuple[int, int]]:
    """Return the offset ranges that `frames` cover, merging adjacent ranges. The frames must be in offset order."""
    return join_ranges((frame.base_offset, frame.end_offset) for frame in frames)


def _position_of(segment: Segment, offset: int) -> int | None:
    """Return a file position at or before the frame that holds `offset`, or None without a usable index file."""
    if offset <= segment.base_offset:
        return 0
    try:
        index = segment.stored_index() if segment.sealed else None
    except CorruptionError:
        return None
    if index is None:
        return None
    entry = index.locate(offset)
    return index.region(entry)[0] if entry >= 0 else 0


def _last_frames(segment: Segment, end: int, offset: int) -> list[tuple[int, FrameHeader]]:
    """Return (position, header) for the last intact frames before `end`, going back at least to `offset`.

    The file is read backwards in doubling steps. That is cheaper than building an index, which scans the whole file.
    """
    found: list[tuple[int, FrameHeader]] = []
    start, step = end, _FIRST_STEP_BYTES
    while start > 0 and not (found and found[0][1].base_offset <= offset):
        start = max(start - step, 0)
        step *= 2
        found[:0] = frames_between(segment, start, found[0][0] if found else end)
    return found
