"""Commands that root runs on the data directory of another user, whose broker couldn't open root's files."""

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from highway.cli.terminal import say
from highway.file_owners import creating_for


class _Entry(NamedTuple):
    """A file or folder. `folder_fd` is open until the next entry is taken."""

    folder_fd: int
    name: str
    inode: int


@contextmanager
def keeping_owner(data_dir: Path) -> Iterator[None]:
    """Give what root creates in `data_dir` during the `with` block to the owner of that directory.

    On Linux, the broker's files are created with that owner, so a kill leaves none of root's. The end of the block also
    changes the owner of any other new files, such as those of a plugin, or all of them on macOS.

    The command can't become that user instead: it may have to read a backup of root, or pass /var/lib/private.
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
    """Yield what belongs to root, without following links, which may lead out of the directory."""
    for _, folders, files, folder_fd in os.fwalk(data_dir.resolve()):
        for name in (*folders, *files):
            try:
                found = os.lstat(name, dir_fd=folder_fd)
            except FileNotFoundError:  # a running broker has deleted it
                continue
            has_other_names = found.st_nlink > 1 and not stat.S_ISDIR(found.st_mode)
            if found.st_uid == 0 and not has_other_names:
                yield _Entry(folder_fd, name, found.st_ino)
