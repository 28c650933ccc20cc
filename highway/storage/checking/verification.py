"""Verification of a data directory: reading and checking all of its data.

Nothing is locked or changed, and a broker may be running. The broker's own recovery checks checkpoint and journal
(directory_view.py). Then every frame of every segment and every index is read.

While a broker is running, files change during the verification. So only those faults are reported that a second check
finds too.
"""

import contextlib
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path

from highway.errors import CorruptionError
from highway.storage.checkpoint.snapshot import parse_snapshot
from highway.storage.disk.filesystem import DISK, FileSystem
from highway.storage.disk.layout import LOST_UUID, Layout, content_of, parse_format, uuid_in
from highway.storage.disk.read_errors import with_advice
from highway.storage.disk.small_files import file_size, read_file
from highway.storage.gaps import CORRUPTION
from highway.storage.recovery.report import LostState

from .directory_view import DirectoryView, look_at
from .empty_folders import has_synced_journal
from .findings import RECORDED, Finding, LostOffsets, Verification, unreadable
from .log_check import check_log

_PAUSE_S = 0.25


def directory_bytes(directory: Path) -> int:
    """Return the approximate number of bytes that `verify` reads, for a progress bar."""
    return sum(size for _, size in list_files(directory, DISK))


def verify(
    directory: Path,
    logs: Collection[str] = (),
    *,
    filesystem: FileSystem = DISK,
    on_bytes: Callable[[int], None] = lambda _: None,
) -> Verification:
    """Check a data directory; return its contents and all findings. With `logs`, only their segments are read.

    `on_bytes` is called with the number of bytes read since the last call. Raises DataDirectoryError if the directory
    can't be read or has a newer format.
    """
    started = time.monotonic()
    result = _check(directory, logs, filesystem, on_bytes)
    if suspected := [finding for finding in result.findings if not _is_known_hole(finding)]:
        time.sleep(_PAUSE_S)
        first = {(finding.kind, finding.path, finding.position) for finding in suspected}
        second = _check(directory, {finding.log for finding in suspected}, filesystem, lambda _: None)
        again = [found for found in second.findings if not _is_known_hole(found)]
        confirmed = [found for found in again if (found.kind, found.path, found.position) in first]
        result.findings = [*confirmed, *filter(_is_known_hole, result.findings)]
    result.seconds = time.monotonic() - started
    return result


def _is_known_hole(finding: Finding) -> bool:
    """A recorded gap needs no second check, which would read its log twice for as long as the gap is kept."""
    return finding.kind == "hole" and finding.is_recorded


def _check(
    directory: Path, logs: Collection[str], filesystem: FileSystem, on_bytes: Callable[[int], None]
) -> Verification:
    view = look_at(directory, filesystem)
    with with_advice(f"can't read {directory}"):
        result = Verification(_check_shared_files(view, filesystem))
        for path, size in list_files(directory, filesystem):
            if path.parent.parent != view.layout.logs:
                result.files += 1
                result.bytes += size
                on_bytes(size)
        for name, log in sorted(view.logs.items()):
            if not logs or name in logs:
                check_log(view, log, filesystem, on_bytes, result)
    return result


def list_files(directory: Path, filesystem: FileSystem) -> list[tuple[Path, int]]:
    """Return (path, size) of the files that `Layout.files` returns."""
    found = []
    for path in Layout(directory).files(filesystem):
        with contextlib.suppress(OSError):
            found.append((path, file_size(filesystem, path)))
    return found


def _check_shared_files(view: DirectoryView, filesystem: FileSystem) -> list[Finding]:
    findings = [*_checkpoints(view), *_torn(view)]
    for check in (check_format, _snapshots, _empty_journal):
        try:
            findings += check(view, filesystem)
        except OSError as error:
            findings.append(unreadable(error, Path(error.filename or view.layout.directory)))
    return [*findings, *_journal(view)]


def _torn(view: DirectoryView) -> Iterator[Finding]:
    reason = "a torn frame, or one that is being written; the journal has its records, or it was never durable"
    for path, start, end in view.recovered.report.torn:
        remedy = "it is cut, after a copy in quarantine/"
        yield Finding("torn", path, start, end, reason, damaged=False, remedy=remedy)


def check_format(view: DirectoryView, filesystem: FileSystem) -> Iterator[Finding]:
    """Yield a finding if FORMAT is damaged. Raises OSError."""
    path, data = view.layout.format, b""
    try:
        data = read_file(filesystem, path)
        parse_format(data, str(path))
    except CorruptionError as error:
        remedy = "it is written again" if uuid_in(data) else f"it is written again; {LOST_UUID}"
        yield Finding("format", path, error.position, None, error.reason, remedy=remedy)
    except FileNotFoundError:
        yield Finding("format", path, 0, None, "FORMAT is missing")


def _checkpoints(view: DirectoryView) -> Iterator[Finding]:
    for error in view.damaged_slots:
        if view.checkpoints:
            reason = f"{error.reason}; the other checkpoint is used"
            remedy = "the next checkpoint overwrites it"
        else:
            reason = f"{error.reason}; there is no other checkpoint, so the broker can't start"
            remedy = "a new one is written, from segments and journal"
        yield Finding("checkpoint", Path(error.path), error.position, None, reason, remedy=remedy)
    if not view.checkpoints and not view.damaged_slots and not view.recovered.report.new:
        remedy = "a new one is written, from segments and journal"
        yield Finding("checkpoint", view.layout.checkpoints[0], 0, None, "both checkpoints are missing", remedy=remedy)


def _snapshots(view: DirectoryView, filesystem: FileSystem) -> Iterator[Finding]:
    gone = {error.path for error in view.recovered.report.damaged}
    directory = view.layout.meta
    for path in [directory / name for name in filesystem.listdir(directory) if name.endswith((".snap", ".copy"))]:
        try:
            parse_snapshot(read_file(filesystem, path), str(path))
        except CorruptionError as error:
            lost = "changes of sessions and retained messages since the snapshot before are lost"
            reason = f"{error.reason}; {lost if str(path) in gone else 'another snapshot replaces it, nothing is lost'}"
            yield Finding("snapshot", path, error.position, None, reason, remedy="the next snapshot replaces it")
        except FileNotFoundError:
            continue
    if str(directory) in gone:
        yield Finding(
            "snapshot", directory, 0, None, "the snapshot is missing: sessions and retained messages are lost"
        )


def _empty_journal(view: DirectoryView, filesystem: FileSystem) -> Iterator[Finding]:
    """After a clean stop, recovery doesn't miss the journal. But a repair must end the refusal of its empty folder."""
    layout = view.layout
    is_expected = view.recovered.report.clean and has_synced_journal(layout, filesystem)
    if is_expected and not content_of(filesystem, layout.journal):
        reason = "the journal has no files; nothing is lost, because the last stop was clean"
        yield Finding("journal", layout.journal, 0, None, reason, damaged=False, remedy="a new file is created")


def _journal(view: DirectoryView) -> Iterator[Finding]:
    """Yield a finding for each damaged place in the journal. The first finding lists all lost offsets and keys."""
    report, directory = view.recovered.report, view.layout.journal
    lost, state = _lost_records(view), report.lost_state
    for error in report.damaged:
        if Path(error.path).is_relative_to(directory):
            reason = f"{error.reason}; {state}" if state else error.reason
            remedy, keys = RECORDED if lost else "", () if state.unknown else tuple(sorted(state.keys))
            path = Path(error.path)
            yield Finding("journal", path, error.position, None, reason, lost=lost, remedy=remedy, stale_keys=keys)
            lost, state = (), LostState()
    if lost:
        yield Finding("journal", directory, 0, None, "records are missing from the journal", lost=lost)


def _lost_records(view: DirectoryView) -> tuple[LostOffsets, ...]:
    """Return the offsets that a start would record as lost, except for those in segments."""
    return tuple(
        LostOffsets(name, gap.from_offset, gap.to_offset)
        for name, gap in view.recovered.report.gaps
        if gap.reason == CORRUPTION and gap.from_offset >= view.logs[name].segment_end
    )
