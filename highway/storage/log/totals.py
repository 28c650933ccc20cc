"""The totals of a log, for operators."""

from contextlib import suppress
from typing import NamedTuple

from highway.errors import CorruptionError
from highway.storage.segment.segment import Segment

from .tail import Tail


class LogTotals(NamedTuple):
    """The totals of a log's segments; its newest records may be only in memory and in the journal.

    `oldest_ms` is the commit time of the log's oldest record, whether that record is in a segment or in the tail.
    """

    segments: int = 0
    records: int = 0
    raw_bytes: int = 0
    stored_bytes: int = 0
    oldest_ms: int | None = None
    end_offset: int = 0  # the offset after the last record in a segment


def totals_of(segments: list[Segment], tail: Tail, start_ms: int) -> LogTotals:
    """Return the totals of a log. `start_ms` is a lower bound for its commit times. This may read indexes."""
    records = raw_bytes = stored_bytes = end_offset = 0
    oldest_ms = None
    for segment in segments:
        try:
            index = segment.index
        except CorruptionError, OSError:
            continue  # the segment was just deleted, or has a fault that readers will report
        end_offset = segment.next_offset
        records += index.records
        raw_bytes += index.raw_bytes
        stored_bytes += segment.length
        if oldest_ms is None and index.frames:
            oldest_ms = max(index.min_ms, start_ms)
    if oldest_ms is None and (first := tail.batches[:1]):
        oldest_ms = first[0].last_ms
    return LogTotals(len(segments), records, raw_bytes, stored_bytes, oldest_ms, end_offset)


def bytes_below(segments: list[Segment], offset: int) -> int:
    """Return the size of the segment data that precedes the frames which may hold `offset`. This may read indexes."""
    size = 0
    for segment in segments:
        if segment.base_offset >= offset:
            break
        with suppress(CorruptionError, OSError):  # `totals_of` leaves such a segment out too
            index = segment.index
            if segment.next_offset <= offset:
                size += segment.length
            elif (entry := index.locate(offset)) > 0:
                start, _ = index.region(entry)
                size += start
    return size
