"""Hints: one file for each log, with facts that the broker could also learn by reading the log.

A clean stop writes the hints after its last checkpoint, and the next start reads and deletes them. A hint may contain
messages, so it must not outlive any change of its log. Two rules ensure that:

- The name ends in `.tmp`. Every release and every command deletes such files when it opens the directory for writing,
  and no backup copies them. So no hint is left after a rollback, an erasure, an offline compaction or a restore.
- A hint names the checkpoint of its stop, and every such open writes a newer one. So a hint is ignored if a power cut
  undoes its deletion, or if someone copies it.

Nothing here is synced, and no error is raised, because a missing hint costs only time.
"""

import logging
import struct
from contextlib import suppress
from pathlib import Path

import zstandard

from .filesystem import FileSystem, opened
from .small_files import file_size, read_file

HINT = "hint.tmp"
_MAX_BYTES = 64 * 1024 * 1024  # a larger file or content is damaged
_STAMP = struct.Struct(">16sQQq")

_logger = logging.getLogger(__name__)


def stamp_of(uuid: bytes, checkpoint_sequence: int, end_offset: int, last_ms: int) -> bytes:
    """Return the bytes that tie a hint to the state of its log at one clean stop."""
    return _STAMP.pack(uuid, checkpoint_sequence, end_offset, last_ms)


def write_hint(filesystem: FileSystem, directory: Path, stamp: bytes, content: bytes) -> None:
    """Write the hint into the directory of its log, or nothing if the disk is full or fails."""
    path = directory / HINT
    data = zstandard.ZstdCompressor(level=1, write_checksum=True).compress(stamp + content)
    try:
        with opened(filesystem, path, create=True) as fd:
            filesystem.pwrite(fd, data, 0)
    except OSError as error:
        _logger.info("backlogs not saved, so the next start searches the log: path=%s error=%s", path, error)
        with suppress(OSError):
            filesystem.unlink(path)


def read_hint(filesystem: FileSystem, path: Path, stamp: bytes) -> bytes:
    """Return the content of a hint; b"" if it is unreadable or damaged, or has another stamp."""
    try:
        if file_size(filesystem, path) > _MAX_BYTES:
            return b""
        data = read_file(filesystem, path)
        frame = zstandard.get_frame_parameters(data)
        if not frame.has_checksum or frame.content_size > _MAX_BYTES:
            return b""
        stamped = zstandard.ZstdDecompressor().decompress(data)
    except OSError, zstandard.ZstdError:
        return b""
    return stamped[len(stamp) :] if stamped.startswith(stamp) else b""
