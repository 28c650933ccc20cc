"""The faults of one file or directory of the simulated disk. `test_real_wear.py` compares them with Linux."""

import enum
import errno
import os
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

BLOCK_BYTES = 4096


class Owner(enum.Enum):
    """Whose file it is."""

    BROKER = "the broker's"
    OTHER_READABLE = "another user's, with mode 644"
    OTHER = "another user's, with mode 600"


@dataclass(slots=True)
class Wear:
    """Faults belong to the inode: they follow a rename, outlast a crash, and a new file of the same name has none.

    A bad block can't be read, and the page cache is assumed not to have it. Linux reads a block before it writes a part
    of it, so only a write of the whole block succeeds. That write cures the block once it is synced.
    """

    bad_blocks: set[int] = field(default_factory=set)
    owner: Owner = Owner.BROKER
    cable: Iterator[bool] | None = None  # tells for each `open`, read and listing whether it works
    _rewritten: set[int] = field(default_factory=set)  # bad blocks whose new content is only in the page cache

    def copy(self, *, keeps_cache: bool) -> Wear:
        return replace(self, bad_blocks=set(self.bad_blocks), _rewritten=set(self._rewritten if keeps_cache else ()))

    def check_access(self, path: Path, *, write: bool = False) -> None:
        if self.owner is Owner.OTHER or (write and self.owner is Owner.OTHER_READABLE):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))
        self.check_cable(path)

    def check_cable(self, path: Path | None = None) -> None:
        """Without `path`, the error names no file, like that of any system call that gets a descriptor."""
        if self.cable is not None and not next(self.cable):
            raise OSError(errno.EIO, os.strerror(errno.EIO), path and str(path))

    def check_read(self, start: int, end: int) -> None:
        self.check_cable()
        if self._bad_between(start, end):
            raise OSError(errno.EIO, os.strerror(errno.EIO))

    def write(self, start: int, end: int) -> None:
        touched = self._bad_between(start, end)
        if any(not start <= block * BLOCK_BYTES <= end - BLOCK_BYTES for block in touched):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self._rewritten |= touched

    def truncate(self, length: int) -> None:
        """Free the blocks beyond `length`. Linux reads the block in which the file now ends, to clear the rest of it."""
        if length % BLOCK_BYTES and self._bad_between(length - 1, length):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self.bad_blocks = {block for block in self.bad_blocks if block * BLOCK_BYTES < length}

    def sync(self) -> None:
        self.bad_blocks -= self._rewritten
        self._rewritten.clear()

    def _bad_between(self, start: int, end: int) -> set[int]:
        bad = self.bad_blocks - self._rewritten
        return {block for block in bad if max(start, block * BLOCK_BYTES) < min(end, (block + 1) * BLOCK_BYTES)}
