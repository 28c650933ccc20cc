"""Repair of a data directory, while no broker has it open.

Before bytes are cut, replaced or overwritten, they are copied to `quarantine/`. Lost records stay lost: a repair
records them as gaps, so that the next start finds no unknown damage. Unreadable bytes only count as lost if the
operator says so. A repair has these steps:

1. Copy the bytes that will be replaced to the quarantine, and restore damaged segment headers. A segment with no copy
   of its header is deleted, because none of its frames can be checked.
2. Open the directory with the broker's own recovery. It cuts a torn tail, replays the journal, and records its lost
   records as gaps. Without a readable checkpoint, it rebuilds the state from segments and journal.
3. Record the damaged ranges of segments as gaps, and rebuild damaged indexes from the frames.
4. Write two new snapshots if one is damaged, which replace all old ones.
5. Close the directory as at a clean stop, with new checkpoints in both slots.
"""

import dataclasses
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from highway.clock import SystemClock
from highway.errors import CorruptionError, StorageError
from highway.foundations.ranges import subtract
from highway.foundations.stored_keys import REPAIR
from highway.storage.backup.protection import refuse_backup
from highway.storage.checkpoint.checkpoint import CheckpointSlots
from highway.storage.checkpoint.meta import Meta
from highway.storage.disk.directory_lock import locked
from highway.storage.disk.filesystem import DISK, FileSystem, opened, read_salvaged
from highway.storage.disk.layout import Layout
from highway.storage.disk.read_errors import with_advice
from highway.storage.disk.small_files import file_size, read_file, replace_file
from highway.storage.engine import Storage
from highway.storage.journal.files import list_journal
from highway.storage.log.faults import refusal_key
from highway.storage.log.reader import Lost
from highway.storage.recovery.quarantine import Quarantine
from highway.storage.recovery.report import LostState, RecoveryReport
from highway.storage.segment.format import SEGMENT_HEADER_BYTES
from highway.storage.segment.intact_frames import intact_ranges
from highway.storage.segment.segment import SEGMENT_SUFFIX, Segment
from highway.storage.settings import StorageSettings

from .findings import Finding, Verification
from .verification import list_files, verify

_REPLACED = ("checkpoint", "snapshot", "index")  # kinds of findings whose files are replaced
_MIN_JOURNAL_BYTES = 4096  # size of the journal file if there is none yet: a repair writes little to it


@dataclass(frozen=True, slots=True)
class RepairResult:
    """The verification before and after a repair. Afterwards only recorded losses should be left."""

    before: Verification
    after: Verification
    report: RecoveryReport | None  # the recovery's report, or None if there was nothing to repair


def to_repair(found: Verification) -> list[Finding]:
    """Return the findings that `repair` would fix: all except recorded losses and files with read errors."""
    return [
        finding
        for finding in found.findings
        if finding.kind != "unreadable" and not (finding.is_recorded and finding.kind in ("segment", "hole"))
    ]


def repair(
    directory: Path,
    *,
    write_off_unreadable: bool = False,
    restore: Callable[[Meta, LostState], Sequence[tuple[bytes, bytes | None]]] = lambda _meta, _lost: (),
    filesystem: FileSystem = DISK,
    on_bytes: Callable[[int], None] = lambda _: None,
) -> RepairResult:
    """Repair a data directory, and return the verifications before and after.

    With `write_off_unreadable`, unreadable bytes count as lost; otherwise files with read errors aren't changed.
    `restore` gets the broker's key-value state and a description of its lost changes, and returns the puts that correct
    the state. The repair applies these puts, because the next start won't know about the loss. Raises
    DirectoryInUseError while a broker has the directory open, and DataDirectoryError for a backup.
    """
    layout, failure = Layout(directory), f"can't repair {directory}"
    refuse_backup(layout, filesystem)
    with locked(filesystem, layout, SystemClock()), with_advice(failure):
        if write_off_unreadable:
            _replace_unreadable(directory, filesystem)
        before = verify(directory, filesystem=filesystem, on_bytes=on_bytes)
        todo = to_repair(before)
        if not todo:
            return RepairResult(before, before, None)
        _prepare(layout, todo, filesystem)
    # Deleting this missing key counts as a change, so that a new snapshot is written.
    new_snapshot = [(REPAIR, None)] if any(found.kind == "snapshot" for found in todo) else []
    with with_advice(failure), closing(open_quietly(layout, filesystem, rebuild=True)) as storage:
        storage.put([*restore(storage.meta, storage.report.lost_state), *new_snapshot])
        _fix(storage, todo, filesystem)
        storage.put([(key, None) for key, _ in storage.meta.items(refusal_key(""))])
    # Open and close once more, so that neither checkpoint refers to an old journal file, and two new snapshots have
    # replaced the old ones.
    with closing(open_quietly(layout, filesystem, rebuild=False)) as again:
        again.put(new_snapshot)
    return RepairResult(before, verify(directory, filesystem=filesystem, on_bytes=on_bytes), storage.report)


def _replace_unreadable(directory: Path, filesystem: FileSystem) -> None:
    """Replace each file that has unreadable blocks by a copy with zeros there. The zeros then count as damage."""
    for path, size in list_files(directory, filesystem):
        missing: list[tuple[int, int]] = []
        with opened(filesystem, path) as fd:
            data = read_salvaged(filesystem, fd, size, 0, missing, limit=size)
        if missing:
            replace_file(filesystem, path, data)


def _prepare(layout: Layout, todo: list[Finding], filesystem: FileSystem) -> None:
    """Copy the bytes that will change to the quarantine, then restore damaged segment headers, which recovery needs."""
    quarantine = Quarantine(filesystem, layout.quarantine)
    headers = [found for found in todo if found.kind == "segment" and found.position < SEGMENT_HEADER_BYTES]
    for finding in todo:
        # A missing snapshot has the path of its directory, and nothing to copy.
        if finding.path != layout.meta and (finding.kind in _REPLACED or finding in headers):
            _keep(finding, filesystem, quarantine)
    checkpoints = CheckpointSlots(filesystem, layout.directory).load()
    uuids = {state.name: state.uuid for checkpoint in checkpoints for state in checkpoint.logs}
    for path, log in {finding.path: finding.log for finding in headers if filesystem.exists(finding.path)}.items():
        try:
            _write_header(path, filesystem, uuids.get(log))
        except CorruptionError:
            filesystem.unlink(path)  # the quarantine has a copy of the whole file
            filesystem.sync_dir(path.parent)


class _NoTimers:
    """A scheduler that never runs anything, for a storage without threads."""

    def call_soon_threadsafe(self, callback: Callable[..., object], *args: Any) -> object:  # noqa: ARG002
        raise AssertionError("a storage without threads must not post calls")

    def call_later(self, delay: float, callback: Callable[..., object], *args: Any) -> _NoTimers:  # noqa: ARG002
        return self

    def cancel(self) -> object:
        return None


def open_quietly(
    layout: Layout, filesystem: FileSystem, *, rebuild: bool, settings: StorageSettings | None = None
) -> Storage:
    """Open the storage without threads, timers and settings of logs, so that it does nothing by itself."""
    with with_advice(f"can't open {layout.directory}"):
        sizes = [file_size(filesystem, path) for _, path in list_journal(filesystem, layout.journal)]
    largest = max([_MIN_JOURNAL_BYTES, *sizes])
    settings = settings or StorageSettings(journal_file_bytes=min(largest, StorageSettings().journal_file_bytes))
    return Storage.open(
        layout.directory,
        (),
        scheduler=_NoTimers(),
        clock=SystemClock(),
        filesystem=filesystem,
        settings=settings,
        rebuild=rebuild,
        threads=False,
    )


def _keep(finding: Finding, filesystem: FileSystem, quarantine: Quarantine) -> None:
    """Copy the bytes that a repair replaces to the quarantine. Raises StorageError if the quarantine is full."""
    path = finding.path
    if not filesystem.exists(path):
        return
    with opened(filesystem, path) as fd:
        end = finding.end_position or filesystem.size(fd)
        data = read_salvaged(filesystem, fd, end, 0, [])
    if not quarantine.keep(path, 0, data):
        raise StorageError(
            f"no space for a copy of {path} in quarantine/", "move the files in quarantine/ to another disk first"
        )


def _write_header(path: Path, filesystem: FileSystem, log_uuid: bytes | None) -> None:
    """Replace a segment by one with an intact header; raises CorruptionError if there is no copy of the header.

    The file is not changed in place, because a backup may have a hard link to it.
    """
    header = Segment.open_sealed(path, filesystem).header
    if log_uuid is not None:
        header = dataclasses.replace(header, log_uuid=log_uuid)
    replace_file(filesystem, path, header.encode() + read_file(filesystem, path)[header.length :])


def _fix(storage: Storage, todo: list[Finding], filesystem: FileSystem) -> None:
    """Record the lost offsets as gaps, and rebuild the damaged indexes."""
    for finding in todo:
        error = CorruptionError(str(finding.path), finding.position, finding.reason)
        for name, from_offset, to_offset, _ in finding.lost:
            if name in storage.logs:
                log = storage.logs[name]
                # Recovery may have restored some of these offsets from the journal.
                intact = intact_ranges(log.writer.segments, from_offset, to_offset)
                log.lose([Lost(start, end, error) for start, end in subtract([(from_offset, to_offset)], intact)])
        if finding.kind == "index":
            if filesystem.exists(finding.path):
                filesystem.unlink(finding.path)
            with suppress(CorruptionError, FileNotFoundError):  # without a segment or its header, there is no index
                Segment.open_sealed(finding.path.with_suffix(SEGMENT_SUFFIX), filesystem).write_index()
