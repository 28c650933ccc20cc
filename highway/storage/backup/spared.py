"""Choose the backup that rotation spares, because it may have messages that the newer backups lack.

That is the newest intact backup. A backup that can't be read now may be intact too, so it is spared instead if no backup
verifies and something is known to be damaged. Read errors alone spare nothing: one bad sector in a shared file makes
every backup unreadable, and on a full disk a healthy broker would never get a new one.
"""

from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from pathlib import Path

from highway.errors import StorageError
from highway.storage.checking.findings import Finding
from highway.storage.checking.verification import verify

from .restore import verify_backup


class Condition(Enum):
    """What a verification says about a backup or a data directory."""

    INTACT = auto()
    UNKNOWN = auto()  # a read error may pass
    DAMAGED = auto()


def choose_spared(backups: Sequence[Path], source: Callable[[], Condition]) -> Path | None:
    """Return the backup to spare, if any. `backups` are oldest first.

    `source` returns the condition of the broker's data. It may read all of it, so it is called only if that matters.
    """
    oldest_unknown = None
    has_damaged_backup = False
    for backup in reversed(backups):
        condition = _condition_of_backup(backup)
        if condition is Condition.INTACT:
            return backup
        if condition is Condition.UNKNOWN:
            oldest_unknown = backup
        else:
            has_damaged_backup = True
    if oldest_unknown is None:
        return None
    of_source = source()
    if of_source is Condition.INTACT:
        return None  # the next backup will lack nothing
    return oldest_unknown if has_damaged_backup or of_source is Condition.DAMAGED else None


def condition_of_source(data_dir: Path | None) -> Condition:
    """Verify a data directory. None stands for a cluster, which has no files to verify."""
    if data_dir is None:
        return Condition.UNKNOWN
    try:
        return _condition(verify(data_dir).damaged)
    except OSError, StorageError:
        return Condition.UNKNOWN


def _condition_of_backup(backup: Path) -> Condition:
    try:
        return _condition(verify_backup(backup).damaged)
    except OSError, StorageError:
        return Condition.UNKNOWN


def _condition(damage: Iterable[Finding]) -> Condition:
    kinds = {finding.kind for finding in damage} - {"index"}  # the broker rebuilds an index
    if not kinds:
        return Condition.INTACT
    if kinds & {"segment", "hole"}:
        return Condition.DAMAGED  # no read error causes these findings
    # Recovery calls an unreadable checkpoint damaged. In a backup, real damage would also differ from the manifest.
    if "unreadable" in kinds or kinds == {"checkpoint"}:
        return Condition.UNKNOWN
    return Condition.DAMAGED
