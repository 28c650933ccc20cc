"""Checks of the file system under a data directory, and settings for small machines."""

import logging
from dataclasses import replace
from pathlib import Path

from highway.errors import DataDirectoryError
from highway.storage.settings import MIB, StorageSettings

from .filesystem import FileSystem

# These file systems are refused: their locks and syncs depend on a server and mount options that can't be checked.
_REFUSED = {"nfs", "smb"}
_WARNINGS = {
    "tmpfs": "it is kept in memory, and a restart of the machine deletes it",
    "ramfs": "it is kept in memory, and a restart of the machine deletes it",
    "overlayfs": "it belongs to the container and is deleted with it; mount a volume there",
    "9p": "its server decides whether synced data is durable",
    "fuse": "its server decides whether synced data is durable",
}

# On a small disk, a journal file, the journal between two checkpoints, and RESERVE each take at most a sixteenth.
_SHARE = 16
# `checkpoint_bytes` is at most a quarter of the memory budget, because recovery may load twice that much into memory.
_MEMORY_SHARE = 4

_logger = logging.getLogger(__name__)


def check_medium(filesystem: FileSystem, directory: Path) -> None:
    """Check the file system of a directory, which need not exist yet.

    Raises DataDirectoryError for a network file system, and logs a warning if the data may not be durable.
    """
    existing = next((path for path in (directory, *directory.parents) if filesystem.exists(path)), directory)
    kind = filesystem.kind(existing)
    if kind in _REFUSED:
        raise DataDirectoryError(
            f"{directory} is on {kind}: locks and syncs aren't reliable on a network file system",
            "choose a directory on a local disk",
        )
    if kind in _WARNINGS:
        _logger.warning("%s is on %s: %s", directory, kind, _WARNINGS[kind])


def can_sync_whole(filesystem: FileSystem, directory: Path) -> bool:
    """Return whether one `syncfs` can replace many syncs: on a local disk, if the kernel reports its errors."""
    return filesystem.syncfs_tells and filesystem.kind(directory) == ""


def disk_share(total_bytes: int) -> int:
    """Return how many bytes of a disk one part of the journal, or RESERVE, may take."""
    return max(total_bytes // _SHARE, 1)


def fit_to_machine(settings: StorageSettings, total_bytes: int) -> StorageSettings:
    """Return the settings with journal and reserve sizes reduced to fit the disk size and the memory budget."""
    share = disk_share(total_bytes)
    journal_bytes = min(share, settings.memory_budget // _MEMORY_SHARE)
    return replace(
        settings,
        journal_file_bytes=min(settings.journal_file_bytes, max(share, MIB)),
        checkpoint_bytes=min(settings.checkpoint_bytes, max(journal_bytes, MIB)),
        reserve_bytes=min(settings.reserve_bytes, share),
    )
