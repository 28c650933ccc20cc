"""The broker's durable state as keys and values, and its snapshots.

The state has sessions, subscriptions, positions, retained messages and QoS 2 packet ids. It is kept in memory, and its
changes are in the journal. A snapshot is a file with the whole state, `meta/<entry, 20 digits>.snap`. Its name is the
number of the first journal entry that it doesn't cover:

      0       8      12      16        24       32
     +-------+------+-------+---------+--------+- - - - - - - - - - - - - - - - - - - - - - -+-------+
     | magic | form.| flags | entry   | count  | count times: key length u32, value length   | crc32c|
     |  8 B  | u32  | u32   | u64     | u64    | u32, key, value                             | u32   |
     +-------+------+-------+---------+--------+- - - - - - - - - - - - - - - - - - - - - - -+-------+

The newest two snapshots are kept. The newest one has a copy, `meta/<entry, 20 digits>.copy`, because after the journal
has been recycled the sessions are stored nowhere else.
"""

import logging
import struct
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import chain
from pathlib import Path

from crc32c import crc32c

from highway.errors import CorruptionError
from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.small_files import numbered, numbers_of, read_file, replace_file
from highway.stored_keys import Trait, prefixes_with

from .packed_values import PackedValues

_MAGIC = b"HWMETA\r\n"
_FORMAT = 1
_HEADER = struct.Struct(">8sIIQQ")
_LENGTHS = struct.Struct(">II")
_CRC_BYTES = 4
_KIND_BYTES = 2
_KEPT_SNAPSHOTS = 2
_PART_BYTES = 256 * 1024  # written at once; encoding a whole snapshot would take four times its size in memory
COPY_SUFFIX = ".copy"
SNAPSHOT_SUFFIX = ".snap"

_logger = logging.getLogger(__name__)


class Meta:
    """The current state. Only the loop thread uses it, and only Storage changes it.

    Keys of one kind begin with the same two bytes, such as `s/`. Each kind has a dict of its own, so that reading all
    keys of one kind doesn't take longer when there are many others. The kinds that every session has are compressed.
    """

    __slots__ = ("_kinds",)

    def __init__(self, values: dict[bytes, bytes] | None = None) -> None:
        self._kinds: defaultdict[bytes, dict[bytes, bytes] | PackedValues] = defaultdict(dict)
        self.update((values or {}).items())
        for start in prefixes_with(Trait.PACKED):
            self._kinds[start] = PackedValues(self._kinds[start].items())

    def get(self, key: bytes) -> bytes | None:
        kind = self._kinds.get(key[:_KIND_BYTES])
        return None if kind is None else kind.get(key)

    def items(self, prefix: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        if len(prefix) == _KIND_BYTES:
            return iter(list(self._kinds.get(prefix, {}).items()))
        kinds = [kind for start, kind in self._kinds.items() if start.startswith(prefix[:_KIND_BYTES])]
        return iter([item for kind in kinds for item in kind.items() if item[0].startswith(prefix)])

    def copy(self) -> "Meta":
        """Return a copy, which another thread may read. Unlike `items`, it makes no object for each key."""
        other = Meta()
        other._kinds.update({start: kind.copy() for start, kind in self._kinds.items()})
        return other

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield all keys and values, which must not change meanwhile."""
        return chain.from_iterable(kind.items() for kind in self._kinds.values())

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def apply(self, key: bytes, value: bytes | None) -> None:
        """Set `key`, or delete it if `value` is None. Only for Storage, which also writes the change to the journal."""
        self.update([(key, value)])

    def update(self, puts: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Make several changes in order, like `apply`."""
        for key, value in puts:
            kind = self._kinds[key[:_KIND_BYTES]]
            if value is None:
                kind.pop(key, None)
            else:
                kind[key] = value


def snapshot_path(directory: Path, entry: int) -> Path:
    """Return the path of the snapshot that covers all journal entries before `entry`."""
    return directory / numbered(entry, SNAPSHOT_SUFFIX)


def _encode(items: Iterable[tuple[bytes, bytes]], count: int, entry: int) -> Iterator[bytes]:
    """Yield a snapshot in parts."""
    part = bytearray(_HEADER.pack(_MAGIC, _FORMAT, 0, entry, count))
    checksum = 0
    for key, value in items:
        part += _LENGTHS.pack(len(key), len(value))
        part += key
        part += value
        if len(part) >= _PART_BYTES:
            checksum = crc32c(part, checksum)
            yield bytes(part)
            part.clear()
    yield bytes(part) + crc32c(part, checksum).to_bytes(_CRC_BYTES, "big")


def write_snapshot(filesystem: FileSystem, directory: Path, items: Iterable[tuple[bytes, bytes]], entry: int) -> None:
    """Write and sync a snapshot that covers all journal entries before `entry`; delete all but the newest two."""
    if isinstance(items, Iterator):
        items = list(items)  # they are counted, and encoded twice
    count = sum(1 for _ in items)
    target = snapshot_path(directory, entry)
    copy = target.with_suffix(COPY_SUFFIX)
    replace_file(filesystem, copy, _encode(items, count, entry))
    replace_file(filesystem, target, _encode(items, count, entry))
    for _, path in list_snapshots(filesystem, directory)[:-_KEPT_SNAPSHOTS]:
        filesystem.unlink(path)
    for earlier in numbers_of(filesystem.listdir(directory), COPY_SUFFIX):
        if earlier < entry:
            filesystem.unlink(directory / numbered(earlier, COPY_SUFFIX))


def list_snapshots(filesystem: FileSystem, directory: Path) -> list[tuple[int, Path]]:
    """Return (entry, path) of the snapshots, oldest first."""
    entries = numbers_of(filesystem.listdir(directory), SNAPSHOT_SUFFIX)
    return [(entry, snapshot_path(directory, entry)) for entry in entries]


def parse_snapshot(data: bytes, path: str) -> tuple[int, dict[bytes, bytes]]:
    """Return the (entry, values) of a snapshot; raises CorruptionError if it is damaged."""
    if len(data) < _HEADER.size + _CRC_BYTES:
        raise CorruptionError(
            path, 0, f"snapshot of {len(data)} B; it must have at least {_HEADER.size + _CRC_BYTES} B"
        )
    end = len(data) - _CRC_BYTES
    if crc32c(memoryview(data)[:end]) != int.from_bytes(data[end:], "big"):
        raise CorruptionError(path, end, "the snapshot's checksum is wrong")
    magic, file_format, flags, entry, count = _HEADER.unpack_from(data)
    if magic != _MAGIC or file_format != _FORMAT or flags:
        raise CorruptionError(path, 0, f"expected format {_FORMAT}, got magic {magic!r}, {file_format}, flags {flags}")
    values = {}
    position = _HEADER.size
    for _ in range(count):
        if position + _LENGTHS.size > end:
            break
        key_length, value_length = _LENGTHS.unpack_from(data, position)
        middle = position + _LENGTHS.size + key_length
        values[data[position + _LENGTHS.size : middle]] = data[middle : middle + value_length]
        position = middle + value_length
    if position != end or len(values) != count:
        raise CorruptionError(path, position, f"the snapshot's {count} entries don't fill its {end} B")
    return entry, values


def load_snapshot(filesystem: FileSystem, path: Path) -> tuple[int, dict[bytes, bytes]]:
    """Return the (entry, values) of a snapshot, or of its copy if the snapshot is damaged or unreadable.

    Raises CorruptionError if both are damaged, and OSError if one can't be read and the other doesn't help.
    """
    try:
        return parse_snapshot(read_file(filesystem, path), str(path))
    except (CorruptionError, OSError) as error:
        copy = path.with_suffix(COPY_SUFFIX)
        try:
            found = parse_snapshot(read_file(filesystem, copy), str(copy))
        except (FileNotFoundError, CorruptionError):
            raise error from None
        _logger.error("snapshot damaged; using its copy: %s", error)
        return found
