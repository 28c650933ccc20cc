"""The lock that admits one writer to a data directory.

The directory itself is locked, because operators delete lock files that look stale. The file LOCK names the holder, and
is locked too, because on NFS, other machines don't see the lock of a directory. The kernel releases both locks when the
process ends, so a killed broker leaves nothing to clean up.
"""

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path

from highway.clock import Clock, boot_id
from highway.errors import CorruptionError, DataDirectoryError, DirectoryInUseError

from .filesystem import FileSystem, hint_for
from .layout import Layout
from .small_files import read_file


@contextlib.contextmanager
def locked(filesystem: FileSystem, layout: Layout, clock: Clock) -> Iterator[int]:
    """Create the directory if it is missing, and lock it during a `with` block; provide a descriptor of LOCK.

    Raises DirectoryInUseError, with the pid, if another process has the lock, and DataDirectoryError if the directory
    can't be written.
    """
    with contextlib.ExitStack() as held:
        with _naming_the_cause(filesystem, layout):
            _create(filesystem, layout)
            held.callback(filesystem.close, filesystem.lock_directory(layout.directory))
            fd = filesystem.lock(layout.lock)
            held.callback(filesystem.close, fd)
        holder = {"pid": os.getpid(), "boot_id": boot_id(), "start_ms": clock.now_ms()}
        with contextlib.suppress(OSError):  # with a full disk the broker must still start to serve readers
            filesystem.truncate(fd, 0)
            filesystem.pwrite(fd, json.dumps(holder).encode() + b"\n", 0)
        yield fd


@contextlib.contextmanager
def locked_without_file(filesystem: FileSystem, layout: Layout) -> Iterator[None]:
    """Lock an existing directory like `locked`, but without creating the LOCK file."""
    with _naming_the_cause(filesystem, layout):
        fd = filesystem.lock_directory(layout.directory)
    try:
        yield
    finally:
        filesystem.close(fd)


def _create(filesystem: FileSystem, layout: Layout) -> None:
    """Create the directory. Its parents aren't created, because they may be missing while a disk isn't mounted."""
    if not filesystem.exists(layout.directory):
        filesystem.mkdir(layout.directory)
    if not filesystem.exists(layout.format):  # this open, or an interrupted first one, has created the directory
        with contextlib.suppress(PermissionError):  # the parent may be unreadable if another user created the directory
            filesystem.sync_dir(layout.directory.parent)


@contextlib.contextmanager
def _naming_the_cause(filesystem: FileSystem, layout: Layout) -> Iterator[None]:
    directory = layout.directory
    try:
        yield
    except BlockingIOError:
        raise DirectoryInUseError(f"{directory}: {_holder(filesystem, layout)}", "stop it first") from None
    except (FileNotFoundError, FileExistsError, NotADirectoryError) as error:
        raise _wrong_path(filesystem, directory, error) from error
    except OSError as error:
        path = layout.lock if error.filename == str(layout.lock) else directory
        raise DataDirectoryError(f"{path} can't be written: {error.strerror or error}", hint_for(error)) from error


def _wrong_path(filesystem: FileSystem, directory: Path, error: OSError) -> DataDirectoryError:
    """Return the error that names the part of the path which is missing, or is a file."""
    target = directory.resolve()  # a link may lead to a disk that isn't mounted
    outside_in = [*reversed(target.parents), target]
    existing = [path for path in outside_in if filesystem.exists(path)]
    if isinstance(error, NotADirectoryError):
        return DataDirectoryError(f"{directory} can't be used: {existing[-1]} isn't a directory", "correct the path")
    missing = next((path for path in outside_in if path not in existing), target)
    hint = "create it, or mount its disk"
    return DataDirectoryError(f"{directory} can't be created: {missing} doesn't exist", hint)


def _holder(filesystem: FileSystem, layout: Layout) -> str:
    """Return "in use by pid N" with the pid in the LOCK file."""
    try:
        holder = json.loads(read_file(filesystem, layout.lock))
        return f"in use by pid {int(holder['pid'])}"
    except OSError, ValueError, KeyError, TypeError, CorruptionError:
        return "in use by another process"
