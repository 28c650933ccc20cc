"""The sparse index of one segment, which maps offsets and timestamps to file positions.

Each index *entry* covers one frame, or several small frames. In memory, the entries are three parallel arrays: base
offset, position and maximum timestamp. Commit times never decrease within a log, so binary search works for both
offsets and times. A sealed segment stores its index in `<base offset, 20 digits>.idx`. The entries can always be
rebuilt from the frame headers.

The file ends with the topic postings, which list the entries that contain each topic. The earlier sections have their
own checksum, so they can be verified without reading the postings. Rebuilding the postings requires reading all frames.
"""

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection

from crc32c import crc32c

from highway.errors import CorruptionError

from .byte_order import from_big_endian, to_big_endian
from .format import HEADER_COPY_BYTES, SEGMENT_HEADER_BYTES, FrameHeader
from .postings import Postings, StoredPostings, TopicPostings

# Consecutive small frames share one index entry, up to these limits, which keeps the index small. An entry therefore
# covers either a single frame or at most 4 KiB.
INDEX_INTERVAL_BYTES = 4096
INDEX_INTERVAL_RECORDS = 1024

INDEX_MAGIC = b"\x89HWYIDX\n"
INDEX_VERSION = 1

_SECTION_TOTALS = 1
_SECTION_ENTRIES = 2
_SECTION_POSTINGS = 3
_SECTION_FRONT = 4  # the checksum over everything before this section
_SECTION_VERSION = 1
# Version 1 postings are ignored, because they store hashes instead of topic names, and may omit frames.
_POSTINGS_VERSION = 2

_FRONT_BYTES = 64 * 1024  # the size of the first read of an index file, which is enough for 2,600 entries

_FILE = struct.Struct(
    ">"
    "8s"  # magic
    "H"  # version
    "H"  # number of sections
)
_SECTION = struct.Struct(
    ">"
    "H"  # kind
    "H"  # format version of the section
    "I"  # length of the body
)
_TOTALS = struct.Struct(
    ">"
    "Q"  # length of the segment that the index covers
    "Q"  # offset after the last record
    "Q"  # frames
    "Q"  # records
    "Q"  # uncompressed size of the records
    "q"  # min timestamp, ms
    "q"  # max timestamp, ms
)
_CRC = struct.Struct(">I")
# The file positions of the bodies of the totals section and the entries section, which always come first.
_TOTALS_AT = _FILE.size + HEADER_COPY_BYTES + _SECTION.size
_ENTRIES_AT = _TOTALS_AT + _TOTALS.size + _SECTION.size


class SparseIndex:
    """A segment's index entries, in file order, and its totals. One thread may add frames while others read."""

    def __init__(self, end_position: int = SEGMENT_HEADER_BYTES, end_offset: int = 0) -> None:
        self._offsets = array("q")
        self._positions = array("q")
        self._max_ms = array("q")
        self._entry_records = 0  # the number of records that the last index entry covers
        self.end_position = end_position  # the file position after the last frame
        self.end_offset = end_offset  # the offset after the last record
        self.frames = 0
        self.records = 0
        self.raw_bytes = 0  # the uncompressed size of all records
        self.min_ms = 0  # the commit time of the first record; 0 while there are no frames
        self.last_ms = 0  # the largest commit time so far
        # The index entries that contain each topic; None if this must be rebuilt from the frames.
        self.topics: Postings | None = None

    def add(self, header: FrameHeader, position: int, topics: Collection[bytes] = ()) -> None:
        """Index the segment's next frame, which starts at `position`.

        The frame's `topics` are recorded only if the topic postings (`self.topics`) are in memory.
        """
        end_position = position + header.frame_length
        last_ms = max(self.last_ms, header.max_ms) if self.frames else header.max_ms
        shares_entry = (
            bool(self._positions)
            and end_position - self._positions[-1] <= INDEX_INTERVAL_BYTES
            and self._entry_records + header.record_count <= INDEX_INTERVAL_RECORDS
        )
        if isinstance(self.topics, TopicPostings):
            # Add the topics before a reader can see the frame, otherwise the reader would skip it.
            self.topics.add(len(self._offsets) - shares_entry, topics)
        if shares_entry:
            self._max_ms[-1] = last_ms
            self._entry_records += header.record_count
        else:
            # Append to `_offsets` last. Readers take no lock, and may use an entry as soon as it appears in `_offsets`.
            self._positions.append(position)
            self._max_ms.append(last_ms)
            self._offsets.append(header.base_offset)
            self._entry_records = header.record_count
        if not self.frames:
            self.min_ms = header.min_ms
        self.end_position = end_position
        self.end_offset = header.end_offset
        self.last_ms = last_ms
        self.frames += 1
        self.records += header.record_count
        self.raw_bytes += header.uncompressed_length

    def __len__(self) -> int:
        return len(self._offsets)

    @property
    def start_position(self) -> int:
        """The position of the first frame."""
        return self._positions[0] if self._offsets else self.end_position

    def locate(self, offset: int) -> int:
        """Return the index entry that may contain `offset`, or -1 if `offset` is below the first entry."""
        return bisect_right(self._offsets, offset) - 1

    def locate_time(self, timestamp_ms: int) -> int:
        """Return the first entry with a record committed at or after `timestamp_ms`; `len(self)` if there is none."""
        return bisect_left(self._max_ms, timestamp_ms, 0, len(self._offsets))

    def locate_position(self, position: int) -> int:
        """Return the entry whose bytes include `position`; -1 if it is before the first entry."""
        return bisect_right(self._positions, position, 0, len(self._offsets)) - 1

    def region(self, entry: int) -> tuple[int, int]:
        """Return (start, end) of an entry's frames in the file; the range may include damaged bytes between frames."""
        end = self.end_position
        if entry + 1 < len(self._offsets):
            end = self._positions[entry + 1]
        return self._positions[entry], end

    def offset_of(self, entry: int) -> int:
        return self._offsets[entry]

    def encode(self, segment_header: bytes) -> bytes:
        """Return the content of the index file, with a copy of the segment's header.

        The copy shows whether the index belongs to the segment. It also preserves the salt, which is needed to check
        any frame, in case the header in the segment is damaged.
        """
        postings = self.topics if isinstance(self.topics, TopicPostings) else None
        totals = (
            self.end_position,
            self.end_offset,
            self.frames,
            self.records,
            self.raw_bytes,
            self.min_ms,
            self.last_ms,
        )
        arrays = b"".join(map(to_big_endian, (self._offsets, self._positions, self._max_ms)))
        data = _FILE.pack(INDEX_MAGIC, INDEX_VERSION, 3 if postings is None else 4) + segment_header[:HEADER_COPY_BYTES]
        data += _section(_SECTION_TOTALS, _TOTALS.pack(*totals)) + _section(_SECTION_ENTRIES, arrays)
        data += _section(_SECTION_FRONT, _CRC.pack(crc32c(data)))
        if postings is not None:
            data += _section(_SECTION_POSTINGS, postings.encode(len(self)), _POSTINGS_VERSION)
        return data + _CRC.pack(crc32c(data))

    @classmethod
    def load(cls, read: Callable[[int, int], bytes], size: int, path: str) -> tuple[bytes, SparseIndex]:
        """Read an index file; return the copy of the segment's header, and the index.

        `read(length, position)` must read from the index file. The index keeps that function, to read the topic
        postings when a topic is looked up. Raises CorruptionError if a section before the postings is damaged.
        """
        data = read(min(size, _FRONT_BYTES), 0)
        if len(data) < _ENTRIES_AT or _FILE.unpack_from(data)[:2] != (INDEX_MAGIC, INDEX_VERSION):
            raise CorruptionError(path, 0, f"no index of version {INDEX_VERSION}")
        end = _ENTRIES_AT + _SECTION.unpack_from(data, _ENTRIES_AT - _SECTION.size)[2]
        front_end = end + _SECTION.size + _CRC.size
        if len(data) < front_end <= size:
            data += read(front_end - len(data), len(data))
        if data[end:front_end] != _section(_SECTION_FRONT, _CRC.pack(crc32c(data[:end]))):
            raise CorruptionError(path, 0, "no valid checksum over the first sections of the index")
        totals = _TOTALS.unpack_from(data, _TOTALS_AT)
        index = cls(*totals[:2])
        _, _, index.frames, index.records, index.raw_bytes, index.min_ms, index.last_ms = totals
        numbers = from_big_endian("q", data[_ENTRIES_AT:end])
        count = len(numbers) // 3
        index._offsets, index._positions, index._max_ms = (numbers[at * count : (at + 1) * count] for at in range(3))
        index.topics = _postings(read, front_end, path, count)
        return data[_FILE.size : _TOTALS_AT - _SECTION.size], index

    @classmethod
    def decode(cls, data: bytes, path: str) -> tuple[bytes, SparseIndex]:
        """Like `load`, but take the whole index file as `data`. Raises CorruptionError if any byte is damaged."""
        if data[-_CRC.size :] != _CRC.pack(crc32c(data[: -_CRC.size])):
            raise CorruptionError(path, len(data), "the checksum of the index is wrong")
        return cls.load(lambda length, position: data[position : position + length], len(data), path)


def _section(kind: int, body: bytes, version: int = _SECTION_VERSION) -> bytes:
    return _SECTION.pack(kind, version, len(body)) + body


def _postings(read: Callable[[int, int], bytes], position: int, path: str, entries: int) -> StoredPostings | None:
    """Return the postings in the section at `position`; None if they can't be used and have to be rebuilt."""
    head = read(_SECTION.size, position)
    if len(head) < _SECTION.size or _SECTION.unpack(head)[:2] != (_SECTION_POSTINGS, _POSTINGS_VERSION):
        return None
    try:
        postings = StoredPostings(read, position + _SECTION.size, path)
    except CorruptionError:
        return None
    return postings if postings.entries == entries else None
