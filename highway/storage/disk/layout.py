"""The paths in a data directory, its lock, and its FORMAT file."""

import contextlib
import errno
import json
import os
import uuid
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import quote, unquote

from crc32c import crc32c

from highway.clock import Clock
from highway.errors import CorruptionError, DataDirectoryError, DirectoryInUseError
from highway.storage.disk.small_files import read_file

from .filesystem import FileSystem
from .mounts import boot_id

DATA_FORMAT = 2  # version 1 has segments with a single copy of their header
_FORMAT_CRC = b', "crc32c": "'
_MAX_NAME_BYTES = 200  # of a log directory's name before its uuid; file names have at most 255 B
_CUT = "+"  # the last character of a shortened name; percent-encoded names have none


class Layout:
    """The paths of one data directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.lock = directory / "LOCK"
        self.format = directory / "FORMAT"
        self.floors = directory / "FLOORS"
        self.poison = directory / "POISON"
        self.reserve = directory / "RESERVE"
        self.synced = directory / "SYNCED"
        self.journal = directory / "journal"
        self.meta = directory / "meta"
        self.logs = directory / "logs"
        self.quarantine = directory / "quarantine"
        self.checkpoints = directory / "CHECKPOINT.a", directory / "CHECKPOINT.b"

    def files(self, filesystem: FileSystem) -> list[Path]:
        """Return the existing files that hold data: FORMAT, checkpoints, journal, snapshots and segments."""
        folders = [self.journal, self.meta, *(self.logs / name for name in filesystem.listdir(self.logs))]
        paths = [path for path in (self.format, *self.checkpoints) if filesystem.exists(path)]
        for folder in folders:
            with contextlib.suppress(NotADirectoryError):
                paths += [folder / name for name in filesystem.listdir(folder)]
        return sorted(paths)

    def log_directory(self, name: str, log_uuid: bytes) -> Path:
        """Return the directory of a log's segments. Its name is the percent-encoded log name and a part of the uuid.

        A long log name is shortened, see `log_name`; the uuid keeps the names of such directories unique.
        """
        encoded = quote(name, safe="")
        if len(encoded) > _MAX_NAME_BYTES:
            encoded = encoded[: _MAX_NAME_BYTES - 1] + _CUT
        return self.logs / f"{encoded}-{log_uuid[:4].hex()}"


def log_name(directory: str, topic: bytes | None) -> str | None:
    """Return the name of a log from the name of its directory; None if that is shortened and `topic` is None.

    Only logs of single topics have long names. Such a name is `<log>/<topic>`, and every record of the log has the
    topic.
    """
    encoded = directory.rpartition("-")[0]
    if not encoded.endswith(_CUT):
        return unquote(encoded)
    return None if topic is None else f"{unquote(encoded).partition('/')[0]}/{topic.decode()}"


def remove_directories(filesystem: FileSystem, directories: Iterable[Path]) -> None:
    """Delete the directories that exist, with the files in them."""
    for directory in directories:
        if filesystem.exists(directory):
            for name in filesystem.listdir(directory):
                filesystem.unlink(directory / name)
            filesystem.rmdir(directory)


def is_read_only(filesystem: FileSystem, layout: Layout) -> bool:
    """Return whether there is a data directory on a read-only file system.

    The mount options aren't reliable: after an error ext4 refuses writes, but still shows `rw`.
    """
    try:
        filesystem.close(filesystem.open(layout.format, write=True))
    except OSError as error:
        return error.errno == errno.EROFS
    return False


def lock_directory(filesystem: FileSystem, layout: Layout, clock: Clock) -> int:
    """Create the directory if it is missing and lock it; return the descriptor that holds the lock.

    Raises DirectoryInUseError, with the pid, if another process has the lock. The kernel releases the lock when the
    process ends, so a killed broker leaves nothing to clean up.
    """
    try:
        if not filesystem.exists(layout.directory):
            filesystem.mkdir(layout.directory)
        if not filesystem.exists(layout.format):  # this open, or an interrupted first one, has created the directory
            with contextlib.suppress(PermissionError):  # another user has created it in a directory that isn't readable
                filesystem.sync_dir(layout.directory.parent)
        fd = filesystem.lock(layout.lock)
    except BlockingIOError:
        raise DirectoryInUseError(f"{layout.directory}: {_holder(filesystem, layout)}", "stop it first") from None
    except OSError as error:
        raise DataDirectoryError(
            f"{layout.directory} can't be written: {error.strerror or error}", "check its owner and mode"
        ) from error
    holder = {"pid": os.getpid(), "boot_id": boot_id(), "start_ms": clock.now_ms()}
    try:
        filesystem.truncate(fd, 0)
        filesystem.pwrite(fd, json.dumps(holder).encode() + b"\n", 0)
    except OSError:
        pass  # with a full disk the broker must still start to serve readers
    return fd


def encode_format(version: int | None = None) -> bytes:
    """Return the content of FORMAT for a new data directory: JSON that ends with a checksum of the text before it."""
    version = version or DATA_FORMAT
    content = {"format": version, "min_reader": version, "uuid": uuid.uuid4().hex}
    head = json.dumps(content).encode()[:-1]
    return head + _FORMAT_CRC + b'%08x"}\n' % crc32c(head)


def parse_format(data: bytes, path: str) -> tuple[int, int]:
    """Return (format, lowest format that a reader must support); raises CorruptionError if FORMAT is damaged."""
    head, found, rest = data.rpartition(_FORMAT_CRC)
    if found and rest != b'%08x"}\n' % crc32c(head):
        raise CorruptionError(path, len(head), "the checksum of FORMAT is wrong")
    try:
        content = json.loads(data)
        written, needed = int(content["format"]), int(content["min_reader"])
    except (ValueError, KeyError, TypeError) as error:
        raise CorruptionError(path, 0, f"FORMAT can't be decoded: {error!r}") from None
    if not found and (written, needed, len(content)) != (1, 1, 3):  # the first versions wrote no checksum
        raise CorruptionError(path, len(data), "FORMAT has no checksum")
    return written, needed


def _holder(filesystem: FileSystem, layout: Layout) -> str:
    """Return "in use by pid N" with the pid in the LOCK file."""
    try:
        holder = json.loads(read_file(filesystem, layout.lock))
        return f"in use by pid {int(holder['pid'])}"
    except (OSError, ValueError, KeyError, TypeError, CorruptionError):
        return "in use by another process"
