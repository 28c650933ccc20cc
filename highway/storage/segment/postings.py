"""Topic postings: the entries of a segment's index in which each topic name occurs.

With them a reader of few topics skips the other entries. `TopicPostings` grows with an active segment. `StoredPostings`
reads the index file of a sealed one, where the names are sorted and divided into blocks: see FORMAT.md.

Publishers choose the names, so the postings have limits. An entry with a name that didn't fit is *unlisted*, and every
reader reads it.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import accumulate
from operator import sub
from typing import TypeAlias

import zstandard
from crc32c import crc32c

from highway.errors import CorruptionError
from highway.matching import SEPARATOR, FilterSet, join_names, split_names
from highway.speedups import prefer_c

from .byte_order import from_big_endian, to_big_endian

# The limits of one segment. In memory a name takes at most about 170 B and twice its length, and a pair of name and entry 4 B.
MAX_NAMES = 262_144
MAX_NAME_BYTES = 1024
MAX_TEXT_BYTES = 24 * 1024 * 1024  # of all names together
MAX_PAIRS = 16 * 1024 * 1024

# An active segment is sealed at this many pairs, which also bounds the time to rebuild them after a crash. Each index
# file repeats the names, so a segment with many names gets more pairs.
_ENOUGH_PAIRS = 1024 * 1024
_ENOUGH_PAIRS_PER_NAME = 16

BLOCK_NAMES = 128
_READ_BYTES = 64 * 1024  # of names at a time, if a search needs several blocks
_WIDTHS = {1: "B", 2: "H", 4: "I"}

_HEAD = struct.Struct(
    ">"
    "I"  # entries of the index that are covered
    "I"  # blocks
    "I"  # length of the table of parts
    "I"  # its checksum
)
_CRC = struct.Struct(">I")
_HEAD_BYTES = _HEAD.size + _CRC.size
# The parts of the section. The names of each block follow, and then the lists of each block.
_FIRST_NAMES, _UNLISTED, _NAMES = range(3)


@prefer_c
class NameLists:
    """The ascending entries of each name. One thread may change them while others read them."""

    __slots__ = ("_lists",)

    def __init__(self) -> None:
        self._lists: dict[bytes, array[int]] = {}

    def create(self, name: bytes, entry: int, /) -> None:
        """Begin the list of a name with an entry, unless the name has a list."""
        self._lists.setdefault(name, array("I", (entry,)))

    def append(self, names: Collection[bytes], entry: int, /) -> tuple[int, set[bytes]]:
        """Append an entry to the list of each name, if it is above the last one there. Names may be repeated.

        Return how many lists grew, and the names without a list. If there is such a name, no list changes.
        The C version lets other threads run meanwhile.
        """
        distinct = set(names)
        if unknown := distinct.difference(self._lists):
            return 0, unknown
        growing = [entries for entries in map(self._lists.__getitem__, distinct) if entries[-1] < entry]
        for entries in growing:
            entries.append(entry)
        return len(growing), unknown

    def entries_from(self, name: bytes, first: int, /) -> bytes:
        """Return the entries of a name from `first` on, as the bytes of an `array("I")`; none if it has no list."""
        entries = self._lists.get(name)
        return b"" if entries is None else entries[bisect_left(entries, first) :].tobytes()

    def sorted_names(self) -> list[bytes]:
        """Return the names that have a list."""
        return sorted(self._lists)


class TopicPostings:
    """The postings of an active segment. One thread may add to them while others read them."""

    __slots__ = ("__weakref__", "_lists", "_names", "_pairs", "_text", "progress", "unlisted")

    def __init__(self) -> None:
        self._lists = NameLists()
        self._names = 0
        self._text = bytearray(SEPARATOR)  # the names in the order of arrival, as `join_names` returns them
        self._pairs = 0
        self.unlisted = array("I")
        # (calls of `add` that have ended, entry of the last one). Replaced as a whole, so that readers need no lock.
        self.progress = (0, -1)

    @property
    def is_large(self) -> bool:
        """Whether the segment should be sealed."""
        return self._pairs >= max(_ENOUGH_PAIRS, _ENOUGH_PAIRS_PER_NAME * self._names)

    def add(self, entry: int, topic_names: Collection[bytes]) -> None:
        """Add the topics of a frame in `entry`, which must be the last entry or a new one. Names may be repeated."""
        is_listed = self._pairs < MAX_PAIRS and self._list(entry, topic_names)
        if not is_listed and entry not in self.unlisted[-1:]:
            self.unlisted.append(entry)
        self.progress = (self.progress[0] + 1, entry)

    def _list(self, entry: int, topic_names: Collection[bytes]) -> bool:
        """Add an entry to the list of each name; return False at the first name that doesn't fit."""
        grown, unknown = self._lists.append(topic_names, entry)
        for name in unknown:
            if not self._has_room_for(name):
                return False
            self._lists.create(name, entry)
            self._text += name + SEPARATOR  # after `create`, because a reader looks up the names that it finds here
            self._names += 1
            self._pairs += 1
        if unknown:
            grown, _ = self._lists.append(topic_names, entry)
        self._pairs += grown
        return True

    def _has_room_for(self, name: bytes) -> bool:
        if self._names >= MAX_NAMES or len(self._text) >= MAX_TEXT_BYTES:
            return False
        return len(name) <= MAX_NAME_BYTES and SEPARATOR not in name

    def names_for(self, filters: FilterSet, searched: int = 0) -> tuple[list[bytes], int]:
        """Return the matching names, and `searched` for the next call.

        That call may leave out the names that this one has returned.
        """
        end = len(self._text)
        if not searched and not filters.has_wildcards and len(filters) <= self._names:
            names = [name for name in filters if self._lists.entries_from(name, 0)]
        else:
            names = filters.select(bytes(self._text[searched:end]))
        return names, end - len(SEPARATOR)

    def lists_of(self, names: Iterable[bytes], first: int = 0) -> Iterator[array[int]]:
        """Yield a copy of the entries from `first` on, for each name that has such entries."""
        for name in names:
            if entries := self._lists.entries_from(name, first):
                yield array("I", entries)

    def encode(self, entries: int) -> bytes:
        """Return the body of the index section; `entries` is the number of entries in the index."""
        names = self._lists.sorted_names()
        blocks = [names[start : start + BLOCK_NAMES] for start in range(0, len(names), BLOCK_NAMES)]
        compress = zstandard.ZstdCompressor(level=1).compress
        parts = [join_names(names[::BLOCK_NAMES]), to_big_endian(self.unlisted)]
        parts += [compress(join_names(block)) for block in blocks]
        parts += [_encode_lists(self.lists_of(block)) for block in blocks]
        ends = accumulate(map(len, parts))
        table = to_big_endian(array("I", [*ends, *map(crc32c, parts)]))
        head = _HEAD.pack(entries, len(blocks), len(table), crc32c(table))
        return b"".join([head, _CRC.pack(crc32c(head)), table, *parts])


class StoredPostings:
    """The postings in the index file of a sealed segment. Several threads may use one instance.

    It keeps only the head of the section in memory, because a log may have thousands of segments.
    """

    __slots__ = ("__weakref__", "_blocks", "_path", "_read", "_table", "entries")

    def __init__(self, read: Callable[[int, int], bytes], position: int, path: str) -> None:
        """`read(length, position)` reads the file. Raises CorruptionError if the head of the section is damaged."""
        self._read = read
        self._path = path
        data = read(_HEAD_BYTES, position)
        head = data[: _HEAD.size]
        if data[_HEAD.size :] != _CRC.pack(crc32c(head)):
            raise CorruptionError(path, position, "topic postings: wrong checksum of the head")
        self.entries, self._blocks, table_bytes, table_crc = _HEAD.unpack(head)
        if self._blocks > MAX_NAMES or table_bytes != 8 * (_NAMES + 2 * self._blocks):
            reason = f"topic postings: {self._blocks} blocks with a table of {table_bytes} B: out of range"
            raise CorruptionError(path, position, reason)
        self._table = (position + _HEAD_BYTES, table_bytes, table_crc)

    def lists_of(self, filters: FilterSet) -> Iterator[Iterable[int]]:
        """Yield the unlisted entries, and those of each matching name; raises CorruptionError at a damaged part."""
        parts = _Parts(self._read, self._path, *self._table)
        first_names = split_names(parts.read(_FIRST_NAMES))
        yield from_big_endian("I", parts.read(_UNLISTED))
        decompress = zstandard.ZstdDecompressor().decompress
        blocks = _blocks_for(filters, first_names)
        for block in sorted(blocks):
            text = decompress(parts.read(_NAMES + block, ahead=block + 1 in blocks))
            matching = filters.select(text, blocks[block])
            if matching:
                names = split_names(text)
                lists = parts.read(_NAMES + self._blocks + block)
                yield from _decode_lists(lists, len(names), [bisect_left(names, name) for name in matching])


Postings: TypeAlias = TopicPostings | StoredPostings


class _Parts:
    """The parts of stored postings, for one search.

    The head has the checksum of the table, and the table those of the parts. So a search also notices if another file
    has replaced the one whose head was read.
    """

    def __init__(self, read: Callable[[int, int], bytes], path: str, position: int, length: int, crc: int) -> None:
        self._read = read
        self._path = path
        self._start = position + length
        table = from_big_endian("I", self._checked(read(length, position), crc, position))
        count = len(table) // 2
        self._ends, self._checksums = table[:count], table[count:]
        self._buffer = b""
        self._buffer_at = 0

    def read(self, part: int, *, ahead: bool = False) -> bytes:
        """Return a part. With `ahead`, also read the next ones, because each read has to open the file."""
        start = self._ends[part - 1] if part else 0
        length = self._ends[part] - start
        position = self._start + start
        at = position - self._buffer_at
        if not length or 0 <= at <= len(self._buffer) - length:
            data = self._buffer[at : at + length]
        elif ahead:
            self._buffer = self._read(max(length, _READ_BYTES), position)
            self._buffer_at = position
            data = self._buffer[:length]
        else:
            data = self._read(length, position)
        return self._checked(data, self._checksums[part], position)

    def _checked(self, data: bytes, crc: int, position: int) -> bytes:
        if crc32c(data) != crc:
            raise CorruptionError(self._path, position, "topic postings: wrong checksum")
        return data


def _blocks_for(filters: FilterSet, first_names: Sequence[bytes]) -> dict[int, list[bytes] | None]:
    """Return the blocks that may have a matching name, each with the filters that reach it; None stands for all."""
    # Finding the blocks of a filter takes as long as testing a few names.
    if 4 * len(filters) > len(first_names) * BLOCK_NAMES:
        return dict.fromkeys(range(len(first_names)))
    blocks: dict[int, list[bytes] | None] = {}
    for (lowest, highest), reaching in filters.ranges.items():
        first = max(bisect_right(first_names, lowest) - 1, 0)
        for block in range(first, bisect_right(first_names, highest)):
            others = blocks.get(block, [])
            if others is not None and len(others) + len(reaching) <= filters.FEW:
                blocks[block] = others + reaching
            else:
                blocks[block] = None
    return blocks


@prefer_c
def encode_entries(entries: array[int], /) -> bytes:
    """Return the stored form of the ascending entries of one name: a width in bytes, and their distances."""
    distances = [entries[0], *map(sub, entries[1:], entries)]
    largest = max(distances)
    width = 1 if largest < 1 << 8 else 2 if largest < 1 << 16 else 4
    return bytes((width,)) + to_big_endian(array(_WIDTHS[width], distances))


def _encode_lists(lists: Iterable[array[int]]) -> bytes:
    encoded = list(map(encode_entries, lists))
    ends = array("I", accumulate(map(len, encoded)))
    return to_big_endian(ends) + b"".join(encoded)


def _decode_lists(data: bytes, count: int, wanted: Iterable[int]) -> Iterator[Iterable[int]]:
    """Yield the lists with the numbers `wanted`, of the `count` lists in `data`."""
    lists_at = 4 * count
    bounds = [0, *from_big_endian("I", data[:lists_at])]
    for number in wanted:
        encoded = data[lists_at + bounds[number] : lists_at + bounds[number + 1]]
        yield accumulate(from_big_endian(_WIDTHS[encoded[0]], encoded[1:]))
