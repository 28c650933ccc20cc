"""Find the sealed files that earlier backups already have, so that a new backup can hard-link to those copies.

Each copy is compared with the broker's file byte by byte. Comparing sizes and dates would be faster, but a damaged copy
would pass into every later backup, and damage of the broker's file would go unreported. If the two differ, the earlier
backup's manifest shows which one has changed: compaction and erasure rewrite the broker's file, and are no damage.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from crc32c import crc32c

from highway.errors import StorageError
from highway.storage.disk.file_copies import Copied, checksum_of
from highway.storage.disk.filesystem import DISK, opened

from .manifest import BackupFile, read_manifest

HEAD_BYTES = 128  # the first bytes of a segment, an index or a journal file, which include its salt
_CHUNK_BYTES = 1024 * 1024


class EarlierCopy(NamedTuple):
    """A file of an earlier backup that had the same bytes as the broker's file when they were compared."""

    backup: Path
    path: Path
    head: bytes
    content: Copied


@dataclass(slots=True)
class EarlierCopies:
    """The result of comparing sealed files with earlier backups."""

    identical: dict[Path, EarlierCopy] = field(default_factory=dict)  # keyed by the broker's file
    damaged: list[Path] = field(default_factory=list)  # copies that are unreadable, or fail their manifest

    @property
    def identical_bytes(self) -> int:
        return sum(copy.content.bytes for copy in self.identical.values())

    @property
    def backups(self) -> set[Path]:
        """The backups that must stay until the links are created."""
        return {copy.backup for copy in self.identical.values()}


def find_earlier_copies(
    directory: Path, sealed: Iterable[Path], backups: Iterable[Path], on_bytes: Callable[[int], None]
) -> EarlierCopies:
    """Compare each `sealed` file of a data directory with its copy in the first of `backups` that has one."""
    found = EarlierCopies()
    for backup, listed in _candidates(directory, sealed, backups):
        source = directory / listed.path
        path = backup / listed.path
        copy = _compare(source, backup, path)
        if copy is not None and listed.describes(copy.content):
            found.identical[source] = copy
        elif not _is_intact(path, listed):
            found.damaged.append(path)
        on_bytes(listed.bytes)
    return found


def _candidates(directory: Path, sealed: Iterable[Path], backups: Iterable[Path]) -> Iterator[tuple[Path, BackupFile]]:
    """Yield at most one backup and manifest entry for each sealed file."""
    wanted = {str(path.relative_to(directory)) for path in sealed}
    for backup in backups:
        for listed in _files_of(backup):
            if listed.path in wanted and _may_be_copy(directory, backup, listed):
                wanted.remove(listed.path)
                yield backup, listed


def _files_of(backup: Path) -> list[BackupFile]:
    try:
        return read_manifest(DISK, backup).files
    except OSError, StorageError:  # the operator has just moved or deleted the backup
        return []


def _may_be_copy(directory: Path, backup: Path, listed: BackupFile) -> bool:
    source = directory / listed.path
    with suppress(OSError):  # a copy that can't be read is a candidate, so that it is reported
        # A backup that was started by hand may link to the broker's own file, which is no protection against damage.
        if source.samefile(backup / listed.path):
            return False
    try:
        return source.stat().st_size == listed.bytes
    except FileNotFoundError:  # retention has just deleted the file
        return False


def _compare(source: Path, backup: Path, path: Path) -> EarlierCopy | None:
    """Describe the copy at `path`. Return None if it differs from `source`, or if either file can't be read."""
    with suppress(OSError), opened(DISK, source) as source_fd, opened(DISK, path) as copy_fd:
        DISK.drop_cache(path)  # the page cache could hide damage on the medium
        size = DISK.size(source_fd)
        if DISK.size(copy_fd) != size:
            return None
        crc = 0
        for position in range(0, size, _CHUNK_BYTES):
            chunk = DISK.pread(source_fd, _CHUNK_BYTES, position)
            if chunk != DISK.pread(copy_fd, _CHUNK_BYTES, position):
                return None
            crc = crc32c(chunk, crc)
        return EarlierCopy(backup, path, DISK.pread(source_fd, HEAD_BYTES, 0), Copied(size, crc))
    return None


def _is_intact(path: Path, listed: BackupFile) -> bool:
    try:
        return listed.describes(checksum_of(DISK, path, lambda _: None))
    except OSError, StorageError:
        return False
