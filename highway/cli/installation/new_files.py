"""Adds files to a configuration folder: all or none, with the right owner and mode, and without losing any content."""

import os
import stat
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from highway.cli.installation.interruptions import interrupted_by_signals

_UNCHANGED = -1  # for `chown`


def is_empty_file(path: Path) -> bool:
    """Return whether `path` is an empty regular file, and not a link to one."""
    if not os.path.lexists(path):
        return False
    found = path.lstat()
    return stat.S_ISREG(found.st_mode) and found.st_nlink == 1 and found.st_size == 0


class NewFiles:
    """The files of one `adding_files` block. Their modes don't depend on the umask, because a service must read them.

    What root creates belongs to the owner of its folder, so that this user can still start the broker.
    """

    def __init__(self, undo: ExitStack, reader_gid: int | None) -> None:
        self._undo = undo
        self._reader_gid = reader_gid

    def add(self, path: Path, text: str) -> None:
        """Create a file that all users can read. Raises FileExistsError if anything has its name."""
        self._write(self._create(path), text, 0o644)

    def add_secret(self, path: Path, text: str) -> None:
        """Create a private file, or fill an empty one, such as the package's password file."""
        if is_empty_file(path):
            fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW)
            before = os.fstat(fd)
            self._undo.callback(path.chmod, stat.S_IMODE(before.st_mode))
            self._undo.callback(os.chown, path, _UNCHANGED, before.st_gid)
            self._undo.callback(os.truncate, path, 0)
        else:
            fd = self._create(path)
        if self._reader_gid is None:
            self._write(fd, text, 0o600)
        else:
            self._write(fd, text, 0o640, self._reader_gid)

    def _create(self, path: Path) -> int:
        self._create_folder(path.parent)
        fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        self._undo.callback(path.unlink)
        _give_to_folder_owner(path)
        return fd

    def _create_folder(self, folder: Path) -> None:
        for missing in (*reversed(folder.parents), folder):
            if not missing.is_dir():
                missing.mkdir()
                self._undo.callback(missing.rmdir)
                missing.chmod(0o755)
                _give_to_folder_owner(missing)

    @staticmethod
    def _write(fd: int, text: str, mode: int, gid: int = _UNCHANGED) -> None:
        with open(fd, "w", encoding="utf-8") as file:
            os.fchown(fd, _UNCHANGED, gid)
            os.fchmod(fd, mode)
            file.write(text)
            file.flush()
            os.fsync(fd)


@contextmanager
def adding_files(reader_gid: int | None) -> Iterator[NewFiles]:
    """Remove the added files again if the block fails or is interrupted. The group `reader_gid` may read secrets."""
    with interrupted_by_signals(), ExitStack() as undo:
        yield NewFiles(undo, reader_gid)
        undo.pop_all()


def _give_to_folder_owner(path: Path) -> None:
    if os.geteuid() == 0:
        folder = path.parent.stat()
        os.lchown(path, folder.st_uid, folder.st_gid)
