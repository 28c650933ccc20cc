"""Which folders of a data directory are on other disks, and the refusal to open it while such a disk is missing.

Any other empty folder is damage, which must not prevent a start: a gateway often has one folder in `logs/`, so that is
one bad file.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from highway.storage.checking.empty_folders import empty_mounts, require_disks
from highway.storage.checkpoint.checkpoint import CheckpointSlots, are_of_backup
from highway.storage.disk.filesystem import DISK
from highway.storage.disk.layout import Layout, content_of
from highway.storage.disk.mounts import is_mount_point

_VOLATILE = ("tmpfs", "ramfs", "overlayfs")  # a boot or a new container empties these, and the files never return


def mounted_parts(data_dir: Path, recorded: Iterable[str] = ()) -> list[str]:
    """Return the folders that are on other disks, relative to `data_dir`.

    Of the `recorded` folders, those stay whose disk is missing now, so that a reload doesn't forget them.
    """
    layout = Layout(data_dir)
    missing = empty_mounts(layout, DISK, [data_dir / name for name in recorded])
    parts = dict.fromkeys([*_mounts_and_links(layout), *missing])
    return [str(part.relative_to(data_dir)) for part in parts]


def require_mounts(data_dir: Path, recorded: Iterable[str]) -> None:
    """Raise DataDirectoryError if a needed folder is empty, and is a link or `recorded` by the last run.

    A folder whose disk is mounted doesn't count, because waiting wouldn't bring its files back.
    """
    layout = Layout(data_dir)
    with suppress(OSError):  # recovery reports unreadable files, or works around them
        earlier = [data_dir / name for name in recorded]
        if earlier and are_of_backup(CheckpointSlots(DISK, data_dir).load()):
            earlier = []  # a restore copies the record of another directory
        parts = [*earlier, *_mounts_and_links(layout)]
        require_disks(layout, DISK, [part for part in parts if not _is_mounted(part)])


def _mounts_and_links(layout: Layout) -> list[Path]:
    parts = [layout.journal, layout.meta, layout.logs]
    with suppress(OSError):
        parts += [layout.logs / name for name in content_of(DISK, layout.logs)]
    # Unlike the methods of `Path`, these functions raise no error for an entry that the disk can't read.
    found = [part for part in parts if os.path.islink(part) or is_mount_point(part)]  # noqa: PTH114
    return [part for part in found if not _is_volatile(part, layout)]


def _is_volatile(part: Path, layout: Layout) -> bool:
    """Return whether a folder can be emptied by a boot that keeps the rest of the data directory."""
    return DISK.kind(part) in _VOLATILE and DISK.kind(layout.directory) not in _VOLATILE


def _is_mounted(part: Path) -> bool:
    return is_mount_point(Path(os.path.realpath(part)))
