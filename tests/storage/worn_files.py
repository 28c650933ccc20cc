"""The faults of `wear.py` for real files, because rotation and the commands don't run on the simulated disk.

Only `FileSystem.open`, `FileSystem.pread` and listings fail, and only in this process. Writes always work.
"""

import os
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

from highway.storage.disk.filesystem import FileSystem
from tests.storage.wear import BLOCK_BYTES, Wear


class WornFiles:
    """Has the methods of `SimulatedFileSystem` that give a file a fault. The faults apply inside a `with` block."""

    def __init__(self):
        self._wear = {}  # by device and inode
        self._stack = ExitStack()

    def __enter__(self):
        real_open, real_pread = FileSystem.open, FileSystem.pread

        def opening(filesystem, path, **options):
            self._check_access(path)
            return real_open(filesystem, path, **options)

        def reading(filesystem, fd, length, position):
            if (wear := self._find(fd)) is not None:
                wear.check_read(position, position + length)
            return real_pread(filesystem, fd, length, position)

        self._stack.enter_context(patch.multiple(FileSystem, open=opening, pread=reading))
        self._stack.enter_context(
            patch.multiple(os, scandir=self._listing(os.scandir), listdir=self._listing(os.listdir))
        )
        return self

    def __exit__(self, *_):
        self._stack.close()

    def _listing(self, real):
        def listing(path="."):
            self._check_access(path)
            return real(path)

        return listing

    def _find(self, path_or_fd):
        try:
            return self._wear.get(_inode(path_or_fd))
        except FileNotFoundError:
            return None

    def _check_access(self, path_or_fd):
        if self._wear:
            parents = () if isinstance(path_or_fd, int) else Path(path_or_fd).absolute().parents
            for wear in filter(None, map(self._find, (*parents, path_or_fd))):
                wear.check_access(path_or_fd)

    def wear_of(self, path):
        self._stack.callback(os.close, os.open(path, os.O_RDONLY))  # so that no new file gets this inode
        return self._wear.setdefault(_inode(path), Wear())

    def make_unreadable(self, path, start=0, end=1):
        self.wear_of(path).bad_blocks.update(range(start // BLOCK_BYTES, -(-end // BLOCK_BYTES)))

    def end_wear(self):
        self._wear = {}

    @contextmanager
    def paused(self):
        """Let the test itself see the files."""
        wear, self._wear = self._wear, {}
        try:
            yield
        finally:
            self._wear = wear

    def content(self, path):
        return path.read_bytes()

    def overwrite(self, path, data):
        path.write_bytes(data)


def _inode(path_or_fd):
    found = os.stat(path_or_fd)  # noqa: PTH116 - it may be a descriptor
    return found.st_dev, found.st_ino


def bytes_in(folder):
    """Return the disk space of a folder's content, in which hard links count once."""
    found = [os.lstat(f"{parent}/{name}") for parent, folders, files in os.walk(folder) for name in folders + files]
    return sum({one.st_ino: one.st_blocks * 512 for one in found}.values())
