"""The file SYNCED: how far the journal is synced.

Nothing in the journal shows that its last frames were synced, so their loss would look like the end of the journal. The
mark in SYNCED is written after each journal sync, before that sync is reported. Syncing the mark each time would double
the time of a commit, so the mark is synced only once per journal file. It therefore survives a killed process, but may
lag behind after a power cut. It is never ahead of the journal. Recovery ignores a missing or damaged mark.
"""

import logging
import struct
from pathlib import Path
from typing import NamedTuple

from crc32c import crc32c

from highway.storage.disk.filesystem import FileSystem, is_disk_error, is_full
from highway.storage.disk.read_errors import read_if_present
from highway.storage.disk.small_files import read_file, replace_file

from .format import split_position

_FIELDS = struct.Struct(">QQ")

_logger = logging.getLogger(__name__)


class SyncMark(NamedTuple):
    """The synced part of the journal."""

    durable_frame: int  # frames below this number are synced
    end_position: int  # the journal position after the last synced frame

    def encode(self) -> bytes:
        fields = _FIELDS.pack(*self)
        return fields + crc32c(fields).to_bytes(4, "big")


NO_MARK = SyncMark(0, 0)


def read_sync_mark(filesystem: FileSystem, path: Path) -> SyncMark:
    """Return the stored mark, or NO_MARK. Call it before listing the journal, to which a broker may be adding files."""
    try:
        data = read_file(filesystem, path)
        mark = SyncMark(*_FIELDS.unpack_from(data))
    except OSError, struct.error:
        return NO_MARK
    return mark if data.startswith(mark.encode()) else NO_MARK


class SyncMarker:
    """Writes the mark. Between `open` and `close`, only the journal thread uses it."""

    def __init__(self, filesystem: FileSystem, path: Path) -> None:
        self._filesystem = filesystem
        self._path = path
        self._fd = -1
        self._known_file = 0  # the newest journal file for which the mark itself was synced
        self._has_warned = False

    def open(self) -> None:
        """Open or create the file. Keep its mark, because this start may be interrupted before its first checkpoint."""
        try:
            if not self._is_usable():
                replace_file(self._filesystem, self._path, NO_MARK.encode())
            self._fd = self._filesystem.open(self._path, write=True)
        except OSError as error:
            if not is_full(error):
                raise
            self._warn(error)

    def _is_usable(self) -> bool:
        try:
            return read_if_present(self._filesystem, self._path) is not None
        except OSError as error:
            if not is_disk_error(error):
                raise
            return False  # a mark is only a part of a block, so it can't be written to a bad one

    def write(self, mark: SyncMark) -> None:
        """Store a mark. A failed sync raises OSError; a failed write doesn't, because the frames are durable anyway."""
        if self._fd < 0:
            return
        try:
            self._filesystem.pwrite(self._fd, mark.encode(), 0)
        except OSError as error:
            self._warn(error)
            return
        sequence, _ = split_position(mark.end_position)
        if sequence > self._known_file:
            self._filesystem.fdatasync(self._fd)
            self._known_file = sequence

    def close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            self._filesystem.close(fd)

    def _warn(self, error: OSError) -> None:
        if not self._has_warned:
            self._has_warned = True
            _logger.warning("can't write %s; damage to the end of the journal may go unnoticed: %s", self._path, error)
