"""Recovery of the segments of one log.

Up to the durable length of its active segment, a log is as the checkpoint says, and the journal has all later records.
This module opens the segments up to that length; `intact_copies.py` then examines any frames beyond it.

If durable bytes are missing, their records are reported as lost.
"""

import contextlib
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from highway.errors import CorruptionError
from highway.foundations.record_fields import TOPIC
from highway.storage.checkpoint.checkpoint import NO_SEGMENT, LogState
from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.layout import log_name
from highway.storage.disk.small_files import numbered, numbers_of
from highway.storage.gaps import (
    CORRUPTION,
    SKIPPED,
    UNCLEAN_STOP,
    Gap,
    UnusedOffsets,
    add_gap,
    close_gaps,
    find_gap,
    join_ranges,
)
from highway.storage.journal.format import BlockEntry
from highway.storage.log.broker_runs import Calendar
from highway.storage.segment.format import FrameHeader
from highway.storage.segment.records import RecordBatch
from highway.storage.segment.scan import NO_END
from highway.storage.segment.segment import INDEX_SUFFIX, SEGMENT_SUFFIX, Segment, segment_path

from .report import RecoveryReport


@dataclass(slots=True)
class RecoveredLog:
    """The recovered state of one log; recovery updates `state` in place."""

    state: LogState
    report: RecoveryReport = field(default_factory=RecoveryReport)
    now_ms: int = 0
    segments: list[Segment] = field(default_factory=list)
    segment_end: int = 0  # offset after the last record in a segment
    tail: list[tuple[int, RecordBatch]] = field(default_factory=list)  # (journal entry, batch), after the segments
    last_entry: int = 0  # the last replayed journal entry of this log
    unused: list[Path] = field(default_factory=list)  # files of the log that no segment needs
    calendar: Calendar = field(default_factory=Calendar)  # shared by all logs
    expired: list[Path] = field(default_factory=list)  # segments below the log start: retention was interrupted
    doubtful: list[Path] = field(default_factory=list)  # unused segments that may have the only copy of records
    adopted: list[Path] = field(default_factory=list)  # segments with frames beyond the checkpoint that are kept
    named_base: int = NO_SEGMENT  # base offset of the active segment in the checkpoint
    has_later_bytes: bool = False  # the active segment is longer than its durable length
    journal_from: int = NO_END  # the lowest offset in the replayed journal
    block: BlockEntry | None = None  # the journal's copy of the last durable block of the active segment
    error: OSError | None = None  # why the log's files can't be used; once it is set, recovery skips them

    @property
    def end(self) -> int:
        return self.tail[-1][1].end_offset if self.tail else self.segment_end

    @property
    def tail_ranges(self) -> list[tuple[int, int]]:
        return join_ranges((batch.base_offset, batch.end_offset) for _, batch in self.tail)

    def find_again(self, ranges: list[tuple[int, int]]) -> None:
        """Close the gaps in ranges whose records are intact."""
        state, report = self.state, self.report
        gaps = close_gaps(state.gaps, ranges)
        if gaps == state.gaps:
            return
        state.gaps = gaps
        report.closed_gaps.add(state.name)
        own = close_gaps([gap for name, gap in report.gaps if name == state.name], ranges)
        report.gaps = [(name, gap) for name, gap in report.gaps if name != state.name]
        report.gaps += [(state.name, gap) for gap in own]

    def replay(self, entry: int, batch: RecordBatch) -> None:
        """Add a batch from the journal to the tail, except for records that a segment has."""
        self.last_entry = entry
        self.journal_from = min(self.journal_from, batch.base_offset)
        if self.segment_end <= batch.base_offset < self.end and find_gap(self.state.gaps, batch.base_offset):
            # This batch is a copy made by `carry_forward`, and the replay began partway through the originals. Drop the
            # originals that were replayed, so that the copies replace them in order.
            self.tail = [item for item in self.tail if item[1].end_offset <= batch.base_offset]
        if batch.base_offset < self.end:
            if batch.end_offset <= self.end:
                return
            batch = batch.without_head(self.end - batch.base_offset)
        if batch.base_offset > self.end:
            # After an unclean stop a log continues exactly at its reserved ceiling; any other hole is a loss.
            reason = UNCLEAN_STOP if batch.base_offset == self.state.ceiling else CORRUPTION
            self.lose(self.end, batch.base_offset, reason)
        self.tail.append((entry, batch))
        self.state.last_ms = max(self.state.last_ms, batch.last_ms)
        self.report.records_recovered += batch.count

    def skip(self, from_offset: int, to_offset: int) -> None:
        """Record offsets that the log has skipped on purpose."""
        state = self.state
        if to_offset > state.log_start:
            state.gaps = add_gap(state.gaps, Gap(from_offset, to_offset, SKIPPED, self.now_ms))
            state.next_offset = max(state.next_offset, to_offset)
            # The log starts at `to_offset`; a removed log of the same name may have used lower offsets.
            if not from_offset:
                state.log_start = to_offset

    def lose(self, from_offset: int, to_offset: int, reason: str = CORRUPTION, kind: type[Gap] = Gap) -> None:
        """Record a gap, unless these offsets are in a gap already."""
        from_offset = max(from_offset, self.state.log_start)
        if from_offset >= to_offset:
            return
        before, gap = self.state.gaps, kind(from_offset, to_offset, reason, self.now_ms)
        self.state.gaps = add_gap(before, gap)
        if self.state.gaps != before:
            self.report.gaps.append((self.state.name, gap))

    def damaged(self, path: Path, position: int, reason: str) -> None:
        """Report damage to data that had been durable."""
        self.report.damaged.append(CorruptionError(str(path), position, reason))

    def finish(self, *, clean: bool, is_complete: bool = False) -> None:
        """Set the log's next offset, and record the gaps before it. `is_complete` means that the stop lost nothing."""
        state = self.state
        recovered = max(self.end, state.next_offset)
        self.lose(self.end, recovered)
        state.next_offset = recovered
        if not clean:
            state.epoch += 1
            if state.ceiling > recovered:
                self.lose(recovered, state.ceiling, UNCLEAN_STOP, UnusedOffsets if is_complete else Gap)
                state.next_offset = state.ceiling
        state.ceiling = 0
        state.log_start = min(state.log_start, state.next_offset)
        if self.error is not None:
            return
        active = self.segments[-1] if self.segments else None
        state.active_base = NO_SEGMENT if active is None else active.base_offset
        state.durable_length = 0 if active is None else active.durable_length
        state.durable_end = self.segment_end


def recover_segments(log: RecoveredLog, directory: Path, filesystem: FileSystem) -> None:
    """Open the segments of a log, of which only `state` is known so far."""
    state = log.state
    log.segment_end = state.durable_end
    log.named_base = state.active_base
    if not filesystem.exists(directory):
        # If the log has no records, this is no loss: it was removed, and its directory was deleted.
        if state.active_base != NO_SEGMENT and state.log_start < state.durable_end:
            log.damaged(directory, 0, "the directory of the log is missing")
            log.lose(state.log_start, state.durable_end)
        return
    names = filesystem.listdir(directory)
    bases = [base for base in numbers_of(names, SEGMENT_SUFFIX) if base <= state.active_base]
    for base, following in pairwise([*bases, NO_END]):
        path = segment_path(directory, base)
        if base == state.active_base and Segment.open_sealed(path, filesystem).stored_index() is None:
            _open_active(log, path, filesystem)
        elif following > state.log_start:
            log.segments.append(Segment.open_sealed(path, filesystem))
        else:
            log.expired.append(path)
    used = {segment.base_offset for segment in log.segments}
    log.unused = [directory / name for name in names if name.endswith(".tmp")]
    for suffix in (SEGMENT_SUFFIX, INDEX_SUFFIX):  # files with other names aren't ours
        paths = [directory / numbered(base, suffix) for base in numbers_of(names, suffix) if base not in used]
        log.unused += [path for path in paths if path not in log.expired]
    if state.active_base not in bases and _active_has_records(state):
        log.damaged(segment_path(directory, state.active_base), 0, "the segment is missing")
        log.lose(state.active_base, state.durable_end)
    if log.segments and not log.segments[-1].durable_length:
        # The active segment was sealed or is missing. The next append creates a new one after the last sealed one.
        with contextlib.suppress(CorruptionError):  # readers report a damaged header
            index = log.segments[-1].index
            if index.end_offset > log.segment_end:
                # The replay skips these records, which are newer than the checkpoint.
                log.segment_end = index.end_offset
                state.last_ms = max(state.last_ms, index.last_ms)


def _active_has_records(state: LogState) -> bool:
    return state.active_base != NO_SEGMENT and state.durable_end > max(state.active_base, state.log_start)


def _open_active(log: RecoveredLog, path: Path, filesystem: FileSystem) -> None:
    """Open the active segment; if durable bytes are missing, keep the frames before them, and report the rest."""
    state = log.state
    segment = Segment.open_active(path, filesystem, state.durable_length, state.durable_end)
    size = segment.file_size()
    log.has_later_bytes = size > state.durable_length
    if size < state.durable_length:
        if not _active_has_records(state):
            return  # nothing is lost; the next append creates a segment
        log.damaged(path, size, f"the file has {size} B, but {state.durable_length} B were durable")
        try:
            index = Segment.open_sealed(path, filesystem).index
        except CorruptionError:  # without a header, no frame can be checked
            log.lose(state.active_base, state.durable_end)
            return
        log.lose(index.end_offset, state.durable_end)
        segment = Segment.open_active(path, filesystem, index.end_position, index.end_offset)
    log.segments.append(segment)


def rebuild_state(directory: Path, filesystem: FileSystem) -> LogState | None:
    """Return the state of a log from its directory, without a checkpoint.

    The newest segment counts as the active one, and as durable up to its last valid frame. Returns None if this isn't
    the directory of a log, or if the directory name is shortened and no readable record supplies the full log name.
    """
    uuid8 = directory.name.rpartition("-")[2]
    try:
        log_id = int(uuid8, 16)
    except ValueError:
        return None
    bases = numbers_of(filesystem.listdir(directory), SEGMENT_SUFFIX)
    name = log_name(directory.name, _read_topic(directory, bases, filesystem))
    if name is None:
        return None
    state = LogState(log_id, name, log_id.to_bytes(4, "big") + bytes(12))
    if not bases:
        return state
    for base in bases:
        try:
            header = Segment.open_sealed(segment_path(directory, base), filesystem).header
        except CorruptionError:
            continue
        if header.log_uuid[:4].hex() == uuid8:
            state.uuid = header.log_uuid
        state.epoch = max(state.epoch, header.epoch)
    state.log_start = bases[0]
    state.active_base = state.durable_end = bases[-1]
    _find_end(state, segment_path(directory, bases[-1]), filesystem)
    return state


def _find_end(state: LogState, path: Path, filesystem: FileSystem) -> None:
    """Find the last valid frame of the newest segment."""
    try:
        walk = Segment.open_sealed(path, filesystem).walk()
    except CorruptionError:
        return  # recovery reports the damaged header
    state.durable_length = walk.position
    for found in walk:
        if isinstance(found, FrameHeader):
            state.durable_length, state.durable_end = walk.position, found.end_offset
            state.last_ms = max(state.last_ms, found.max_ms)
    state.epoch = max(state.epoch, walk.epoch)


def _read_topic(directory: Path, bases: list[int], filesystem: FileSystem) -> bytes | None:
    """Return the topic of the first readable record, or None."""
    for base in bases:
        with contextlib.suppress(CorruptionError):
            batch = Segment.open_sealed(segment_path(directory, base), filesystem).read_at(base)
            if batch is not None and batch.count:
                return batch.records()[0][TOPIC]
    return None
