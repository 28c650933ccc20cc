"""Keeping writers out of a backup. It looks like a data directory, but any change makes its restore fail."""

import shlex
from contextlib import suppress

from highway.errors import DataDirectoryError
from highway.storage.checkpoint.checkpoint import CheckpointSlots, are_of_backup
from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.layout import Layout

from .manifest import MANIFEST


def is_backup(layout: Layout, filesystem: FileSystem) -> bool:
    """Return whether a directory is a backup that no writer has opened.

    The manifest alone proves nothing: a backup that was copied with `cp` may have served for years.
    """
    with suppress(OSError):  # recovery reports an unreadable directory
        if filesystem.exists(layout.directory / MANIFEST):
            checkpoints = CheckpointSlots(filesystem, layout.directory).load()
            if len(checkpoints) == len(layout.checkpoints):
                return are_of_backup(checkpoints)
            # A checkpoint is damaged. Every writer leaves the LOCK file, which is weaker proof: operators delete it.
            return not filesystem.exists(layout.lock)
    return False


def refuse_backup(layout: Layout, filesystem: FileSystem) -> None:
    """Raise DataDirectoryError if a directory is a backup. Call it before taking the lock, which creates a file."""
    if is_backup(layout, filesystem):
        directory = layout.directory
        command = shlex.join(["highway", "backup", "restore", str(directory), "NEW_DIRECTORY"])
        raise DataDirectoryError(
            f"{directory} is a backup, and couldn't be restored after a change",
            f"restore it, and use the new directory: {command}; if it is a spare copy, delete {directory / MANIFEST}",
        )
