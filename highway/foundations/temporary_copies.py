"""Temporary copies of a cluster's data, which backups, restores, exports and an erasure's list work on.

    highway-copy-<random>/
        LOCK     locked by the command that uses the copy
        data/    a data directory

A killed command leaves its copy behind, with messages that may be erased later. An unlocked copy is therefore
deleted by the next copy in that folder, by an erasure, and by a node at its start.

The lock is a file, because NFS shares no locks of directories between machines, and backups often go there.
"""

import fcntl
import logging
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

PREFIX = "highway-copy-"
_NAME = re.compile(PREFIX + "[a-z0-9_]{8}")  # as `tempfile.mkdtemp` generates it
_LOCK = "LOCK"
_DATA = "data"

_logger = logging.getLogger("highway.storage")


@contextmanager
def temporary_copy(parent: Path) -> Iterator[Path]:
    """Yield a path for a data directory in `parent`, and delete that directory afterwards. Raises OSError."""
    parent.mkdir(parents=True, exist_ok=True)
    delete_abandoned(parent)
    with ExitStack() as stack:
        while True:
            folder = Path(tempfile.mkdtemp(prefix=PREFIX, dir=parent))
            # Until the new folder is locked, another command may take it for abandoned, and delete it.
            with suppress(BlockingIOError, FileNotFoundError):
                stack.enter_context(_deleted_afterwards(folder))
                break
        yield folder / _DATA


def delete_abandoned(parent: Path) -> dict[Path, OSError]:
    """Delete the copies in `parent` that no command uses. Return the error for each that can't be deleted."""
    errors = {}
    for folder in sorted(parent.glob(f"{PREFIX}*")):
        try:
            if _is_copy(folder):
                with _deleted_afterwards(folder):
                    pass
        except BlockingIOError, FileNotFoundError:
            continue  # another command is using it, or has just deleted it
        except OSError as error:
            errors[folder] = error
    return errors


def delete_abandoned_or_warn(data_dir: Path) -> None:
    """Delete the abandoned copies in a node's data directory, and log those that stay, such as root's."""
    for folder, error in delete_abandoned(data_dir).items():
        _logger.warning(
            "can't delete %s: %s; it is a temporary copy of the cluster's messages, so delete it unless a command is "
            "using it",
            folder,
            error.strerror,
        )


def _is_copy(folder: Path) -> bool:
    """Return whether a folder is a temporary copy. An operator may have given a backup a similar name."""
    if not _NAME.fullmatch(folder.name) or folder.is_symlink() or not folder.is_dir():
        return False
    return {entry.name for entry in folder.iterdir()} <= {_LOCK, _DATA}


@contextmanager
def _deleted_afterwards(folder: Path) -> Iterator[None]:
    """Lock a copy, and delete it at the end. Raises BlockingIOError if it is locked, FileNotFoundError if it is gone."""
    with ExitStack() as stack:
        # Follow no links, because root may be working in a directory that the broker's user can change.
        folder_fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        stack.callback(os.close, folder_fd)
        stack.callback(_remove_if_empty, folder)  # after closing the lock, because NFS keeps open files in the folder
        lock_fd = os.open(_LOCK, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600, dir_fd=folder_fd)
        stack.callback(os.close, lock_fd)
        fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if not os.path.samestat(os.fstat(lock_fd), os.lstat(_LOCK, dir_fd=folder_fd)):
            raise FileNotFoundError(folder)  # the previous holder has deleted the lock since it was opened here
        try:
            yield
        finally:
            with suppress(FileNotFoundError):
                shutil.rmtree(_DATA, dir_fd=folder_fd)
            os.unlink(_LOCK, dir_fd=folder_fd)


def _remove_if_empty(folder: Path) -> None:
    with suppress(OSError):
        folder.rmdir()
