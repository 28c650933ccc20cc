"""Preserves file ownership when root runs a command on another user's data directory, so its broker can still start."""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from highway.cli.console.terminal import say
from highway.foundations.file_owners import creating_for


class _Entry(NamedTuple):
    """A file or folder. `folder_fd` is its parent's descriptor, valid only until the next entry is yielded."""

    folder_fd: int
    name: str
    inode: int


@contextmanager
def keeping_owner(data_dir: Path) -> Iterator[None]:
    """Make the owner of `data_dir` own the files that root creates there during the `with` block.

    On Linux, the broker's files are created with that owner, so even a kill leaves no root-owned files. At the end of
    the block, any other new files are chowned, such as a plugin's, or all files on macOS.

    The command can't simply switch to that user: it may need to read root's backup, or traverse /var/lib/private.
    """
    if os.geteuid() != 0 or not data_dir.is_dir() or data_dir.stat().st_uid == 0:
        yield
        return
    owner = data_dir.stat()
    earlier = {(entry.name, entry.inode) for entry in _entries_of_root(data_dir)}
    try:
        with creating_for(owner.st_uid, owner.st_gid):
            yield
    finally:
        try:
            for entry in _entries_of_root(data_dir):
                if (entry.name, entry.inode) not in earlier:
                    os.chown(entry.name, owner.st_uid, owner.st_gid, dir_fd=entry.folder_fd, follow_symlinks=False)
        except OSError as error:
            say(f"highway: can't give the new files in {data_dir} to its owner: {error}; use chown", err=True)


def _entries_of_root(data_dir: Path) -> Iterator[_Entry]:
    """Yield root-owned entries. Don't follow symlinks or yield hard links, which may lead outside `data_dir`."""
    for _, folders, files, folder_fd in os.fwalk(data_dir.resolve()):
        for name in (*folders, *files):
            try:
                found = os.lstat(name, dir_fd=folder_fd)
            except FileNotFoundError:  # a running broker has deleted it
                continue
            has_other_names = found.st_nlink > 1 and not stat.S_ISDIR(found.st_mode)
            if found.st_uid == 0 and not has_other_names:
                yield _Entry(folder_fd, name, found.st_ino)
