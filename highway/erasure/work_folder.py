"""The folder in which a cluster's erasure keeps its copy of the data. It has the unique name of the erasure's lock.

    highway-erasure-<random>/
        data/          a data directory
        NOTES.json     `Notes`; written once the topics are erased from `data`

All methods raise OSError.
"""

import json
import secrets
import shutil
from base64 import b64decode, b64encode
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import astuple
from pathlib import Path
from typing import NamedTuple, Self

from highway.errors import StorageError
from highway.storage import DISK, replace_file

from .topics import StoredCounts

_PREFIX = "highway-erasure-"


class Notes(NamedTuple):
    """What a resumed erasure needs beside the data."""

    topic_filters: list[str]
    topics: Mapping[bytes, StoredCounts]  # what was erased
    replicas: int
    topic_entries: bytes


class WorkFolder:
    """The folder of one erasure."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.data = path / "data"
        self._notes = path / "NOTES.json"

    @classmethod
    def create(cls, work_dir: Path) -> Self:
        """Create a new folder, durably."""
        path = work_dir / (_PREFIX + secrets.token_hex(6))
        path.mkdir(mode=0o700)
        DISK.sync_dir(work_dir)
        return cls(path)

    @classmethod
    def all_in(cls, work_dir: Path) -> dict[str, Self]:
        """Return the folders of all erasures in a directory, by name."""
        return {path.name: cls(path) for path in sorted(work_dir.glob(f"{_PREFIX}*"))}

    @property
    def has_complete_copy(self) -> bool:
        return self._notes.exists() and self.data.exists()

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep a second command from resuming an erasure that is still running."""
        try:
            fd = DISK.lock_directory(self.path)
        except BlockingIOError as error:
            raise StorageError(f"another command is using {self.path}", "wait for that erasure") from error
        try:
            yield
        finally:
            DISK.close(fd)

    def write_notes(self, notes: Notes) -> None:
        fields = notes._asdict()
        fields["topics"] = {name.decode(): astuple(counts) for name, counts in notes.topics.items()}
        fields["topic_entries"] = b64encode(notes.topic_entries).decode()
        replace_file(DISK, self._notes, json.dumps(fields).encode())

    def read_notes(self) -> Notes:
        fields = json.loads(self._notes.read_bytes())
        fields["topics"] = {name.encode(): StoredCounts(*counts) for name, counts in fields["topics"].items()}
        fields["topic_entries"] = b64decode(fields["topic_entries"])
        return Notes(**fields)

    def clear(self) -> None:
        """Delete what an interrupted attempt to copy has left."""
        self._notes.unlink(missing_ok=True)
        self.delete_data()

    def delete_data(self) -> None:
        if self.data.exists():
            shutil.rmtree(self.data)

    def delete(self) -> None:
        self.clear()
        shutil.rmtree(self.path)
