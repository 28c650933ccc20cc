"""Cuts: deleting the first parts of an oversized segment.

Their disk space is freed only when a copy of the remaining parts replaces the file. `plans.py` decides which copies fit
on the disk, and the `Maintainer` writes them.
"""

import math
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

from highway.foundations.stored_keys import HISTORY_LOG_PREFIX
from highway.storage.core import Core
from highway.storage.disk.small_files import file_size
from highway.storage.segment.segment import COPY_SUFFIX, Segment

from .log import Log
from .segment_facts import SegmentFacts

_MARGIN = 1.03  # a copy needs 3% extra free space for its header, and for the checkpoints that precede it


class Cut(NamedTuple):
    """A segment whose first parts are deleted, or will be, but are still in its file."""

    log: Log
    segment: Segment
    offset: int  # the first offset to keep
    parts: range  # the positions of this segment's parts in the log's list of `SegmentFacts`
    freed_bytes: int
    needed_bytes: int  # free disk space needed to copy the remaining parts

    @property
    def is_pending(self) -> bool:
        """Whether the copy has yet to be written."""
        segment = self.segment
        return not (segment.stale or segment.deleted) and segment.copied_from < self.offset

    @property
    def is_history(self) -> bool:
        return self.log.name.startswith(HISTORY_LOG_PREFIX)

    @property
    def _entry(self) -> str:
        return self.log.name.removeprefix(HISTORY_LOG_PREFIX).partition("/")[0]

    def waiting_warning(self) -> str:
        """Return the warning for a cut that waits, because the disk has no space for its copy."""
        if self.is_history:
            return (
                f"the history of log {self._entry} stays above its size limit, because the disk has no space to copy the "
                "remaining readings of a segment: free some disk space, or raise the limit"
            )
        return (
            f"log {self._entry} stays above its size limit, because the disk has no space to copy the remaining messages "
            "of a segment: free some disk space, or the limit may delete that whole segment once the disk is full"
        )

    def whole_segment_warning(self) -> str:
        """Return the warning for a segment that is deleted whole on a full disk."""
        return (
            f"a size limit deletes a whole segment of log {self._entry}, including messages that fit within the limit, "
            "because the disk has no space to copy them"
        )


def find_cut(log: Log, facts: Sequence[SegmentFacts], deleted: int) -> Cut | None:
    """Return the partly deleted segment that needs a copy after deleting `facts[:deleted]`, or None.

    Its first parts may have been deleted in an earlier round, or before a restart.
    """
    if deleted == len(facts) or (segment := facts[deleted].part_of) is None:
        return None
    indexes = [index for index, fact in enumerate(facts) if fact.part_of is segment]
    parts = range(indexes[0], indexes[-1] + 1)
    freed_bytes = facts[parts.start].unfreed_bytes + sum(fact.length for fact in facts[parts.start : deleted])
    offset = max(facts[deleted].base_offset, log.log_start_offset)
    if not freed_bytes or offset <= segment.copied_from:
        return None
    kept_bytes = sum(fact.length for fact in facts[deleted : parts.stop])
    return Cut(log, segment, offset, parts, freed_bytes, math.ceil(max(kept_bytes, segment.min_copy_bytes) * _MARGIN))


def space_for_copies(core: Core, segments: Iterable[Segment]) -> float:
    """Return the free disk space in bytes, counting unfinished copies of `segments` as free. Call it in the pool."""
    copied_bytes = 0
    try:
        for segment in segments:
            with suppress(FileNotFoundError):
                copied_bytes += file_size(core.filesystem, segment.path.with_suffix(COPY_SUFFIX))
        return copied_bytes + core.filesystem.free_bytes(core.layout.logs)
    except OSError:
        return math.inf  # assume that copies fit, so that no segment is deleted whole without need
