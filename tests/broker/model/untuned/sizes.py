"""The sizes of the manual, and a disk on which they are scaled down together, so that a few messages reach them."""

from collections import deque
from dataclasses import replace
from itertools import count
from pathlib import Path
from pkgutil import resolve_name
from random import Random

KIB, MIB = 1 << 10, 1 << 20
SCALE = 1024
OTHER_BYTES = 256 * MIB  # the built-in size limit of the log `other`
MOST_ROOM_BYTES = 1024 * MIB
LEAST_SEGMENT_BYTES = MIB  # what a spared segment counts as
KEPT_BACKUPS = 7
CHECKPOINT_BYTES = 128 * KIB  # of a scaled broker, whose journal would otherwise take most of the disk
SPARE_KIB = (200, 200, 2000, 5000, 100_000)  # see `disk_bytes`

CAMERA = "yard/camera"  # it has no entry, and no reader
FRAME_BYTES = 12 * KIB
MOST_FRAMES = 24  # in a day; they replace all of a scaled `other`

# The most that a site takes if its limits wait for nobody: a full `other`, a day of frames, the journal and the copies.
_SITE_BYTES = 1900 * KIB
_BACKUP_BYTES = 270 * KIB
_SCALED = (
    "highway.storage.log.spared.MOST_BYTES",
    "highway.storage.log.backlogs.LEAST_BYTES",
    "highway.storage.log.segment_sizes._MIN_STEP_BYTES",
    "highway.storage.log.segment_sizes._BURST_BYTES",
)


def frame(number):
    return Random(number).randbytes(FRAME_BYTES)


def scale_constants(patches):
    for name in _SCALED:
        patches.setattr(name, resolve_name(name) // SCALE)


def scaled(log, scale):
    """Return a log's settings with lower sizes. A built-in limit still counts as one that nobody wrote."""
    keys = ("retention_bytes", "segment_bytes", "flush_bytes")
    return replace(log, **{key: getattr(log, key) // scale for key in keys if getattr(log, key)})


def disk_bytes(spare_kib, *, has_backups):
    """Return the size of a disk on which `spare_kib` always stay free if no limit waits."""
    return _SITE_BYTES + has_backups * KEPT_BACKUPS * _BACKUP_BYTES + spare_kib * KIB


class Backups:
    """Nightly hard links to the sealed segments, on the broker's `SimulatedFileSystem`."""

    def __init__(self):
        self._folders = (Path(f"/backup-{number}") for number in count())
        self._kept = deque(maxlen=KEPT_BACKUPS)

    def rotate(self, harness, nights):
        """Take the backups of some nights without traffic. They have the same files, and so share a folder."""
        disk, folder = harness.filesystem, next(self._folders)
        disk.mkdir(folder)
        for name, log in harness.storage.logs.items():
            for segment in log.writer.segments[:-1]:
                disk.link(segment.path, folder / f"{name}-{segment.path.name}")
        before = {*self._kept, folder}
        self._kept.extend([folder] * nights)
        for old in sorted(before - set(self._kept)):
            disk.remove_tree(old)
