"""Scrubbing: reading all segments again at a limited rate, to find damage before a reader needs the data.

The page cache of a segment is dropped first, so that its frames are read from the medium and checked. Damaged ranges
are recorded as gaps and reported, as if a reader had found them. A new round begins `scrub_interval_ms` after the start
of the previous round, but not before that round has ended.
"""

import logging
from collections.abc import Mapping, Sequence
from functools import partial

from highway.errors import CorruptionError
from highway.storage.core import Core
from highway.storage.log.log import Log
from highway.storage.log.reader import Lost, hole
from highway.storage.segment.scan import DamagedRange
from highway.storage.segment.segment import Segment
from highway.storage.settings import KIB

from .background import Background, Task

_STEP_BYTES = 256 * KIB
_FIRST_MS = 600_000  # maximum delay of the first round, which waits so that it doesn't slow down startup

_logger = logging.getLogger(__name__)


class Scrubber(Background):
    """Scrubs all logs, one segment at a time."""

    def __init__(self, core: Core, logs: Mapping[str, Log]) -> None:
        super().__init__(core, core.settings.scrub_rate)
        self._logs = logs
        self.rounds = 0  # number of rounds that have begun
        self._interval_ms = core.settings.scrub_interval_ms
        self._due_ms = core.time.monotonic_ms() + min(self._interval_ms, _FIRST_MS)  # when the next round begins

    def begin_round(self) -> None:
        """Begin a round if one is due; never if the rate is 0."""
        now_ms = self._core.time.monotonic_ms()
        if self._rate and now_ms >= self._due_ms and not (self.closed or self.running):
            self._due_ms = now_ms + self._interval_ms
            self.rounds += 1
            logs = [log for log in self._logs.values() if log.faults.writing is None]
            self.run(self._scrub([item for log in logs for item in _segments_of(log)]))

    def _scrub(self, segments: Sequence[tuple[Log, Segment, int]]) -> Task:
        for log, segment, following in segments:
            try:
                segment.file_size()  # unlike `drop_cache`, this distinguishes a missing directory from a missing file
                self._core.filesystem.drop_cache(segment.path)
                yield from _check(log, segment, following)
            except FileNotFoundError:
                yield partial(_report, log, segment, hole(segment, segment.base_offset, following))
            except Exception as error:  # noqa: BLE001 - check the other segments too
                _logger.warning("scrub can't read a segment: path=%s error=%r", segment.path, error)


def _segments_of(log: Log) -> list[tuple[Log, Segment, int]]:
    """Return the segments of a log, each with the offset at which its records end."""
    segments = log.writer.segments
    ends = [*(segment.base_offset for segment in segments[1:]), log.tail.segment_end]
    return [(log, segment, end) for segment, end in zip(segments, ends, strict=False)]


def _check(log: Log, segment: Segment, following: int) -> Task:
    """Read a segment, and report damaged or missing offsets. `following` is the offset where it should end."""
    try:
        walk = segment.walk()
    except CorruptionError as error:  # without a header the whole segment is lost
        yield partial(_report, log, segment, Lost(segment.base_offset, following, error))
        return
    start = walk.position
    # Start at 0 for a log's first segment, to detect missing files before it.
    expected = 0 if log.writer.segments[:1] == [segment] else segment.base_offset
    for found in walk:
        if _is_gone(segment):
            break
        if isinstance(found, DamagedRange):
            damage = CorruptionError(str(segment.path), found.position, found.reason)
            yield partial(_report, log, segment, Lost(found.from_offset, min(found.to_offset, following), damage))
        elif found.base_offset > expected:
            yield partial(_report, log, segment, hole(segment, expected, found.base_offset))
        expected = walk.next_offset
        if walk.position - start >= _STEP_BYTES:
            yield walk.position - start
            start = walk.position
    if expected < following:
        yield partial(_report, log, segment, hole(segment, expected, following))
    yield walk.position - start


def _is_gone(segment: Segment) -> bool:
    """Return whether the segment was rewritten or deleted, so that what was read from it is meaningless."""
    return segment.stale or segment.deleted


def _report(log: Log, segment: Segment, lost: Lost) -> None:
    if not _is_gone(segment):
        log.lose([lost])
