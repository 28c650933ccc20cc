"""A mark in the LOCK file, which lets the next start distinguish a killed process from a loss of unsynced writes.

A BALANCED record is acknowledged once it is written. No acknowledged BALANCED record is therefore lost if the next run
finds the same files in the same mount. The mark needs no sync, because any event that loses it also changes the mount.

Every process that takes the lock erases the mark, and a run writes its own only after its first checkpoint. So a mark
always describes the run whose end is being recovered. Without a mark, every log may have lost records.
"""

import json
import logging
from collections.abc import Iterable
from typing import NamedTuple

from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.layout import Layout
from highway.storage.disk.small_files import read_file
from highway.storage.settings import Durability, LogSettings

_logger = logging.getLogger(__name__)


class LastRun(NamedTuple):
    """What is known of the run before this one."""

    kept_writes: bool = False  # everything that the previous run wrote has survived, synced or not
    fast: frozenset[str] = frozenset()  # the configured logs that were FAST at some time

    def kept_acknowledged(self, log: str) -> bool:
        """Return whether a log certainly has all records that were acknowledged or visible."""
        return self.kept_writes and log.partition("/")[0] not in self.fast


UNKNOWN_RUN = LastRun()


def read_last_run(filesystem: FileSystem, layout: Layout) -> LastRun:
    """Read the previous run's mark from LOCK. Call it before taking the lock, which erases the mark."""
    try:
        mark = json.loads(read_file(filesystem, layout.lock))
        is_same = bool(mark["files"]) and mark["files"] == _identify(filesystem, layout)
        return LastRun(is_same and not filesystem.exists(layout.poison), frozenset(mark["fast"]))
    except OSError, ValueError, KeyError, TypeError:
        return UNKNOWN_RUN


def _identify(filesystem: FileSystem, layout: Layout) -> str:
    """Return an identifier that changes if the directory is remounted or copied; "" if that can't be detected.

    Restoring all files from a copy changes the ctime of FORMAT. Restoring only changed files gives SYNCED a new inode.
    """
    constant, changed_ns = filesystem.identity(layout.format)
    changing, _ = filesystem.identity(layout.synced)
    return constant and f"{constant} {changed_ns} {changing}"


class RunMark:
    """Writes the mark of this run to `fd`, the descriptor of LOCK."""

    def __init__(self, filesystem: FileSystem, layout: Layout, fd: int) -> None:
        self._filesystem = filesystem
        self._layout = layout
        self._fd = fd
        self._fast: set[str] = set()
        self._is_written = False

    def begin(self, logs: Iterable[LogSettings]) -> None:
        """Write the mark, after the first checkpoint and before the first append."""
        self._fast = _fast_among(logs)
        self._write()

    def change(self, logs: Iterable[LogSettings]) -> None:
        """Add the logs that become FAST to the mark. Call it before the new settings apply."""
        added = _fast_among(logs) - self._fast
        if added and self._is_written:
            self._fast |= added
            self._write()

    def _write(self) -> None:
        filesystem = self._filesystem
        self._is_written = False
        try:
            holder = json.loads(read_file(filesystem, self._layout.lock))
            mark = {"files": _identify(filesystem, self._layout), "fast": sorted(self._fast)}
            # The text only grows, so no truncation is needed.
            filesystem.pwrite(self._fd, json.dumps(holder | mark).encode() + b"\n", 0)
        except OSError, ValueError:
            self._erase()
        else:
            self._is_written = True

    def _erase(self) -> None:
        try:
            self._filesystem.truncate(self._fd, 0)
        except OSError as error:
            _logger.error("can't write %s; a kill may lose FAST messages unreported: %s", self._layout.lock, error)


def _fast_among(logs: Iterable[LogSettings]) -> set[str]:
    return {settings.name for settings in logs if settings.durability == Durability.FAST}
