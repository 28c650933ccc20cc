"""Detecting mount points, and whether a file system has stayed mounted, so that even its unsynced writes are still there.

Only Linux provides this information. Unsynced writes are lost when the machine restarts or the file system fails, and
both lead to a new mount.
"""

import ctypes
import os
import struct
from pathlib import Path

from highway.clock import boot_id

_LIBC = ctypes.CDLL(None)  # each instance is a reference cycle
_AT_FDCWD = -100
_STATX_MNT_ID_UNIQUE = 0x4000  # since Linux 6.8; the older mount id is used again after an unmount
_STATX_ATTR_MOUNT_ROOT = 0x2000  # since Linux 5.8
_AT_SYMLINK_NOFOLLOW = 0x100
_STATX = struct.Struct("=I4xQ128xQ104x")  # stx_mask, stx_attributes and stx_mnt_id, see statx(2)


def is_mount_point(path: Path) -> bool:
    """Return whether anything is mounted at `path`. `os.path.ismount` alone misses a bind mount within one disk."""
    _, attributes, _ = _statx(path, _AT_SYMLINK_NOFOLLOW)
    return bool(attributes & _STATX_ATTR_MOUNT_ROOT) or os.path.ismount(path)


def mount_identity(path: Path) -> str:
    """Return a string that changes with each new mount of the file system of `path`; "" if that can't be detected."""
    boot = boot_id()
    mount = boot and (_superblock(path) or _mount(path))
    return mount and f"{boot} {mount}"


def _superblock(path: Path) -> str:
    """Identify a mounted ext4, XFS or F2FS by its directory in sysfs, which gets a new inode at each mount.

    Unlike a mount id, it is the same in each new container, and in each start of a service with `ProtectSystem=`.
    """
    try:
        number = path.stat().st_dev
        device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").readlink().name
        for kind in ("ext4", "xfs", "f2fs"):
            directory = Path("/sys/fs", kind, device)
            if directory.exists():
                return f"{kind}/{device}/{directory.stat().st_ino}"
    except OSError:
        pass
    return ""


def _mount(path: Path) -> str:
    """Identify a mount by its id."""
    mask, _, mount_id = _statx(path)
    return f"mount/{mount_id}" if mask & _STATX_MNT_ID_UNIQUE else ""


def _statx(path: Path, flags: int = 0) -> tuple[int, ...]:
    """Return the fields of `_STATX`, or zeros after an error. Some builds of Python lack `os.statx`."""
    statx = getattr(_LIBC, "statx", None)
    buffer = ctypes.create_string_buffer(_STATX.size)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), flags, _STATX_MNT_ID_UNIQUE, buffer):
        return 0, 0, 0
    return _STATX.unpack(buffer.raw)
