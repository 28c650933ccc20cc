"""Decide how much disk space a backup may take.

On the broker's own disk, a backup leaves a margin free. The broker needs it for its next journal file and checkpoint,
and for the messages until the next backup. A backup begins only if it fits beside the whole margin. The broker goes on
writing during the copy, so the backup gives up if half of the margin is gone.
"""

import contextlib
import uuid
from pathlib import Path

from highway.errors import DiskFullError
from highway.storage.checking.verification import directory_bytes
from highway.storage.disk.filesystem import DISK
from highway.storage.settings import MIB

from .backup import measure_backup
from .earlier_copies import EarlierCopies

# The margin is at most an eighth of the disk. That fits a journal file and a checkpoint, which each take up to a
# sixteenth of a small disk: see `fit_to_machine`.
_MARGIN_SHARE = 8
# On a large disk, a margin of an eighth would refuse harmless backups. So the margin is capped at the size of the data
# directory, or at this value if that is larger.
_LEAST_GROWTH_BYTES = 256 * MIB


class BackupSpace:
    """Checks the free space on a backup's disk. The folder need not exist yet. Any method may raise OSError."""

    def __init__(self, data_dir: Path, backup: Path) -> None:
        self._backup = backup
        self._folder = _nearest_existing(backup)
        self._margin = 0
        if _share_space(_nearest_existing(data_dir), self._folder):
            growth = max(directory_bytes(data_dir), _LEAST_GROWTH_BYTES)
            self._margin = min(growth, DISK.total_bytes(self._folder) // _MARGIN_SHARE)

    def needed_for(self, directory: Path, earlier: EarlierCopies, *, link: bool) -> int:
        """Return the bytes that a backup of `directory` has to write. Hard links take none."""
        size = measure_backup(directory)
        if link and size.sealed and self.can_link(next(iter(size.sealed))):
            return size.other_bytes
        new_bytes = sum(length for path, length in size.sealed.items() if path not in earlier.identical)
        return size.other_bytes + new_bytes

    def lacks(self, needed: int) -> int:
        """Return how many bytes must be freed before `needed` bytes fit; 0 if they fit now."""
        if DISK.total_bytes(self._folder) == 0:
            return 0  # some network file systems don't report their size
        return max(0, needed + self._margin - DISK.free_bytes(self._folder))

    def refusal(self, needed: int, hint: str) -> DiskFullError:
        """Return the error for a backup that doesn't fit."""
        free = _mib(DISK.free_bytes(self._folder))
        margin = f", of which {_mib(self._margin)} must stay free for the broker" if self._margin else ""
        return DiskFullError(
            f"{self._backup} doesn't fit: it needs {_mib(needed)}, and its disk has {free}{margin}", hint
        )

    def check_margin(self) -> None:
        """Raise DiskFullError if less than half of the broker's margin is free, so that the running backup stops."""
        if self._margin and (free := DISK.free_bytes(self._folder)) < self._margin // 2:
            raise DiskFullError(
                f"{self._backup} was given up: its disk had only {_mib(free)} left, which the broker needs",
                "free some space, or choose another disk",
            )

    def can_link(self, file: Path) -> bool:
        """Test with a real hard link, because links also fail between mounts of one disk, and on some file systems."""
        trial = self._folder / f".highway-link-{uuid.uuid4().hex}"
        try:
            DISK.link(file, trial)
        except OSError:
            return False
        finally:
            with contextlib.suppress(OSError):
                DISK.unlink(trial)
        return True


def _nearest_existing(path: Path) -> Path:
    real = path.resolve()
    return next(one for one in (real, *real.parents) if DISK.exists(one))


def _share_space(one: Path, other: Path) -> bool:
    """Return whether two folders draw on the same free space."""
    if one.stat().st_dev == other.stat().st_dev:
        return True
    # The volumes of btrfs, ZFS and APFS are different devices that report the free space of their common pool.
    return DISK.free_bytes(one) == DISK.free_bytes(other)


def _mib(size: int) -> str:
    return f"{size / MIB:,.1f} MiB"
