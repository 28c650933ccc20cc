"""The interface to the disk.

Storage accesses files only through a `FileSystem`, so that tests can simulate any failure.

Errors are plain `OSError`s; `storage_error` turns them into errors for the broker. In addition to the system calls,
`FileSystem` promises: `pwrite` and `pwritev` write everything or raise an error, `pread` returns fewer bytes only at
the end of the file, and every descriptor is close-on-exec. Any thread may call the methods.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, NoReturn, cast

from highway.errors import DiskFailedError, DiskFullError, OutOfResourcesError
from highway.foundations.file_owners import create_directory, create_entry
from highway.foundations.process import open_file_limit

from .mounts import mount_identity

DIRECTORY_MODE = 0o700  # other users must not read payloads and client ids
FILE_MODE = 0o600
DISK_HINT = "data written since the last successful sync may be lost; check the disk, then restart"

NO_INODES = "No inodes left on device"  # replaces the misleading "No space left on device" when inodes run out

_FULL = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
_SHORTAGES = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM})
# Error numbers, and hints for the operator.
_HINTS: dict[int | None, str] = {
    errno.ENOSPC: "free some space",
    errno.EDQUOT: "free some space, or raise the quota",
    errno.EFBIG: "raise the limit of file sizes: ulimit -f, or LimitFSIZE= of the service",
    errno.EMFILE: "raise the limit of open files: ulimit -n, or LimitNOFILE= of the service",
    errno.ENFILE: "raise the limit of open files of the machine: sysctl fs.file-max",
    errno.ENOMEM: "free some memory",
    errno.EROFS: "make the file system writable; a systemd service needs the directory in ReadWritePaths=",
    errno.EACCES: "check its owner and mode: `sudo chown -R USER: DATA_DIR/` gives the data to the broker's user",
    errno.EPERM: "check its owner and mode, and its attributes with lsattr",
    errno.ENODEV: "mount its disk, or restart the broker to go on without its messages",
    errno.ENOTDIR: "a file is in the place of a directory",
    errno.EISDIR: "a directory is in the place of a file",
}

_ZEROS = bytes(1024 * 1024)
# File systems by their number in statfs(2), see linux/magic.h.
_KINDS = {
    0x6969: "nfs",
    0x517B: "smb",
    0xFE53_4D42: "smb",
    0xFF53_4D42: "smb",
    0x0102_1994: "tmpfs",
    0x8584_58F6: "ramfs",
    0x794C_7630: "overlayfs",
    0x0102_1997: "9p",
    0x6573_5546: "fuse",
}

# Only macOS has F_FULLFSYNC, and some of its file systems don't support it.
_F_FULLFSYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)
_DIRECT: int = getattr(os, "O_DIRECT", 0)  # macOS lacks it
_NOT_SUPPORTED = frozenset({errno.ENOTSUP, errno.EINVAL, errno.ENOTTY})

_SYNCFS_TELLS = [5, 8]  # the first Linux version in which syncfs(2) reports failed writes
_BLOCK_BYTES = 4096  # a disk that can't read a sector usually can't read the whole block
_FOLIO_BYTES = 2 * 1024 * 1024  # the largest unit of the page cache, with pages of 4 KiB
_DIRECT_ALIGNMENT = 4096  # O_DIRECT needs buffer, position and length aligned to the logical block, at most 4 KiB

# sync_file_range(2) exists only on Linux, and Python's os module doesn't expose it.
_sync_file_range = getattr(ctypes.CDLL(None), "sync_file_range", None)
_SYNC_FILE_RANGE_WRITE = 2


class UnreadableError(OSError):
    """The disk can't read some bytes of a file now."""


def is_full(error: Exception) -> bool:
    """Return whether a write failed for lack of space, so that it may succeed later."""
    return isinstance(error, OSError) and error.errno in _FULL


def is_shortage(error: Exception) -> bool:
    """Return whether an operation failed for lack of descriptors or memory, so that it may succeed later."""
    return isinstance(error, OSError) and error.errno in _SHORTAGES


def is_disk_error(error: Exception) -> bool:
    """Return whether the disk itself has failed. A bad sector and a loose cable give the same error."""
    return isinstance(error, OSError) and error.errno == errno.EIO


def hint_for(error: Exception) -> str:
    """Return what the operator can do about a failed operation."""
    if not isinstance(error, OSError):
        return "check the disk"
    if error.strerror == NO_INODES:
        return "delete some files: df -i shows the free inodes"
    return _HINTS.get(error.errno, "check the disk")


def storage_error(error: Exception, what: str) -> DiskFullError | OutOfResourcesError | DiskFailedError:
    """Return the StorageError for a write that failed with `error`; its text begins with `what`.

    After a DiskFailedError, data written since the last sync may be lost. After the others the write can be repeated.
    """
    if is_full(error):
        return DiskFullError(f"{what}: {error}", hint_for(error))
    if is_shortage(error):
        return OutOfResourcesError(f"{what}: {error}", hint_for(error))
    hint = hint_for(error) if isinstance(error, PermissionError) else DISK_HINT
    return DiskFailedError(f"{what}: {error if isinstance(error, OSError) else repr(error)}", hint)


@contextmanager
def opened(filesystem: FileSystem, path: Path, *, write: bool = False, create: bool = False) -> Iterator[int]:
    """Provide a descriptor, as `open` returns it, during a `with` block. An OSError without a path gets this one."""
    fd = filesystem.open(path, write=write, create=create)
    try:
        yield fd
    except OSError as error:
        if error.filename is None and error.errno is not None and str(path) not in str(error):
            error.filename = str(path)
        raise
    finally:
        filesystem.close(fd)


def read_file_at(filesystem: FileSystem, fd: int, path: Path, length: int, position: int) -> bytes:
    """Call `pread`, and add the path to its OSError, which is an UnreadableError if the disk has failed.

    An OSError doesn't mean that data is damaged: only bytes that were read and fail their checksum are damaged.
    """
    try:
        return filesystem.pread(fd, length, position)
    except OSError as error:
        if is_disk_error(error):
            raise UnreadableError(error.errno, error.strerror, str(path)) from None
        error.filename = error.filename or str(path)
        raise


def read_salvaged(
    filesystem: FileSystem, fd: int, length: int, position: int, unreadable: list[tuple[int, int]], *, limit: int = 64
) -> bytes:
    """Read like `pread`, with zeros for blocks that the disk can't read; their ranges are added to `unreadable`.

    Raises UnreadableError after `limit` such blocks: reading each may take seconds, and the whole disk may have failed.
    """
    try:
        return filesystem.pread(fd, length, position)
    except OSError as error:
        if not is_disk_error(error):
            raise
        if len(unreadable) >= limit:
            raise UnreadableError(error.errno, error.strerror) from None
    end = position + length
    first = position - position % _BLOCK_BYTES + _BLOCK_BYTES
    if first >= end:
        unreadable.append((position, end))
        return bytes(length)
    return b"".join(
        read_salvaged(filesystem, fd, stop - start, start, unreadable, limit=limit)
        for start, stop in pairwise([position, *range(first, end, _BLOCK_BYTES), end])
    )


class FileSystem:
    """The file operations that storage needs, implemented with system calls.

    `ReadOnly` and the tests provide other implementations.
    """

    def open(self, path: Path, *, write: bool = False, create: bool = False) -> int:
        """Return a descriptor. `create` implies `write`, and raises FileExistsError if the file exists."""
        flags = os.O_CLOEXEC | (os.O_RDWR if write or create else os.O_RDONLY)
        if not create:
            return os.open(path, flags)
        with _creating(path):
            return create_entry(os.open, path, flags | os.O_CREAT | os.O_EXCL, FILE_MODE)

    def close(self, fd: int) -> None:
        os.close(fd)

    def is_crowded(self, fd: int) -> bool:
        """Return whether three quarters of all possible descriptors were in use when `fd` was opened."""
        return fd >= open_file_limit() // 4 * 3  # the kernel always returns the lowest free number

    def pread(self, fd: int, length: int, position: int) -> bytes:
        """Return `length` bytes from `position`; fewer only at the end of the file."""
        try:
            data = os.pread(fd, length, position)
        except OSError as error:
            if not is_disk_error(error):
                raise
            _stop_read_ahead(fd, length, position)
            data = os.pread(fd, length, position)
        if 0 < len(data) < length:
            data += self.pread(fd, length - len(data), position + len(data))
        return data

    def pwrite(self, fd: int, data: bytes, position: int) -> None:
        """Write all of `data` at `position`; after an error the file may have any part of it."""
        rest = memoryview(data)
        while rest:
            written = os.pwrite(fd, rest, position)
            if not written:
                raise OSError(errno.EIO, "the kernel accepted no byte of a write, without an error")
            rest = rest[written:]
            position += written

    def pwritev(self, fd: int, parts: Sequence[bytes], position: int) -> None:
        """Write all `parts` one after the other, usually with one system call."""
        if os.pwritev(fd, parts, position) != sum(map(len, parts)):
            # Writing all of it again is simpler than continuing after the written part, and gives the same result.
            self.pwrite(fd, b"".join(parts), position)

    def start_writeback(self, fd: int, length: int, position: int) -> None:
        """Let the disk begin to write a range, so that a later sync ends sooner.

        This is only a hint. It makes nothing durable, and a failed write is still reported by the next sync.
        """
        if _sync_file_range is not None:
            _sync_file_range(fd, ctypes.c_int64(position), ctypes.c_int64(length), _SYNC_FILE_RANGE_WRITE)

    def fdatasync(self, fd: int) -> None:
        """Make data and length durable. Never retry after an error: a second call may succeed without writing."""
        if hasattr(os, "fdatasync"):
            os.fdatasync(fd)
        else:
            _full_sync(fd)

    def fsync(self, fd: int) -> None:
        """Make data and all metadata durable. Never retry after an error."""
        _full_sync(fd)

    def size(self, fd: int) -> int:
        return os.fstat(fd).st_size

    def truncate(self, fd: int, length: int) -> None:
        """Truncate the file, or extend it with zeros that take no disk space."""
        os.ftruncate(fd, length)

    def allocate(self, fd: int, length: int) -> None:
        """Write zeros from the end of the file up to `length`, so that later writes there change no metadata."""
        position = self.size(fd)
        while position < length:
            zeros = _ZEROS[: length - position]
            self.pwrite(fd, zeros, position)
            position += len(zeros)

    def preallocate(self, fd: int, length: int) -> None:
        """Reserve disk space for `length` bytes, if possible without writing them."""
        if hasattr(os, "posix_fallocate"):
            try:
                os.posix_fallocate(fd, 0, length)
            except OSError as error:
                if error.errno not in _NOT_SUPPORTED:  # glibc then writes zeros itself, but musl doesn't
                    raise
            else:
                return
        self.allocate(fd, length)

    def read_direct(self, path: Path, length: int, position: int) -> bytes:
        """Return bytes from the medium instead of the page cache, if the file system supports it."""
        start = position - position % _DIRECT_ALIGNMENT
        span = position + length - start
        span += -span % _DIRECT_ALIGNMENT
        flags = os.O_RDONLY | os.O_CLOEXEC
        try:
            fd = os.open(path, flags | _DIRECT)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            self.drop_cache(path)  # tmpfs and some overlays have no O_DIRECT
            fd = os.open(path, flags)
        try:
            with mmap.mmap(-1, span) as buffer:  # anonymous memory is page aligned, as O_DIRECT needs it
                got = os.preadv(fd, [buffer], start)
                return buffer[position - start : max(position - start, min(got, position - start + length))]
        finally:
            os.close(fd)

    def drop_cache(self, path: Path) -> None:
        """Remove the synced pages of a file from the page cache, so that later reads come from the medium."""
        if sys.platform != "darwin":
            with opened(self, path) as fd:
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)

    def rename(self, source: Path, target: Path) -> None:
        """Rename a file, replacing `target` atomically; durable only after `sync_dir` of the directory."""
        source.rename(target)

    def link(self, source: Path, target: Path) -> None:
        """Create a hard link; raises FileExistsError if `target` exists."""
        os.link(source, target)

    def unlink(self, path: Path) -> None:
        """Delete a file; durable only after `sync_dir` of the directory."""
        path.unlink()

    def mkdir(self, path: Path) -> None:
        """Create a directory unless it exists; durable only after `sync_dir` of its parent."""
        with _creating(path):
            create_directory(path, DIRECTORY_MODE)

    def rmdir(self, path: Path) -> None:
        """Delete an empty directory; durable only after `sync_dir` of its parent."""
        path.rmdir()

    def sync_dir(self, path: Path) -> None:
        """Make the entries of a directory durable: creations, renames and removals."""
        fd = self.open_directory(path)
        try:
            _full_sync(fd)
        finally:
            os.close(fd)

    def open_directory(self, path: Path) -> int:
        """Open a directory, and return a descriptor for syncing or locking it."""
        return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def syncfs(self, fd: int) -> None:
        """Sync the whole file system of `fd`, which takes less time than hundreds of fdatasyncs.

        If `syncfs_tells`, raises OSError if any write to the file system has failed since `fd` was opened.
        """
        # Python's os module only has sync(), which waits for every file system of the machine and reports no error.
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.syncfs(fd) != 0:
            number = ctypes.get_errno()
            raise OSError(number, os.strerror(number))

    @property
    def syncfs_tells(self) -> bool:
        """Whether `syncfs` reports failed writes."""
        version = [int(part) for part in re.findall(r"\d+", os.uname().release)[:2]]
        return sys.platform == "linux" and version >= _SYNCFS_TELLS

    def listdir(self, path: Path) -> list[str]:
        """Return the names in a directory, sorted; none if the directory is missing."""
        try:
            return sorted(entry.name for entry in path.iterdir())
        except FileNotFoundError:
            return []

    def exists(self, path: Path) -> bool:
        """Return whether a file or directory exists; raises OSError if the check itself fails."""
        try:
            path.stat()
        except FileNotFoundError, NotADirectoryError:
            return False
        return True

    def lock(self, path: Path) -> int:
        """Return a descriptor that holds an exclusive lock until it is closed.

        Raises BlockingIOError if another process has the lock.
        """
        with _creating(path):
            return _with_lock(create_entry(os.open, path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE))

    def lock_directory(self, path: Path) -> int:
        """Lock an existing directory exclusively, and return the descriptor that holds the lock; see `lock`."""
        return _with_lock(self.open_directory(path))

    def free_bytes(self, path: Path) -> int:
        """Return the free space on the file system of `path` for this user."""
        state = os.statvfs(path)
        return state.f_bavail * state.f_frsize

    def total_bytes(self, path: Path) -> int:
        state = os.statvfs(path)
        return state.f_blocks * state.f_frsize

    def kind(self, path: Path) -> str:
        """Return the type of the file system of `path`, such as "nfs", if it isn't a local disk; otherwise ""."""
        if sys.platform != "linux":
            return ""
        # Python's os module lacks statfs(2). The kernel's struct has at most 120 B, and begins with the magic number.
        buffer = (ctypes.c_ulong * 32)()
        failed = ctypes.CDLL(None).statfs(os.fsencode(path), buffer)
        return "" if failed else _KINDS.get(buffer[0] & 0xFFFF_FFFF, "")

    def identity(self, path: Path) -> tuple[str, int]:
        """Return an identifier for this file in the current mount, and the file's ctime in ns.

        While the identifier stays the same, no write to the file has been lost. It is "" if the system can't tell.
        """
        is_local = self.kind(path) not in ("nfs", "smb", "9p", "fuse")  # a server may fail while its mount stays
        mount = mount_identity(path) if is_local else ""
        state = path.stat()
        return mount and f"{mount} {state.st_ino}", state.st_ctime_ns


DISK = FileSystem()


class ReadOnly:
    """A `FileSystem` that refuses all changes, like a disk that is mounted read-only."""

    def __init__(self, below: FileSystem) -> None:
        self._below = below

    def __getattr__(self, name: str) -> Any:
        return getattr(self._below, name)

    def open(self, path: Path, *, write: bool = False, create: bool = False) -> int:
        return self._refuse(path) if write or create else self._below.open(path)

    def _refuse(self, path: Path, *_: Path) -> NoReturn:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS), str(path))

    rename = link = unlink = mkdir = rmdir = _refuse


def read_only(filesystem: FileSystem) -> FileSystem:
    """Return the same file system, without any way to change it."""
    return cast("FileSystem", ReadOnly(filesystem))


@contextmanager
def _creating(path: Path) -> Iterator[None]:
    """Correct the text of ENOSPC if `path` can't be created for lack of inodes."""
    try:
        yield
    except OSError as error:
        if error.errno == errno.ENOSPC:
            with suppress(OSError):
                state = os.statvfs(path.parent)
                if state.f_files and not state.f_favail:  # btrfs has no fixed number, and reports 0 of 0
                    error.strerror = NO_INODES
        raise


def _stop_read_ahead(fd: int, length: int, position: int) -> None:
    """Make the next read of a range use single pages, so that it fails only if it needs a bad sector itself.

    Linux reads ahead into large folios, and one bad sector fails the whole folio for as long as that is cached.
    """
    if sys.platform != "darwin":
        start = position - position % _FOLIO_BYTES
        os.posix_fadvise(fd, start, position + length + _FOLIO_BYTES - start, os.POSIX_FADV_DONTNEED)
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)


def _with_lock(fd: int) -> int:
    """Lock a descriptor and return it; close it if that fails."""
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(fd)
        raise
    return fd


def _full_sync(fd: int) -> None:
    """Make a file or directory durable. On macOS fsync(2) isn't enough, because it leaves data in the drive's cache."""
    if _F_FULLFSYNC is not None:
        try:
            fcntl.fcntl(fd, _F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _NOT_SUPPORTED:
                raise
        else:
            return
    os.fsync(fd)
