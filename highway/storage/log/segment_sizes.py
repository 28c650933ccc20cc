"""Every decision about a segment's size. The package's README has the invariants that these rules keep.

A *step* is what `retention_bytes` should delete at a time: an eighth of the limit. Sealing takes about six syncs, so a
burst that sealed a segment at every small step would outrun a memory card. A segment may therefore outgrow its step:

    a segment above     is
    a step              sealed by the next checkpoint
    a step and 4 MiB    sealed by the next write, as at `segment_bytes` or an eighth of `max_bytes`
    1.5 steps           oversized: retention deletes it in parts, and maintenance doesn't merge its frames

In older data, the newest segment can hold many times the limit, and an upgrade must not delete its messages. A newest
segment that is above the step when the log is opened is therefore *spared*: it has no step until another segment
follows it, or the limit is lowered. Only its size identifies such a segment. That is why a checkpoint seals, and not a
timer: if a checkpoint recorded an active segment above the step, a crash would suspend the limit.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from highway.storage.segment.segment import Segment
from highway.storage.settings import KIB, MIB, LogSettings

from .segment_facts import SegmentFacts

STEPS_IN_LIMIT = 8  # deleting one step leaves most messages
_MIN_STEP_BYTES = 64 * KIB  # each segment costs two files and their syncs, and there may be thousands of logs
_BURST_BYTES = 4 * MIB
_STEPS_IN_WRITE = 0.5  # parts consist of whole frames, so a frame must be smaller than a step
_SEGMENTS_AWAITING_COMPACTION = 2  # the active segment, and the one that is being compacted meanwhile


class SegmentSizes(NamedTuple):
    """The size rules of one log. They are immutable, so that the pool and previews can use them."""

    settings: LogSettings
    max_bytes: int | None
    spared: Segment | None = None

    @classmethod
    def at_opening(cls, settings: LogSettings, max_bytes: int | None, newest: Segment | None) -> SegmentSizes:
        """Return the rules for a log that is opened. The server opens it with at least the limit of the last run."""
        is_spared = newest is not None and newest.length > _step_bytes(settings)
        return cls(settings, max_bytes, newest if is_spared else None)

    def changed_to(self, settings: LogSettings, max_bytes: int | None = None) -> SegmentSizes:
        """Return the rules for other settings, and for another `max_bytes` if one is given."""
        spared = None if _is_lowered(self.settings, settings) else self.spared
        return SegmentSizes(settings, max_bytes or self.max_bytes, spared)

    def after_roll(self) -> SegmentSizes:
        """Return the rules for a log that has got a new active segment."""
        return self._replace(spared=None)

    # Writing and sealing.

    @property
    def write_bytes(self) -> int:
        """How much of the tail to write at a time, before compression."""
        return int(min(self.settings.flush_bytes, _STEPS_IN_WRITE * _step_bytes(self.settings)))

    def is_full(self, active: Segment) -> bool:
        """Return whether the next write must seal the active segment."""
        burst_bytes = max(self._step_of(active), _BURST_BYTES)
        return active.length >= min(burst_bytes, self._largest_bytes)

    def exceeds_step(self, active: Segment) -> bool:
        """Return whether the next checkpoint must seal the active segment."""
        # The first comparison is a shortcut, because each checkpoint asks for each of thousands of small logs.
        return active.length > _MIN_STEP_BYTES and active.length > self._step_of(active)

    # Deleting.

    def is_oversized(self, segment: Segment) -> bool:
        """Return whether a size limit deletes a segment in parts. Its index must have been loaded."""
        settings = self.settings
        has_limit = settings.retention_bytes is not None or self.max_bytes is not None
        if not has_limit or settings.cleanup == "compact" or segment.damaged:
            return False
        # Both sizes have a margin, because the last write takes an ordinary segment beyond the size that seals it.
        is_above_step = segment.length > (1 + _STEPS_IN_WRITE) * self._step_of(segment)
        is_above_largest = segment.length > 2 * self._largest_bytes + settings.flush_bytes
        return is_above_step or is_above_largest

    def part_bytes(self, oversized: Segment) -> int:
        """Return the size of the parts in which a segment is deleted."""
        return int(min(self._step_of(oversized), self._largest_bytes))

    def allowed_bytes(self, facts: Sequence[SegmentFacts], settings: LogSettings, *, can_compact: bool) -> int | None:
        """Return the size above which retention deletes from the log, under its own `settings` or previewed ones.

        Segments that await compaction don't count, or their outdated values would displace the only records of quiet
        topics. That allowance has a cap, because after each start all segments await compaction again. Segments that
        compaction has skipped get the same allowance once more, because new ones keep arriving beside them.
        """
        limit = settings.retention_bytes
        if limit is None or settings.cleanup != "compact" or not can_compact:
            return limit
        if _is_lowered(self.settings, settings):
            return limit  # a preview must not count on compaction, which may free nothing
        cap_bytes = _SEGMENTS_AWAITING_COMPACTION * settings.segment_bytes
        waiting_bytes = sum(fact.length for fact in facts if not fact.is_tidy)
        skipped_bytes = sum(fact.length for fact in facts if fact.was_skipped)
        return limit + min(waiting_bytes, cap_bytes) + min(skipped_bytes, cap_bytes)

    def _step_of(self, segment: Segment) -> float:
        return math.inf if segment is self.spared else _step_bytes(self.settings)

    @property
    def _largest_bytes(self) -> int:
        """The size at which a segment is sealed, whatever `retention_bytes` is."""
        if self.max_bytes is None:
            return self.settings.segment_bytes
        return min(self.settings.segment_bytes, self.max_bytes // STEPS_IN_LIMIT)


def _step_bytes(settings: LogSettings) -> float:
    """Return the size of a step; infinite if the log has none.

    A compacted log keeps its large segments. Small ones could fill the limit before compaction reaches them, and
    retention would then delete the only records of quiet topics.
    """
    if settings.retention_bytes is None or settings.cleanup == "compact":
        return math.inf
    return max(_MIN_STEP_BYTES, settings.retention_bytes // STEPS_IN_LIMIT)


def _is_lowered(before: LogSettings, after: LogSettings) -> bool:
    if after.retention_bytes is None:
        return False
    return before.retention_bytes is None or after.retention_bytes < before.retention_bytes
