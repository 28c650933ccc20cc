"""Letting root create files that belong to the broker's user from their first moment.

A `chown` after the creation would be too late for a process that is killed in between. Instead, the creating thread
takes that user's file system ids for the one system call, which only Linux supports. This happens only in directories
that the user owns, and no existing file changes its owner, so a planted link can't give the user anybody else's file.
"""

import ctypes
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

_libc = ctypes.CDLL(None)  # Python's os module lacks setfsuid(2), and its seteuid() would change all threads
_users: list[tuple[int, int]] = []  # (uid, gid) of each active `creating_for`


@contextmanager
def creating_for(uid: int, gid: int) -> Iterator[None]:
    """Make `create_entry` act as this user in the user's directories, in all threads. The process must run as root."""
    _users.append((uid, gid))
    try:
        yield
    finally:
        _users.remove((uid, gid))


def create_entry(create: Callable[..., T], path: Path, *arguments: int) -> T:
    """Return `create(path, *arguments)`. `create` must accept `dir_fd`, as `os.open` and `os.mkdir` do."""
    if not _users or sys.platform != "linux":
        return create(path, *arguments)
    # Root opens the directory, because the user may have no access to its parents, such as /var/lib/private.
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        uid = os.fstat(directory).st_uid
        if (gid := dict(_users).get(uid)) is not None:
            with _file_system_ids(uid, gid):
                return create(path.name or ".", *arguments, dir_fd=directory)
    except PermissionError:
        pass  # root may still succeed, for example with a LOCK file that already belongs to root
    except OSError as error:
        error.filename = str(path)
        raise
    finally:
        os.close(directory)
    return create(path, *arguments)


def create_directory(path: Path, mode: int = 0o777, *, parents: bool = False) -> None:
    """Create a directory with `create_entry`, unless it exists."""
    if parents and not path.parent.exists():
        create_directory(path.parent, parents=True)
    try:
        create_entry(os.mkdir, path, mode)
    except OSError:
        if not path.is_dir():
            raise


@contextmanager
def _file_system_ids(uid: int, gid: int) -> Iterator[None]:
    try:
        _libc.setfsgid(gid)
        _libc.setfsuid(uid)
        yield
    finally:
        _libc.setfsuid(os.geteuid())
        _libc.setfsgid(os.getegid())
