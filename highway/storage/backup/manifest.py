"""The manifest of a backup: its files, with sizes and checksums. It is written last.

`MANIFEST.json` is one JSON object, and its last key is a checksum of the text before it:

    {"format": 1, "created_ms": ..., "source": "...", "checkpoint": 17,
     "logs": [{"name": "telemetry", "log_start_offset": 0, "log_end_offset": 4711}, ...],
     "files": [{"path": "logs/telemetry-00000001/00000000000000000000.log", "bytes": 1234, "crc32c": "..."}, ...],
     "crc32c": "..."}

A reader ignores other keys, such as `skip_offsets`.
"""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

from crc32c import crc32c

from highway.errors import CorruptionError, DataDirectoryError
from highway.storage.disk.file_copies import Copied
from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.small_files import read_file, replace_file

MANIFEST = "MANIFEST.json"
_FORMAT = 1
_CRC = b', "crc32c": "'


@dataclass(frozen=True, slots=True)
class BackupFile:
    """One file of a backup; `path` is relative to the backup."""

    path: str
    bytes: int
    crc32c: str

    def describes(self, content: Copied) -> bool:
        """Return whether `content` has the listed size and checksum."""
        return (content.bytes, f"{content.crc:08x}") == (self.bytes, self.crc32c)


@dataclass(frozen=True, slots=True)
class BackupLog:
    """The range of offsets of one log in a backup."""

    name: str
    log_start_offset: int
    log_end_offset: int


@dataclass(slots=True)
class Manifest:
    """The content of `MANIFEST.json`."""

    created_ms: int
    source: str
    checkpoint: int
    logs: list[BackupLog] = field(default_factory=list)
    files: list[BackupFile] = field(default_factory=list)

    @property
    def bytes(self) -> int:
        return sum(file.bytes for file in self.files)


def write_manifest(filesystem: FileSystem, backup: Path, manifest: Manifest) -> None:
    """Write the manifest durably, which completes the backup."""
    head = json.dumps({"format": _FORMAT, **asdict(manifest)}).encode()[:-1]
    replace_file(filesystem, backup / MANIFEST, head + _CRC + b'%08x"}\n' % crc32c(head))


def read_manifest(filesystem: FileSystem, backup: Path) -> Manifest:
    """Read the manifest of a backup.

    Raises FileNotFoundError if there is none, CorruptionError if it is damaged, and DataDirectoryError if it has a
    newer format.
    """
    path = backup / MANIFEST
    data = read_file(filesystem, path)
    head, _, rest = data.rpartition(_CRC)
    if rest != b'%08x"}\n' % crc32c(head):
        raise CorruptionError(str(path), len(head), "the manifest's checksum is wrong")
    content = json.loads(data)
    if content["format"] != _FORMAT:
        raise DataDirectoryError(f"{path} has format {content['format']}; this version reads {_FORMAT}")
    return Manifest(
        content["created_ms"],
        content["source"],
        content["checkpoint"],
        [BackupLog(**log) for log in content["logs"]],
        [BackupFile(**file) for file in content["files"]],
    )
