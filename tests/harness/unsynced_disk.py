"""Real files for a broker in the process of the tests, without the cost of making them durable.

Only a power cut shows whether a file was synced. Its tests use `tests/storage/simulated_filesystem.py` or a loop device.
"""

import os
from pathlib import Path

from highway.storage.disk.filesystem import FileSystem


class UnsyncedDisk(FileSystem):
    """Leaves all writes in the page cache. A sync still fails if its descriptor is closed or its directory is missing."""

    def fsync(self, fd: int) -> None:
        os.fstat(fd)

    fdatasync = syncfs = fsync

    def sync_dir(self, path: Path) -> None:
        os.close(self.open_directory(path))

    def start_writeback(self, fd: int, length: int, position: int) -> None:
        pass

    def allocate(self, fd: int, length: int) -> None:
        self.truncate(fd, max(length, self.size(fd)))
