"""The quarantine: copies of the bytes and files that recovery removes, so that an operator can examine them.

Files in the quarantine are never deleted. When it is full, no copies are added, and a log line says what wasn't kept.
Whole files are always kept, because moving them takes no space.
"""

import contextlib
import errno
import logging
from itertools import count
from pathlib import Path

from highway.errors import CorruptionError
from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.small_files import file_size, read_file, replace_file

_MAX_BYTES = 256 * 1024 * 1024  # limit for the total size of the quarantine directory
# Any power cut may tear the end of the journal, so such bytes are kept only while the quarantine has fewer files.
_MAX_TORN_FILES = 100

_logger = logging.getLogger(__name__)


class Quarantine:
    """The directory `quarantine/`."""

    def __init__(self, filesystem: FileSystem, directory: Path) -> None:
        self._filesystem = filesystem
        self._directory = directory

    def keep(self, path: Path, position: int, data: bytes) -> bool:
        """Save a copy of bytes that are about to be removed from `path`; the same bytes are saved only once.

        Return False if the quarantine or the disk is full. Recovery then continues without the copy; a command should
        stop.
        """
        target = self._directory / f"{path.parent.name}-{path.name}-{position}"
        if self._filesystem.exists(target):
            with contextlib.suppress(OSError, CorruptionError):
                if read_file(self._filesystem, target) == data:
                    return True
            target = target.with_name(f"{target.name}-{len(self._filesystem.listdir(self._directory))}")
        if not data:
            return True
        if self._used() + len(data) > _MAX_BYTES:
            _logger.warning(
                "quarantine full; removed bytes aren't kept: path=%s position=%d bytes=%d", path, position, len(data)
            )
            return False
        try:
            replace_file(self._filesystem, target, data)
        except OSError as error:
            _logger.warning(
                "can't write to the quarantine; removed bytes aren't kept: path=%s position=%d bytes=%d error=%s",
                path,
                position,
                len(data),
                error,
            )
            return False
        return True

    def keep_torn(self, path: Path, position: int, data: bytes) -> None:
        """Like `keep`, for a write that a power cut has interrupted."""
        if len(self._filesystem.listdir(self._directory)) < _MAX_TORN_FILES:
            self.keep(path, position, data)
        else:
            _logger.info("quarantine has many files; torn bytes aren't kept: path=%s bytes=%d", path, len(data))

    def move(self, path: Path) -> None:
        """Move a whole file to the quarantine; if that is on another file system, rename it in its directory."""
        try:
            target = self._rename(path, self._directory, f"{path.parent.name}-{path.name}")
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            target = self._rename(path, path.parent, f"{path.name}-quarantine")
        self._filesystem.sync_dir(target.parent)
        self._filesystem.sync_dir(path.parent)
        _logger.warning("file moved to the quarantine: path=%s target=%s", path, target)

    def _rename(self, path: Path, directory: Path, name: str) -> Path:
        targets = (directory / f"{name}-{number}" for number in count())
        target = next(target for target in targets if not self._filesystem.exists(target))
        self._filesystem.rename(path, target)
        return target

    def _used(self) -> int:
        names = self._filesystem.listdir(self._directory)
        return sum(file_size(self._filesystem, self._directory / name) for name in names)
