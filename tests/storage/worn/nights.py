"""A file of a backup has gone bad, and `highway backup rotate` runs for some nights. It needs real files."""

import io
import shutil
import tempfile
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from highway.cli.console.exits import Exit
from highway.cli.main import run
from highway.storage.backup import space
from highway.storage.backup.manifest import MANIFEST
from highway.storage.backup.restore import verify_backup
from highway.storage.disk.filesystem import FileSystem
from tests.storage.harness import DIRECTORY
from tests.storage.worn_files import WornFiles, bytes_in

from .faults import CABLES, PASSING, wear_out
from .invariants import require

_LARGE_BYTES = 1 << 40


class Night(NamedTuple):
    code: int
    output: str
    made: Path | None


class BackupDisk:
    """A copy of a site's data directory, and the folder of its backups on another disk."""

    def __init__(self, site, home, files):
        self.data, self.folder, self.files = home / "data", home / "backups", files
        self.capacity = _LARGE_BYTES
        self._rng = site.rng
        self._day = 0
        self.folder.mkdir()
        for path in site.fs.files(DIRECTORY):
            copy = self.data / path.relative_to(DIRECTORY)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(site.fs.content(path))

    def free_bytes(self):
        with self.files.paused():
            return self.capacity - bytes_in(self.folder)

    def fill(self):
        """Leave space for half a backup."""
        with self.files.paused():
            self.capacity = bytes_in(self.folder) + bytes_in(max(self.folder.iterdir())) // 2

    def complete(self):
        with self.files.paused():
            return {path.parent for path in self.folder.glob(f"*/{MANIFEST}")}

    def night(self, keep):
        before, output = self.complete(), io.TextIOWrapper(io.BytesIO())
        with redirect_stdout(output), redirect_stderr(output):
            code = run(["backup", "rotate", "--copy", f"--keep={keep}", f"--data-dir={self.data}", str(self.folder)])
        self._day += 1
        made = next(iter(self.complete() - before), None)
        output.seek(0)
        return Night(code, output.read(), made and made.rename(self.folder / f"1990{self._day:04}T000000Z"))

    def spoil(self, path, fault):
        if fault != "missing":
            wear_out(self.files, fault, path, self._rng, is_directory=path.is_dir())
        elif path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


@contextmanager
def _backup_disk(site):
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="highway-nights-")))
        disk = BackupDisk(site, home, stack.enter_context(WornFiles()))
        no_syncs = dict.fromkeys(("fsync", "fdatasync", "sync_dir", "syncfs"), lambda *_: None)
        sizes = {"total_bytes": lambda *_: _LARGE_BYTES, "free_bytes": lambda *_: disk.free_bytes()}
        stack.enter_context(patch.multiple(FileSystem, **no_syncs, **sizes))
        stack.enter_context(patch.object(space, "_share_space", lambda *_: False))
        yield disk


def _damage_segment(directory, backup):
    """Damage the oldest segment that `backup` has too. The journal may still have the records of a newer one."""
    path = directory / min(backup.glob("logs/a-*/*.log")).relative_to(backup)
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 0xFF
    path.write_bytes(data)


def _hides_backup(kind):
    """Return whether rotation needs this file to recognise its own backup. It never deletes any other."""
    return kind.name in ("MANIFEST", "FORMAT", "data-directory")


def rotate(site, kind, fault, name):
    """A healthy broker gets a backup every night. Only the night of a failed deletion reports a failure."""
    with _backup_disk(site) as disk:
        first = disk.night(keep=1).made
        disk.spoil(first / name, fault)
        nights = [disk.night(keep=1) for _ in range(2)]
        require(all(night.made for night in nights), "working", f"a night makes no backup: {nights}")
        failed = [night for night in nights if night.code]
        require(len(failed) <= kind.is_directory, "working", f"the job fails: {failed}")
        is_named = any(first.name in night.output for night in nights[1:])
        require(not first.exists() or _hides_backup(kind) or is_named, "told", "a backup stays without a warning")


def rotate_damaged(site, kind, fault, name):
    """The broker's data is damaged, so only the bad backup has some records. It outlasts a passing fault."""
    with _backup_disk(site) as disk:
        intact = disk.night(keep=1).made
        _damage_segment(disk.data, intact)
        disk.night(keep=1)
        disk.spoil(intact / name, fault)
        if is_full := site.rng.random() < 0.5:
            disk.fill()
        night = disk.night(keep=1)
        require(night.code != Exit.SUCCESS, "told", "a backup that lacks data reports no damage")
        require(night.made or is_full, "working", f"a night makes no backup: {night}")
        require(len(disk.complete()) <= 2, "working", "rotation spares several backups")
        disk.files.end_wear()
        if fault in PASSING:
            is_kept = intact in disk.complete() and not verify_backup(intact).damaged
            require(is_kept, "passing", "the last intact backup is deleted")


def rotate_full(site, kind, fault, name):
    """The disk has space for two backups. A healthy broker gets new ones, even if no backup verifies."""
    with _backup_disk(site) as disk:
        older, newer = (disk.night(keep=7).made for _ in range(2))
        disk.fill()
        # If the older backup passes its verification despite the fault, and the newer one fails, both are protected.
        is_certain = fault not in (*CABLES, "zeroed", "write-protected") and kind.name != "index"
        other_fault = site.rng.choice(["none", "same", "damaged"]) if is_certain else "none"
        if other_fault == "damaged":
            _damage_segment(newer, newer)
        elif other_fault == "same":
            disk.spoil(newer / name, fault)  # as if both shared the file
        disk.spoil(older / name, fault)
        night = disk.night(keep=7)
        if night.made is None and _hides_backup(kind) and fault in CABLES:  # it was hidden for only a moment
            disk.files.end_wear()
            night = disk.night(keep=7)
        # The job names a backup that it can't recognise or can't delete, for the operator to remove.
        is_named = older.name in night.output or (other_fault == "same" and newer.name in night.output)
        is_obstacle = is_named and (_hides_backup(kind) or kind.is_directory)
        require(night.made or is_obstacle, "working", f"a healthy broker gets no backup: {night.output}")
        require(night.made or night.code, "told", "a night without a backup reports no failure")


NIGHTS = {action.__name__.replace("_", "-"): action for action in (rotate, rotate_damaged, rotate_full)}
