"""Lets a root process create files that belong to the broker's user from the start.

A `chown` after the creation would leave a file owned by root if the process were killed in between. Instead, the
creating thread switches to the user's file system ids for that one system call, which only Linux supports. The switch
happens only in directories that the user owns, and no existing file changes its owner, so the user can't gain someone
else's file by planting a link.
"""

import ctypes
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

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


def create_entry[T](create: Callable[..., T], path: Path, *arguments: int) -> T:
    """Call `create(path, *arguments)`, as the parent directory's owner if `creating_for` is active for that user.

    `create` must accept `dir_fd`, as `os.open` and `os.mkdir` do. Its result is returned.
    """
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
