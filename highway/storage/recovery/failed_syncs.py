"""Handling of failed syncs.

When a sync fails, the kernel still marks the pages as clean. Reads then return data that the medium may not have, and
the next sync succeeds without writing it. So:

1. The file POISON is created before the caller gets the error.
2. Every later sync fails too. Nothing more is acknowledged, and the broker exits. If the file belongs to one log, only
   the syncs of this log fail, and only this log stops. `SyncWatch` notifies the storage directly, because callers such
   as retention and maintenance continue after an error.
3. The next open finds POISON and drops all cached pages, so that it reads what the medium has. It continues like an
   open after a power cut, and deletes POISON after its first checkpoint.

POISON needs no sync: a power cut that removes it also removes the cached pages.
"""

import errno
import json
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, cast

from highway.storage.disk.filesystem import FileSystem, is_shortage, opened
from highway.storage.disk.layout import Layout

_SYNCS = frozenset({"fdatasync", "fsync", "syncfs", "sync_dir"})

_logger = logging.getLogger(__name__)


class SyncError(OSError):
    """A sync has failed. The errno is always EIO, because ENOSPC would make the caller free space and retry."""

    def __init__(self, reason: str, *, is_shared: bool) -> None:
        super().__init__(errno.EIO, reason)
        self.is_shared = is_shared  # False: only the files of one log are affected


class SyncWatch:
    """Creates `poison` when a sync fails, and then refuses further syncs. Other calls go to the file system below."""

    def __init__(self, below: FileSystem, poison: Path) -> None:
        self._below = below
        self._poison = poison
        self._logs = Layout(poison.parent).logs
        self._failures: dict[Path | None, str] = {}  # by the directory of a log; None for all other files
        self._paths: dict[int, Path] = {}  # the path of each descriptor that is open for writing
        self._report: Callable[[Path | None, SyncError], None] = lambda _directory, _error: None

    @property
    def filesystem(self) -> FileSystem:
        """The watched file system."""
        return cast("FileSystem", self)

    def report_to(self, report: Callable[[Path | None, SyncError], None]) -> None:
        """Register `report(directory, error)`, which is called in the syncing thread when a sync fails.

        `directory` is that of the affected log, or None if the whole storage is affected. Raises SyncError if a sync
        has already failed.
        """
        for owner in self._failures:
            raise self._error(owner)
        self._report = report

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._below, name)
        return partial(self._sync, method) if name in _SYNCS else method

    def open(self, path: Path, *, write: bool = False, create: bool = False) -> int:
        fd = self._below.open(path, write=write, create=create)
        if write or create:
            self._paths[fd] = path
        return fd

    def close(self, fd: int) -> None:
        self._paths.pop(fd, None)
        self._below.close(fd)

    def _owner(self, directory: Path) -> Path | None:
        return directory if directory.parent == self._logs else None

    def _sync(self, sync: Callable[[Any], None], target: int | Path) -> None:
        if isinstance(target, int):
            path = self._paths.get(target, self._poison.parent)
            owner = self._owner(path.parent)
        else:
            path = target
            owner = self._owner(path)
        if None in self._failures:
            owner = None
        if owner not in self._failures:
            try:
                sync(target)
            except OSError as error:
                if not isinstance(target, int) and _is_not_opened(error):
                    raise
                self._failures[owner] = f"a sync failed: {path}: {error.strerror or error}"
                create_poison(self._below, self._poison, self._failures[owner])
                self._report(owner, self._error(owner))
            else:
                return
        raise self._error(owner)

    def _error(self, owner: Path | None) -> SyncError:
        return SyncError(self._failures[owner], is_shared=owner is None)


def _is_not_opened(error: OSError) -> bool:
    """Return whether `sync_dir` failed while opening the directory, before it attempted the sync."""
    return isinstance(error, PermissionError | FileNotFoundError) or is_shortage(error)


def create_poison(filesystem: FileSystem, path: Path, reason: object) -> None:
    """Create POISON unless it exists. Errors are only logged, because the caller handles the failed sync."""
    try:
        if filesystem.exists(path):
            return
        with opened(filesystem, path, create=True) as fd:
            filesystem.pwrite(fd, json.dumps({"reason": str(reason)}).encode() + b"\n", 0)
    except OSError as error:
        _logger.error("can't create %s: %s", path, error)


def drop_caches(filesystem: FileSystem, layout: Layout) -> None:
    """Drop the cached pages of every file that the storage reads."""
    for path in layout.files(filesystem):
        filesystem.drop_cache(path)
