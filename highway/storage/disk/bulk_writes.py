"""Writing large amounts of data in steps, so that a journal sync waits for one step at most.

A disk serves a sync only after the writes that were queued before it. If 64 MiB are synced at once on a memory card
that writes 10 MB/s, the journal waits for over 6 s. A bulk writer therefore waits for the disk after each step.

A step ends with `fdatasync`. Waiting with `sync_file_range` would be cheaper, but only Linux has that call, and it
leaves the data in the drive's cache, which the journal's next sync would have to flush.
"""

import io
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

from highway.foundations.file_owners import create_entry

from .filesystem import DISK, FileSystem

STEP_BYTES = 1024 * 1024  # about 0.1 s on a memory card
SMALL_BYTES = STEP_BYTES // 8  # with many files, smaller additions share a sync instead of getting one each


class BulkWriter:
    """Keeps the unsynced bytes of one file within `STEP_BYTES`. One thread at a time may use it.

    The last step isn't synced, so the caller must still make the file durable. An OSError may come from a sync. The
    caller must then abandon the file, because the next sync would succeed without writing the lost bytes.
    """

    __slots__ = ("_filesystem", "_step_bytes")

    def __init__(self, filesystem: FileSystem) -> None:
        self._filesystem = filesystem
        self._step_bytes = 0  # written in the current step

    def write(self, fd: int, data: bytes, position: int) -> None:
        """Write `data` at `position`, like `FileSystem.pwrite`."""
        for start in range(0, len(data), STEP_BYTES):
            part = data[start : start + STEP_BYTES]
            self.add_to_step(fd, len(part))
            self._filesystem.pwrite(fd, part, position + start)

    def fill(self, fd: int, length: int) -> Iterator[None]:
        """Extend a file with zeros to `length`. Yields after each step, so that the caller can stop early."""
        for start in range(self._filesystem.size(fd), length, STEP_BYTES):
            end = min(start + STEP_BYTES, length)
            self.add_to_step(fd, end - start)
            self._filesystem.allocate(fd, end)
            yield

    def note_synced(self) -> None:
        """Start a new step, after the caller has synced the file."""
        self._step_bytes = 0

    def add_to_step(self, fd: int, length: int) -> None:
        """Count a write that the caller is about to make. If it doesn't fit into the step, sync the file first."""
        if self._step_bytes and self._step_bytes + length > STEP_BYTES:
            self._filesystem.fdatasync(fd)
            self.note_synced()
        self._step_bytes += length


def open_bulk_file(path: Path, mode: Literal["wb", "ab"]) -> io.BufferedWriter:
    """Open a file like `Path.open`, and write it in steps. Use it for exports, which may share the broker's disk."""
    return io.BufferedWriter(_BulkFile(path, mode))


class _BulkFile(io.FileIO):
    def __init__(self, path: Path, mode: str) -> None:
        super().__init__(path, mode, opener=lambda _, flags: create_entry(os.open, path, flags, 0o666))
        self._writer = BulkWriter(DISK)

    def write(self, data: Any, /) -> int:
        part = data[:STEP_BYTES]  # BufferedWriter calls again with the rest
        self._writer.add_to_step(self.fileno(), len(part))
        return super().write(part)
