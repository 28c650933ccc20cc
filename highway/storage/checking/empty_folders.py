"""Finding the folders of a data directory that should have files, and have none.

Their disk may not be mounted. An open would record their data as lost, and write to the mount point, where the disk
hides the new files when it returns. Only a repair opens such a directory, and so gives the data up.
"""

import shlex
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from highway.errors import DataDirectoryError
from highway.foundations.ranges import subtract
from highway.storage.checkpoint.checkpoint import NO_SEGMENT, CheckpointSlots, LogState
from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.layout import Layout, content_of
from highway.storage.disk.read_errors import with_advice
from highway.storage.journal.sync_mark import NO_MARK, read_sync_mark


def require_folders(layout: Layout, filesystem: FileSystem) -> None:
    """Raise DataDirectoryError if any needed folder is empty. For commands: a broker must survive a lost folder."""
    with with_advice(f"can't read {layout.directory}"):
        for folder in _needed_folders(layout, filesystem):
            if not content_of(filesystem, folder):
                raise DataDirectoryError(f"{folder} is missing or empty", _advice(layout, folder))


def require_disks(layout: Layout, filesystem: FileSystem, mounts: Iterable[Path]) -> None:
    """Raise DataDirectoryError if one of `mounts`, the folders that belong on other disks, is needed and empty."""
    for mount in empty_mounts(layout, filesystem, mounts):
        raise DataDirectoryError(f"{mount} is empty, but had data on another disk", _advice(layout, mount))


def empty_mounts(layout: Layout, filesystem: FileSystem, mounts: Iterable[Path]) -> list[Path]:
    """Return those of `mounts` that are empty, although they are a needed folder or contain one."""
    with suppress(OSError):  # recovery reports unreadable files, or works around them
        if empty := [mount for mount in mounts if not content_of(filesystem, mount)]:
            needed = set(_needed_folders(layout, filesystem))
            needed |= {folder.parent for folder in needed}
            return [mount for mount in empty if mount in needed]
    return []


def has_synced_journal(layout: Layout, filesystem: FileSystem) -> bool:
    """Return whether a run has synced a journal file. A backup, or a restored directory, may have no such file."""
    return read_sync_mark(filesystem, layout.synced) != NO_MARK


def _needed_folders(layout: Layout, filesystem: FileSystem) -> list[Path]:
    """Return the folders that must have files, by the newest checkpoint. Raises OSError."""
    needed = []
    for checkpoint in CheckpointSlots(filesystem, layout.directory).load()[:1]:
        needed += [layout.log_directory(log.name, log.uuid) for log in checkpoint.logs if _has_stored_records(log)]
        if checkpoint.meta_entry > 1:
            needed.append(layout.meta)
        if checkpoint.journal_frame < checkpoint.durable_frame or has_synced_journal(layout, filesystem):
            needed.append(layout.journal)
    return needed


def _has_stored_records(state: LogState) -> bool:
    """Return whether a log has records in segments. Recorded losses don't count: a repair wouldn't end the refusal."""
    if not state.name or state.active_base == NO_SEGMENT or state.log_start >= state.durable_end:
        return False
    return bool(subtract([(state.log_start, state.durable_end)], state.gaps))


def _advice(layout: Layout, folder: Path) -> str:
    """Return the hint for an empty folder. A repair can't create files behind a link that leads nowhere."""
    broken = [path for path in (folder, folder.parent) if path.is_symlink() and not path.exists()]
    first_step = f"remove the link {broken[0]}, and " if broken else ""
    command = shlex.join(["highway", "log", "repair", "--apply", "--data-dir", str(layout.directory)])
    return f"mount its disk; if the files are lost, {first_step}give their data up: {command}"
