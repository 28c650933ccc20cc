"""Reading small files as a whole, replacing them atomically, and finding files by their numbers."""

import contextlib
import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from .bulk_writes import BulkWriter
from .filesystem import FileSystem, opened, read_file_at

_DIGITS = 20  # so that names sort like numbers


def numbered(number: int, suffix: str) -> str:
    """Return the name of the file `number`: 20 digits and `suffix`."""
    return f"{number:0{_DIGITS}}{suffix}"


def numbers_of(names: Iterable[str], suffix: str) -> list[int]:
    """Return the numbers of the `numbered` files with `suffix` among these names, ascending."""
    matching = [name for name in names if len(name) == _DIGITS + len(suffix) and name.endswith(suffix)]
    return sorted(int(name[:_DIGITS]) for name in matching if name[:_DIGITS].isdecimal())


def file_size(filesystem: FileSystem, path: Path) -> int:
    """Return the size of a file in bytes."""
    with opened(filesystem, path) as fd:
        return filesystem.size(fd)


def read_file(filesystem: FileSystem, path: Path) -> bytes:
    """Return the content of a small file."""
    with opened(filesystem, path) as fd:
        return read_file_at(filesystem, fd, path, filesystem.size(fd), 0)


def delete_file(filesystem: FileSystem, path: Path) -> bool:
    """Delete a file durably; return whether there was one."""
    if not filesystem.exists(path):
        return False
    filesystem.unlink(path)
    filesystem.sync_dir(path.parent)  # some file systems free the blocks only after that
    return True


def replace_file(filesystem: FileSystem, path: Path, data: bytes | Iterator[bytes]) -> None:
    """Replace the content of `path` durably and atomically: after a power cut it has the old or the new content.

    Large content can be given in parts, so that it is never in memory as a whole.
    """
    file = NewFile(filesystem, path)
    try:
        position = 0
        for part in data if isinstance(data, Iterator) else [data]:
            file.write(part, position)
            position += len(part)
        file.commit()
    except Exception:
        file.discard()
        raise


class NewFile:
    """A temporary file that replaces the file `path` at `commit`. After an error, the caller must call `discard`."""

    def __init__(self, filesystem: FileSystem, path: Path) -> None:
        self._filesystem = filesystem
        self._writer = BulkWriter(filesystem)
        self._path = path
        self._temporary = path.with_name(path.name + ".tmp")
        self._fd: int | None = None

    def _open(self) -> int:
        if self._fd is None:
            if self._filesystem.exists(self._temporary):
                self._filesystem.unlink(self._temporary)
            self._fd = self._filesystem.open(self._temporary, create=True)
        return self._fd

    def _close(self) -> None:
        fd, self._fd = self._fd, None
        if fd is not None:
            self._filesystem.close(fd)

    def write(self, data: bytes, position: int) -> None:
        self._writer.write(self._open(), data, position)

    def set_access(self, uid: int, gid: int, mode: int) -> None:
        """Set the owner, group and mode of the file before `commit`. Works only on the real file system."""
        os.fchown(self._open(), uid, gid)
        os.fchmod(self._open(), mode)

    def commit(self) -> None:
        """Sync the temporary file, and durably rename it to its final path."""
        self._filesystem.fsync(self._open())
        self._close()
        self._filesystem.rename(self._temporary, self._path)
        self._filesystem.sync_dir(self._path.parent)

    def discard(self) -> None:
        """Delete the temporary file, if there is one. It takes space, and the disk may be full."""
        with contextlib.suppress(OSError):
            self._close()
        with contextlib.suppress(OSError):
            self._filesystem.unlink(self._temporary)
