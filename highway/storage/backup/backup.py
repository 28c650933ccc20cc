"""Making a consistent copy of a data directory, while the broker may be running.

A checkpoint names the active segment of each log and its durable length, the snapshot of the broker's state, and the
journal position to read from. While the checkpoint is in one of the two checkpoint files (slots), the broker recycles
no journal file that it needs, and rewrites no segment that it names as active. So the copy is made in passes:

1. Take the newest checkpoint, and copy everything that it names and that isn't copied yet: segments first, then the
   snapshot, then the journal up to its last complete frame.
2. If the checkpoint is still in its slot and no log start has moved, the copy is complete. Otherwise start again with
   the newest checkpoint. Each pass copies only new data, so it takes much less time than the first one.
3. Sync the copies. With a sync for each file in each pass, a pass over many logs would never keep up on a slow disk.

Sealed segments may be rewritten at any time, with larger frames or by compaction. A file is still the one that was
copied if its first bytes are the same, because they include a random salt. Two rules keep compacted logs consistent.
Newer segments are copied before older ones: a tombstone is removed only after the records that it deletes, so no copy
has such a record without its tombstone. And the journal is copied last, so it has every record that replaces one in a
copied segment.

At the end the broker's own recovery reads the copy, and every frame is checked. The manifest is
written last; without it there is no backup, and a backup that fails deletes what it has written. The copy's checkpoint
never has the clean flag: a restored directory begins a new epoch, because clients may have seen messages that were
stored after the backup.
"""

import errno
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import pairwise, takewhile
from pathlib import Path
from typing import NamedTuple

from crc32c import crc32c

from highway.clock import SystemClock
from highway.errors import CorruptionError, DataDirectoryError, StorageError, TargetNotEmptyError
from highway.storage.checking.directory_view import look_at
from highway.storage.checking.findings import Verification
from highway.storage.checking.log_check import check_log
from highway.storage.checking.verification import check_format
from highway.storage.checkpoint.checkpoint import (
    NO_SEGMENT,
    Checkpoint,
    CheckpointSlots,
    LogState,
    are_of_backup,
    encode_checkpoint,
    encode_log_state,
)
from highway.storage.checkpoint.snapshot import COPY_SUFFIX, snapshot_path
from highway.storage.disk.directory_lock import locked_without_file
from highway.storage.disk.file_copies import Copied, checksum_of, read_on, read_part
from highway.storage.disk.filesystem import DISK, FileSystem, hint_for, is_disk_error, opened
from highway.storage.disk.layout import Layout, content_of
from highway.storage.disk.read_errors import hint_for_reading, with_advice
from highway.storage.disk.small_files import file_size, numbers_of, read_file, replace_file
from highway.storage.journal.format import encode_file_header, next_block, parse_file_header, split_position
from highway.storage.journal.reader import JournalScan, scan_journal
from highway.storage.journal.sync_mark import read_sync_mark
from highway.storage.segment.segment import INDEX_SUFFIX, SEGMENT_SUFFIX, segment_path

from .deferred_syncs import DeferredSyncs
from .earlier_copies import HEAD_BYTES, EarlierCopies
from .manifest import MANIFEST, BackupFile, BackupLog, Manifest, write_manifest
from .protection import is_backup

_PASSES = 100
# Errors that mean a hard link is impossible here, so the file is copied. On macOS, ENOTSUP differs from EOPNOTSUPP.
_NO_LINKS = frozenset({errno.EXDEV, errno.EPERM, errno.EMLINK, errno.ENOTSUP})
_BLOCK_BYTES = 4096  # a file or a folder takes whole blocks of the disk
_ENTRY_BYTES = 512  # overhead per file or hard link, for its directory entry and manifest entry


@dataclass(slots=True)
class Backup:
    """The result of a backup."""

    manifest: Manifest
    linked: int  # number of files that are hard links; the others were copied
    seconds: float
    damaged: list[str]  # damage of the source, which the backup has too
    damaged_copies: list[Path]  # damaged files of earlier backups, which this backup doesn't share


class BackupSize(NamedTuple):
    """The disk space that a backup would take now."""

    sealed: dict[Path, int]  # the bytes of each sealed segment and index; only these files can be hard-linked
    other_bytes: int

    @property
    def sealed_bytes(self) -> int:
        return sum(self.sealed.values())


class _Copy(NamedTuple):
    """The copy of one file, which may be incomplete."""

    head: bytes  # the first bytes, which differ if the file is replaced by another of the same name
    copied: Copied
    linked: bool


def check_target(filesystem: FileSystem, directory: Path, source: Path) -> None:
    """Raise TargetNotEmptyError if a directory is inside `source`, or exists and isn't empty."""
    if directory.resolve().is_relative_to(source.resolve()):
        raise TargetNotEmptyError(f"{directory} is inside {source}", "choose another directory")
    if filesystem.exists(directory) and content_of(filesystem, directory):
        raise TargetNotEmptyError(f"{directory} isn't empty", "choose a directory that is empty or doesn't exist")


def require_empty(filesystem: FileSystem, directory: Path, source: Path) -> None:
    """Create a directory unless it exists; raises TargetNotEmptyError if it isn't empty, or inside `source`."""
    check_target(filesystem, directory, source)
    create_directories(filesystem, directory)


def create_directories(filesystem: FileSystem, directory: Path) -> list[Path]:
    """Create a directory and its parents durably; return those that were missing, innermost first."""
    missing = [*takewhile(lambda path: not filesystem.exists(path), (directory, *directory.parents))]
    for path in reversed(missing):
        filesystem.mkdir(path)
        filesystem.sync_dir(path.parent)
    return missing


def measure_backup(directory: Path, filesystem: FileSystem = DISK) -> BackupSize:
    """Return the size of a backup without making it. Raises DataDirectoryError if there is no readable checkpoint.

    Only the used part of each journal file counts. Journal files are mostly empty, so the size of the data directory
    would be a large overestimate for a small broker.
    """
    with with_advice(f"can't read {directory}"):
        return _measure(filesystem, Layout(directory))


def _measure(filesystem: FileSystem, source: Layout) -> BackupSize:
    checkpoint = _load_checkpoints(filesystem, source)[0]
    snapshot = snapshot_path(source.meta, checkpoint.meta_entry)
    whole = [source.format, source.floors, *source.checkpoints, snapshot, snapshot.with_suffix(COPY_SUFFIX)]
    lengths = [_size_of(filesystem, path) for path in (*whole, source.directory / "DEVICES")]
    lengths += [_BLOCK_BYTES] * 6  # the four folders of every backup, the manifest and LAST_RUN
    sealed: list[Path] = []
    for state in checkpoint.logs:
        if state.active_base != NO_SEGMENT:
            lengths += [_BLOCK_BYTES, state.durable_length]
            for path in _sealed_segments(filesystem, source, state):
                sealed += [path, path.with_suffix(INDEX_SUFFIX)]
    # If the broker has just recycled a journal file, its messages are now in segments, where they take less space.
    with suppress(FileNotFoundError):
        lengths += _journal_ends(_scan_journal(filesystem, source, checkpoint)).values()
    entry_bytes = (len(lengths) + len(sealed)) * _ENTRY_BYTES
    sealed_sizes = {path: _in_blocks(_size_of(filesystem, path)) for path in sealed}
    return BackupSize(sealed_sizes, sum(map(_in_blocks, lengths)) + entry_bytes)


def _size_of(filesystem: FileSystem, path: Path) -> int:
    try:
        return file_size(filesystem, path)
    except FileNotFoundError:  # it is optional, or the broker has just deleted it
        return 0


def _in_blocks(length: int) -> int:
    return length + -length % _BLOCK_BYTES


def create_backup(
    directory: Path,
    backup: Path,
    *,
    link: bool = True,
    earlier: EarlierCopies | None = None,
    filesystem: FileSystem = DISK,
    on_bytes: Callable[[int], None] = lambda _: None,
    add_files: Callable[[Path], None] = lambda _: None,
) -> Backup:
    """Make a backup in an empty directory.

    With `link`, sealed segments become hard links if the file system allows it: to their `earlier` copies, or else to
    the broker's files. Other files are copied. `add_files` is called with the backup's path before the manifest is
    written. Raises TargetNotEmptyError, and DataDirectoryError if there is no readable checkpoint. Any error, including
    one from `on_bytes`, deletes the partial backup.
    """
    earlier = earlier or EarlierCopies()
    started = time.monotonic()
    with _all_or_nothing(filesystem, backup, directory), closing(DeferredSyncs(filesystem, backup)) as syncs:
        copier = _Copier(filesystem, Layout(directory), Layout(backup), syncs, on_bytes, link=link, earlier=earlier)
        manifest = copier.run()
        view = look_at(backup, filesystem)
        checked = Verification(list(check_format(view, filesystem)))
        for log in view.logs.values():
            check_log(view, log, filesystem, lambda _: None, checked)
        # Leave out recovery's errors about segments, because `check_log` has reported the same damage.
        shared = [error for error in view.recovered.report.damaged if view.layout.logs not in Path(error.path).parents]
        losses = [finding for finding in checked.damaged if finding.kind != "index"]
        damaged = [str(found) for found in (*shared, *losses)] or copier.journal_damage
        manifest.logs = [BackupLog(name, log.state.log_start, log.end) for name, log in sorted(view.logs.items())]
        add_files(backup)
        write_manifest(filesystem, backup, manifest)
    return Backup(manifest, copier.linked, time.monotonic() - started, damaged, earlier.damaged)


@contextmanager
def _all_or_nothing(filesystem: FileSystem, backup: Path, source: Path) -> Iterator[None]:
    """Provide an empty directory, and undo everything in it if the `with` block fails or is interrupted."""
    check_target(filesystem, backup, source)
    created = create_directories(filesystem, backup)
    with locked_without_file(filesystem, Layout(backup)):
        # Check again under the lock, in case another backup got here first. Anything found here later is safe to
        # delete.
        check_target(filesystem, backup, source)
        try:
            yield
        except BaseException as error:
            with suppress(OSError):  # a cleanup error must not hide the original error
                for name in sorted(content_of(filesystem, backup), key=lambda name: name != MANIFEST):
                    _delete_tree(filesystem, backup / name)
                for path in created:
                    filesystem.rmdir(path)
            if isinstance(error, OSError):
                raise StorageError(f"the backup in {backup} failed: {error}", _hint(error, source)) from error
            raise


def _hint(error: OSError, source: Path) -> str:
    """Return the remedy for an error of the data directory, or of the backup's own disk."""
    return hint_for_reading(error) if Path(error.filename or "").is_relative_to(source) else hint_for(error)


def _delete_tree(filesystem: FileSystem, path: Path) -> None:
    try:
        filesystem.unlink(path)
    except IsADirectoryError, PermissionError:  # macOS raises PermissionError for a directory
        for name in filesystem.listdir(path):
            _delete_tree(filesystem, path / name)
        filesystem.rmdir(path)


def _load_checkpoints(filesystem: FileSystem, source: Layout) -> list[Checkpoint]:
    """Return the valid checkpoints, newest first."""
    found = CheckpointSlots(filesystem, source.directory).load()
    if not found:
        raise DataDirectoryError(f"{source.directory} has no readable checkpoint", "run highway log verify for details")
    return found


def _sealed_segments(filesystem: FileSystem, source: Layout, state: LogState) -> Iterator[Path]:
    """Yield the sealed segments of a log that a backup needs, newest first."""
    directory = source.log_directory(state.name, state.uuid)
    # List twice, because a file that is being replaced may be missing in one listing.
    names = {*filesystem.listdir(directory), *filesystem.listdir(directory)}
    bases = [base for base in numbers_of(names, SEGMENT_SUFFIX) if base < state.active_base]
    for base, following in reversed([*pairwise([*bases, state.active_base])]):
        if following <= state.log_start:
            break  # retention will delete it
        yield segment_path(directory, base)


def _scan_journal(filesystem: FileSystem, source: Layout, checkpoint: Checkpoint) -> JournalScan:
    mark = read_sync_mark(filesystem, source.synced)
    scan = scan_journal(filesystem, source.journal, checkpoint, mark)
    scan.find_missing_end(is_backup=True)  # the source may be a restored backup
    return scan


def _journal_ends(scan: JournalScan) -> dict[Path, int]:
    """Return how many bytes of each journal file a backup needs."""
    ends = {frame.path: split_position(frame.end)[1] for frame in scan.frames}
    for lost in scan.lost:
        if lost.data:  # recovery reads the offsets of damaged frames from their remains
            ends[lost.path] = max(ends.get(lost.path, 0), next_block(lost.offset) + len(lost.data))
    return ends


@dataclass(slots=True, eq=False)
class _Copier:
    """Copies new files in passes, until it has everything that one checkpoint names."""

    filesystem: FileSystem
    source: Layout
    target: Layout
    syncs: DeferredSyncs
    on_bytes: Callable[[int], None]
    link: bool
    earlier: EarlierCopies
    _copies: dict[Path, _Copy] = field(default_factory=dict)  # by path of the copy
    _used: set[Path] = field(default_factory=set)  # copies that the checkpoint of this pass needs
    _missing: bool = False  # whether a file that this checkpoint names is missing
    _next_frame: int = 0  # the number after that of the last copied journal frame
    journal_damage: list[str] = field(default_factory=list)  # damage that the last pass found in the journal

    @property
    def linked(self) -> int:
        return sum(copy.linked for copy in self._copies.values())

    def run(self) -> Manifest:
        """Copy everything, and return the manifest of the copies."""
        for path in (self.target.journal, self.target.meta, self.target.logs):
            self.filesystem.mkdir(path)
        for _ in range(_PASSES):
            checkpoint = self._checkpoints()[0]
            self._used.clear()
            self._missing = False
            try:
                complete = self._copy(checkpoint) and self._was_kept(checkpoint)
            except FileNotFoundError:  # the broker has recycled a journal file or removed a log
                continue
            if complete:
                return self._finish(checkpoint)
        raise DataDirectoryError(
            f"{self.source.directory}: the broker writes checkpoints faster than their changes can be copied",
            "try again when it is less busy, or with a longer storage.checkpoint_interval",
        )

    def _checkpoints(self) -> list[Checkpoint]:
        return _load_checkpoints(self.filesystem, self.source)

    def _was_kept(self, checkpoint: Checkpoint) -> bool:
        """Return whether the broker has deleted nothing that `checkpoint` needs while it was being copied."""
        slots = self._checkpoints()
        if slots[0].sequence == checkpoint.sequence:
            return True  # nothing was deleted since, so missing files are missing in the source too
        starts = {state.log_id: state.log_start for state in slots[0].logs}
        return (
            not self._missing
            and checkpoint.sequence in [slot.sequence for slot in slots]
            and all(starts.get(state.log_id) == state.log_start for state in checkpoint.logs)
        )

    def _copy(self, checkpoint: Checkpoint) -> bool:
        """Copy the new files of a checkpoint; return False if another pass is needed in any case."""
        for state in checkpoint.logs:
            self._copy_log(state)
        if checkpoint.meta_entry > 1:
            snapshot = snapshot_path(self.source.meta, checkpoint.meta_entry)
            self._take(snapshot)
            self._take(snapshot.with_suffix(COPY_SUFFIX), optional=True)
        return self._copy_journal(checkpoint)

    def _copy_log(self, state: LogState) -> None:
        """Copy the new segments and frames of a log, newest segment first."""
        if state.active_base == NO_SEGMENT:
            return  # all records of the log are in the journal
        directory = self.source.log_directory(state.name, state.uuid)
        if not self.filesystem.exists(directory):
            self._missing = True
            return
        self.filesystem.mkdir(self._place(directory))
        self._take(segment_path(directory, state.active_base), state.durable_length)
        for path in _sealed_segments(self.filesystem, self.source, state):
            index = path.with_suffix(INDEX_SUFFIX)
            is_new = self._take(path, link=self.link) or self._place(index) not in self._copies
            while is_new:
                self._copies.pop(self._place(index), None)
                self._take(index, link=self.link, optional=True)
                # If the segment was rewritten meanwhile, the copied index may belong to the new file: copy both again.
                is_new = self._take(path, link=self.link)
            self._used.add(self._place(index))

    def _copy_journal(self, checkpoint: Checkpoint) -> bool:
        """Copy the journal frames from the checkpoint's position on; return False if their end isn't known yet."""
        scan = _scan_journal(self.filesystem, self.source, checkpoint)
        before, self.journal_damage = self.journal_damage, [str(error) for error in scan.damaged]
        if self.journal_damage and self.journal_damage != before:
            # This may be a frame that is being written: the next pass finds it complete, or finds the same damage
            # again.
            return False
        for lost in scan.lost:
            if lost.data:
                self._copies.pop(self._place(lost.path), None)  # an earlier copy may have an incomplete frame there
        for path, end in _journal_ends(scan).items():
            self._take(path, end)
        self._next_frame = scan.next_frame
        return True

    def _take(self, path: Path, length: int | None = None, *, link: bool = False, optional: bool = False) -> bool:
        """Copy the new bytes of a file, up to `length` if that is given.

        Return whether the file is new: there was no copy, or only one of an earlier file with the same name.
        """
        filesystem, target = self.filesystem, self._place(path)
        try:
            fd = filesystem.open(path)
        except FileNotFoundError:
            self._missing = self._missing or not optional
            return False
        # The final check reports the zeros that replace unreadable blocks. In the journal, they would pass for its end.
        unreadable: list[tuple[int, int]] | None = None if path.parent == self.source.journal else []
        try:
            head = read_part(filesystem, fd, path, HEAD_BYTES, 0, unreadable)
            copy = self._copies.get(target)
            is_new = copy is None or copy.head != head
            if copy is None or is_new:
                if filesystem.exists(target):
                    filesystem.unlink(target)
                content = self._link(path, target, head) if link else None
                copy = _Copy(head, content or Copied(), linked=content is not None)
            end = filesystem.size(fd) if length is None else length
            if not copy.linked and (is_new or end > copy.copied.bytes):
                with opened(filesystem, target, write=True, create=is_new) as out:
                    copied = read_on(filesystem, fd, path, copy.copied, end, self.on_bytes, out, unreadable)
                    self.syncs.note_written(out, copied.bytes - copy.copied.bytes, is_new=is_new)
                copy = copy._replace(copied=copied)
        finally:
            filesystem.close(fd)
        self._copies[target] = copy
        self._used.add(target)
        return is_new

    def _link(self, path: Path, target: Path, head: bytes) -> Copied | None:
        """Hard-link a sealed file, and return its size and checksum; None if it has to be copied instead."""
        earlier = self.earlier.identical.get(path)
        # The first bytes differ if the broker has rewritten the file since the comparison.
        if earlier is not None and earlier.head == head:
            with suppress(OSError):  # for example, the operator has moved the earlier backup
                self.filesystem.link(earlier.path, target)
                return earlier.content
        try:
            self.filesystem.link(path, target)
        except OSError as error:
            if error.errno in _NO_LINKS:
                return None
            raise
        # Read the link, because another file may have replaced `path` before it was linked.
        try:
            return checksum_of(self.filesystem, target, self.on_bytes)
        except OSError as error:
            if not is_disk_error(error):
                raise
        self.filesystem.unlink(target)  # a link would have the bad sector too
        return None

    def _place(self, path: Path) -> Path:
        return self.target.directory / path.relative_to(self.source.directory)

    def _correct_size(self, path: Path) -> None:
        """Write the size of a copied journal file to its header, because the copy ends with the last frame."""
        copy = self._copies[path]
        try:
            header = parse_file_header(copy.head, str(path))
        except CorruptionError:
            return  # recovery reports it
        with opened(self.filesystem, path, write=True) as fd:
            self.filesystem.pwrite(fd, encode_file_header(*header._replace(size=copy.copied.bytes)), 0)
        self._copies[path] = copy._replace(copied=checksum_of(self.filesystem, path, lambda _: None))

    def _finish(self, checkpoint: Checkpoint) -> Manifest:
        """Delete copies that this checkpoint doesn't need, sync the others, and write the checkpoint."""
        filesystem, target = self.filesystem, self.target
        self._copies = {path: copy for path, copy in self._copies.items() if path in self._used}
        directories = [target.journal, target.meta, target.logs]
        directories += [target.logs / name for name in filesystem.listdir(target.logs)]
        for directory in directories:
            for path in [directory / name for name in filesystem.listdir(directory)]:
                if path not in self._copies and path not in directories:
                    filesystem.unlink(path)
        for path in self._copies:
            if path.parent == target.journal:
                self._correct_size(path)
        self.syncs.sync([path for path, copy in self._copies.items() if not copy.linked], directories)
        files = {path: copy.copied for path, copy in self._copies.items()}
        # A backup has no sync mark, so only its checkpoint can show that frames are missing from the end of its journal.
        own_checkpoint = replace(checkpoint, clean=False, durable_frame=max(checkpoint.durable_frame, self._next_frame))
        data = encode_checkpoint(own_checkpoint, [encode_log_state(log) for log in checkpoint.logs])
        own = dict.fromkeys(target.checkpoints, data)
        own[target.format] = read_file(filesystem, self.source.format)  # a restored gateway keeps its client id
        if filesystem.exists(self.source.floors):
            own[target.floors] = read_file(filesystem, self.source.floors)
        for path, content in own.items():
            replace_file(filesystem, path, content)
            files[path] = Copied(len(content), crc32c(content))
        listed = [
            BackupFile(str(path.relative_to(target.directory)), copied.bytes, f"{copied.crc:08x}")
            for path, copied in sorted(files.items())
        ]
        source = str(self.source.directory.resolve())
        return Manifest(self._created_ms(checkpoint), source, checkpoint.sequence, [], listed)

    def _created_ms(self, checkpoint: Checkpoint) -> int:
        """Return the time from which a restore skips offsets, because the original broker may have used them.

        If the source is itself a backup, that broker has been ahead of it since the checkpoint. The source's manifest
        isn't read, because it may be the damaged file.
        """
        now_ms = SystemClock().now_ms()
        if are_of_backup(self._checkpoints()) or is_backup(self.source, self.filesystem):
            return min(now_ms, checkpoint.written_ms)
        return now_ms
