"""Mending segments whose damaged or missing records the journal still has.

Only the frames whose offsets are also in the journal are checked, which bounds the startup time. A segment is mended by
writing a new file with all intact records. A crash during that write leaves a `.tmp` file, and the next start mends the
segment again.
"""

import logging
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from highway.errors import CorruptionError
from highway.foundations.ranges import subtract
from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.layout import Layout
from highway.storage.disk.small_files import delete_file, read_file
from highway.storage.gaps import CORRUPTION
from highway.storage.journal.format import RecordsEntry, decode_entries
from highway.storage.journal.reader import JournalScan
from highway.storage.segment.format import FrameHeader, SegmentHeader
from highway.storage.segment.intact_frames import intact_frames, intact_ranges
from highway.storage.segment.records import RecordBatch
from highway.storage.segment.segment import COPY_SUFFIX, Segment, segment_path

from .log_recovery import RecoveredLog
from .quarantine import Quarantine

_logger = logging.getLogger(__name__)


class RepairedSegment(NamedTuple):
    """A segment that was written again."""

    log_id: int
    path: Path
    offsets: tuple[int, int]  # the offset range that the segment should contain


def mend_segments(
    filesystem: FileSystem, layout: Layout, logs: Mapping[int, RecoveredLog], scan: JournalScan
) -> list[RepairedSegment]:
    """Repair damaged segments from the journal. If any were repaired, `logs` is stale and recovery must run again."""
    missing = {log_id: ranges for log_id, log in logs.items() if (ranges := _missing_ranges(log))}
    mended = []
    for log_id, batches in _read_copies(scan, missing).items():
        log = logs[log_id]
        directory = layout.log_directory(log.state.name, log.state.uuid)
        for path in (layout.logs, directory, layout.quarantine):
            filesystem.mkdir(path)
        filesystem.sync_dir(layout.logs)
        for base, copies in _by_segment(log, batches).items():
            path = segment_path(directory, base)
            mended.append(RepairedSegment(log_id, path, _write_again(filesystem, layout, log, path, copies)))
            count = sum(batch.count for batch in copies)
            _logger.error("damaged or missing records restored from the journal: path=%s records=%d", path, count)
    return mended


def _missing_ranges(log: RecoveredLog) -> list[tuple[int, int]]:
    """Return the offsets that the journal may have, and that the segments should have but don't."""
    start = max(log.journal_from, log.state.log_start)
    if start >= log.segment_end or log.error is not None:
        return []
    try:
        intact = intact_ranges(log.segments, start, log.segment_end)
    except OSError:
        return []  # unreadable bytes don't count as damaged
    unused = [gap for gap in log.state.gaps if gap.reason != CORRUPTION]
    return subtract([(start, log.segment_end)], [*intact, *unused])


def _read_copies(scan: JournalScan, missing: Mapping[int, list[tuple[int, int]]]) -> dict[int, list[RecordBatch]]:
    """Return the batches of the journal that have missing offsets, ascending, by log id."""
    copies: defaultdict[int, dict[int, RecordBatch]] = defaultdict(dict)
    for frame, body in scan.read_frames() if missing else ():
        with suppress(CorruptionError):  # the replay has reported it
            for entry in decode_entries(body, str(frame.path)):
                if isinstance(entry, RecordsEntry):
                    batch = entry.batch
                    # A batch is never divided between frames of a segment, so it is missing as a whole.
                    if any(start < batch.end_offset <= end for start, end in missing.get(entry.log_id, ())):
                        copies[entry.log_id][batch.base_offset] = batch
    return {log_id: [found[base] for base in sorted(found)] for log_id, found in copies.items()}


def _by_segment(log: RecoveredLog, batches: list[RecordBatch]) -> dict[int, list[RecordBatch]]:
    """Group batches by the base offset of their segment. If that segment's file is missing, start a new segment."""
    bases = [segment.base_offset for segment in log.segments]
    grouped: defaultdict[int, list[RecordBatch]] = defaultdict(list)
    for batch in batches:
        base = max((base for base in bases if base <= batch.base_offset), default=-1)
        if base < 0 or base < log.named_base <= batch.base_offset:
            base = batch.base_offset
            bases.append(base)
        grouped[base].append(batch)
    return grouped


def _write_again(
    filesystem: FileSystem, layout: Layout, log: RecoveredLog, path: Path, copies: list[RecordBatch]
) -> tuple[int, int]:
    """Replace a segment by one with its intact frames and `copies`; return the range of offsets that it should have."""
    base = int(path.stem)
    old = next((segment for segment in log.segments if segment.path == path), None)
    frames = [] if old is None else intact_frames(old)
    header = SegmentHeader(log.state.uuid, base, copies[0].base_ms, 1)
    if old is not None and frames:
        # Reuse the old salt. The new index is written first, and its copy of the header must also fit the old file.
        header = replace(header, salt=old.header.salt, epoch=old.header.epoch)
    temporary = path.with_suffix(COPY_SUFFIX)
    delete_file(filesystem, temporary)
    new = Segment.create(path.parent, filesystem, header, COPY_SUFFIX)
    parts: list[FrameHeader | RecordBatch] = [*frames, *copies]
    epoch = header.epoch
    try:
        for part in sorted(parts, key=attrgetter("base_offset")):
            if isinstance(part, FrameHeader):
                assert old is not None
                epoch = max(epoch, part.epoch)
                batch = old.read_at(part.base_offset)
                assert batch is not None
            else:
                batch = part
            new.append_frame(batch, epoch)
        new.sync()
    finally:
        new.close()
    # Write the index before the rename. Without an index, a start would use the old file's durable length.
    new.path = path
    new.write_index()
    if filesystem.exists(path):
        Quarantine(filesystem, layout.quarantine).keep(path, 0, read_file(filesystem, path))
    filesystem.rename(temporary, path)
    filesystem.sync_dir(path.parent)
    end = min((other.base_offset for other in log.segments if other.base_offset > base), default=log.segment_end)
    return base, end


def report_remaining_losses(log: RecoveredLog, mended: RepairedSegment) -> None:
    """Record the offsets that a mended segment still lacks as lost, because its new file shows no sign of damage."""
    explained = [
        (0, log.state.log_start),
        *intact_ranges(log.segments, *mended.offsets),
        *log.tail_ranges,
        *log.state.gaps,
    ]
    for start, end in subtract([mended.offsets], explained):
        log.damaged(mended.path, 0, f"offsets {start} to {end - 1} are damaged, and the journal has no copy")
        log.lose(start, end)
