"""Making the files of a backup durable together, after the last pass."""

from collections.abc import Iterable
from pathlib import Path

from highway.storage.disk.bulk_writes import SMALL_BYTES, STEP_BYTES
from highway.storage.disk.filesystem import FileSystem, opened
from highway.storage.disk.medium import can_sync_whole

_NEW_FILE_BYTES = 16 * 1024  # estimated write overhead of a new file: inode, directory entry and last block


class DeferredSyncs:
    """The syncs that a backup still needs.

    Create it before the first write: `syncfs` reliably reports only the errors since its descriptor was opened.
    """

    def __init__(self, filesystem: FileSystem, directory: Path) -> None:
        self._filesystem = filesystem
        self._step_bytes = 0  # bytes of new small files written since the last `syncfs`
        self._root = filesystem.open_directory(directory) if can_sync_whole(filesystem, directory) else None

    def note_written(self, fd: int, length: int, *, is_new: bool) -> None:
        """Record that `length` bytes were added to an open file, and sync if enough data has been written.

        A write of at least `SMALL_BYTES` is synced at once. Where `syncfs` is usable, small new files are synced
        together every `STEP_BYTES`. Small additions to earlier copies never cause a sync, so the last passes of a
        backup don't wait for the disk.
        """
        if length >= SMALL_BYTES:
            self._filesystem.fdatasync(fd)
        elif is_new and self._root is not None:
            self._step_bytes += length + _NEW_FILE_BYTES
            if self._step_bytes >= STEP_BYTES:
                self._filesystem.syncfs(self._root)
                self._step_bytes = 0

    def sync(self, files: Iterable[Path], directories: Iterable[Path]) -> None:
        """Make the files and the entries of the directories durable. Raises OSError if any write has failed."""
        filesystem = self._filesystem
        if self._root is not None:
            filesystem.syncfs(self._root)
            return
        for path in files:
            with opened(filesystem, path, write=True) as fd:
                filesystem.fsync(fd)
        for path in directories:
            filesystem.sync_dir(path)

    def close(self) -> None:
        if self._root is not None:
            self._filesystem.close(self._root)
