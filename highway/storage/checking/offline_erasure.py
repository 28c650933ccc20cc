"""Erasure of topics from the files of a data directory, while no broker has it open.

1. Write all tails to segments, and read every segment to find the topics.
2. Seal the active segments that have them, and rewrite one segment after the other. Offsets don't change.
3. Close the directory, which writes a snapshot. Delete the journal files that no checkpoint needs: the next open would
   recycle one, and a recycled file keeps its old bytes.
4. Open the directory and repeat step 3. Now both snapshots are new, and both checkpoints need only a new journal file.

A running broker performs the same operations, so it can start after a crash at any step. No progress is stored: a
repeated erasure finds the remaining records, and performs steps 3 and 4 even if there are none.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Protocol

from highway.clock import SystemClock
from highway.errors import CorruptionError, StorageError
from highway.foundations.record_fields import TOPIC
from highway.foundations.stored_keys import REPAIR
from highway.storage.disk.directory_lock import locked
from highway.storage.disk.filesystem import DISK_HINT, FileSystem
from highway.storage.disk.layout import Layout
from highway.storage.disk.read_errors import hint_for_reading
from highway.storage.engine import Storage
from highway.storage.journal.files import list_journal
from highway.storage.log.faults import RESTART, RETRY
from highway.storage.log.log import Log
from highway.storage.maintenance.segment_rewriter import Rewritten, rewrite
from highway.storage.segment.records import RecordBatch
from highway.storage.segment.segment import Segment
from highway.storage.settings import KIB, LogSettings, StorageSettings

from .directory_view import DirectoryView, look_at
from .empty_folders import require_folders
from .offline_compaction import seal, write_tails
from .offline_repair import open_quietly

# Opens a progress bar, given a label and the total bytes. Its context yields a function that advances the bar.
type Show = Callable[[str, int], AbstractContextManager[Callable[[int], None]]]

# Use small journal files and create no RESERVE file, to leave disk space for rewriting a segment.
_FRUGAL = StorageSettings(journal_file_bytes=256 * KIB, reserve_bytes=0)
_SAME_FRAMES = LogSettings("", merges_frames=False)  # don't merge frames: a history log relies on its small frames
_CHECK = "check the disk and its free space"


class Selection(Protocol):
    """The topics to erase."""

    def has(self, topic_name: bytes, /) -> bool:
        """Return whether a topic is selected for erasure."""

    def count(self, log: str, batch: RecordBatch) -> bool:
        """Count the records to erase in a batch, and return whether there are any."""


def count_records(view: DirectoryView, selection: Selection, show: Show) -> list[Path]:
    """Count what `erase_records` would erase, and return the damaged segments. A broker may be running."""
    for name, log in view.logs.items():
        for _, batch in log.tail:
            selection.count(name, batch)
    _, damaged = _search([(name, one) for name, log in view.logs.items() for one in log.segments], selection, show)
    return damaged


def _search(
    segments: Sequence[tuple[str, Segment]], selection: Selection, show: Show
) -> tuple[list[tuple[str, Segment]], list[Path]]:
    """Return (log name, segment) for each intact segment with selected records, and the paths of damaged segments.

    Whole files are read, because they may still contain records below the log start.
    """
    found = []
    damaged = []
    with show("searched", _total_bytes(segments)) as advance:
        for log, segment in segments:
            has_selected = False
            try:
                advance(segment.header.length)
                for frame, batch in segment.frames():
                    has_selected |= selection.count(log, batch)
                    advance(frame.frame_length)
            except FileNotFoundError:
                continue  # a running broker has deleted the segment
            except CorruptionError:
                if segment.renewed() is None:
                    damaged.append(segment.path)
                continue
            if has_selected:
                found.append((log, segment))
    return found, damaged


def _total_bytes(segments: Sequence[tuple[str, Segment]]) -> int:
    total = 0
    for _, segment in segments:
        with suppress(FileNotFoundError):
            total += segment.file_size()
    return total


def erase_records(
    storage: Storage,
    filesystem: FileSystem,
    selection: Selection,
    puts: Callable[[], Iterable[tuple[bytes, bytes | None]]],
    show: Show,
) -> list[Path]:
    """Erase and count the selected records. Return the damaged segments, which are left unchanged.

    Call this inside a `with erasing(...)` block. `puts` is called after the search, and returns changes to the
    key-value store. These changes are made durable before any record is erased, because an erasure that is repeated
    after a crash would not find the erased records again.
    """
    logs = storage.logs
    write_tails(storage, logs.values())
    _raise_faults(storage)
    segments = [(name, segment) for name, log in logs.items() for segment in log.writer.segments]
    found, damaged = _search(segments, selection, show)

    storage.put(list(puts()))
    active = {segment: log for log in logs.values() for segment in log.writer.segments[-1:]}
    # Sealing also cuts off the bytes after the last frame, which may be the remains of lost records.
    uncut = [segment for segment in active if segment.file_size() > segment.length and segment.path not in damaged]
    seal(storage, [active[one] for one in dict.fromkeys([*(one for _, one in found), *uncut]) if one in active])
    _raise_faults(storage)
    damaged += [segment.path for segment in uncut if segment.file_size() > segment.length]
    with show("erased", _total_bytes(found)) as advance:
        for name, segment in found:
            if not _rewrite(logs[name], segment, filesystem, selection, advance):
                damaged.append(segment.path)
    return damaged


def _rewrite(
    log: Log, segment: Segment, filesystem: FileSystem, selection: Selection, advance: Callable[[int], None]
) -> bool:
    """Replace a segment by one without the selected records; return False if it is damaged."""
    unread_bytes = segment.length
    for step in rewrite(segment, filesystem, _SAME_FRAMES, lambda record: not selection.has(record[TOPIC])):
        if isinstance(step, Rewritten):
            log.replace_segment(step.segment)
        else:
            advance(step)
            unread_bytes -= step
    advance(unread_bytes)
    return segment.stale


def _raise_faults(storage: Storage) -> None:
    _raise_first([storage.fault, *(log.fault for log in storage.logs.values())])


def _raise_first(faults: Iterable[StorageError | None]) -> None:
    for fault in filter(None, faults):
        raise _incomplete(fault.detail, _remedy_in(fault))


def _remedy_in(fault: StorageError) -> str:
    """Return the hint of a fault, without the steps that only apply to a running broker."""
    return (
        _CHECK if fault.hint in ("", DISK_HINT) else fault.hint.removesuffix(f"; {RESTART}").removesuffix(f"; {RETRY}")
    )


def _incomplete(reason: str, remedy: str = _CHECK) -> StorageError:
    return StorageError(
        f"the erasure is incomplete: {reason}", f"no other message is lost; {remedy}; then run the command again"
    )


@contextmanager
def erasing(layout: Layout, filesystem: FileSystem) -> Iterator[Storage]:
    """Open a data directory. On exit, purge what the `with` block has deleted from the journal files and snapshots.

    Raises DirectoryInUseError while a broker has the directory open, and StorageError if a disk fails, is full, or
    isn't mounted.
    """
    require_folders(layout, filesystem)  # before the open, which would record the messages as lost
    try:
        with _renewing(layout, filesystem) as storage:
            yield storage
        old_files = set(list_journal(filesystem, layout.journal))
        with _renewing(layout, filesystem):
            if old_files.issuperset(list_journal(filesystem, layout.journal)):
                # The disk is full, and the first write would recycle an old file.
                raise _incomplete("can't create a journal file")
        # Recovery, or an earlier erasure that was killed, may have deleted files without syncing their directories.
        for directory in {path.parent for path in layout.files(filesystem)}:
            filesystem.sync_dir(directory)
    except OSError as error:
        raise _incomplete(str(error), hint_for_reading(error)) from error


@contextmanager
def _renewing(layout: Layout, filesystem: FileSystem) -> Iterator[Storage]:
    """Open a data directory. Afterwards, write a snapshot, and delete the journal files that no checkpoint needs."""
    faults: list[StorageError] = []
    storage = open_quietly(layout, filesystem, rebuild=False, settings=_FRUGAL)
    try:
        storage.on_fault = faults.append
        _raise_faults(storage)
        yield storage
        storage.put([(REPAIR, None)])
        storage.close()
    finally:
        storage.abandon()  # not `close`, which would wait for ever if Ctrl-C has interrupted a journal write
    with locked(filesystem, layout, SystemClock()):
        view = look_at(layout.directory, filesystem)
        recovered = view.recovered
        # `Storage.close` raises no errors, so check its result. If it failed, the old snapshots and journal files are
        # still needed.
        _raise_first([*faults, *recovered.slots.damaged])
        if not recovered.report.clean or recovered.frames:
            raise _incomplete("can't write a snapshot and a checkpoint")
        for sequence, path in list_journal(filesystem, layout.journal):
            if not recovered.first_file <= sequence <= recovered.last_file:
                filesystem.unlink(path)
        filesystem.sync_dir(layout.journal)
