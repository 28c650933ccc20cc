"""Gaps: the ranges of a log's offsets without records. A list of gaps is sorted, without overlaps."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import NamedTuple

from highway.foundations.ranges import subtract

CORRUPTION = "corruption"
RETENTION = "retention"
UNCLEAN_STOP = "unclean-stop"
SKIPPED = "skipped"  # on purpose: no record ever had these offsets
# A log keeps at most this many gaps below its start offset. Each unclean stop adds a gap.
MAX_PASSED = 20

_MEANINGS = {
    CORRUPTION: "messages were lost: their stored data is damaged",
    RETENTION: "messages were deleted by retention",
    SKIPPED: "nothing was lost: no message ever had these offsets",
}

_from_offset = attrgetter("from_offset")
_to_offset = attrgetter("to_offset")
_kind = attrgetter("reason", "may_be_loss")


class Gap(NamedTuple):
    """A range of offsets without records, and the reason."""

    from_offset: int
    to_offset: int  # exclusive
    reason: str  # retention, corruption, unclean-stop, skipped
    when_ms: int

    @property
    def may_be_loss(self) -> bool:
        """Whether a record that was acknowledged or visible may have had one of these offsets."""
        return self.reason != SKIPPED

    @property
    def meaning(self) -> str:
        """What the gap means to an operator, in plain words."""
        if self.reason == UNCLEAN_STOP:
            if self.may_be_loss:
                return (
                    "the last messages before a crash or a restore may be lost; most of these offsets were never used"
                )
            return "nothing was lost: these offsets were left unused after a crash"
        return _MEANINGS.get(self.reason, self.reason)


class UnusedOffsets(Gap):
    """An `unclean-stop` gap whose offsets are known to have been unused, so nothing was lost."""

    __slots__ = ()

    @property
    def may_be_loss(self) -> bool:
        return False


class RecordCounter:
    """Counts the offsets outside a list of gaps, without a scan for each count. The list must not change."""

    def __init__(self, gaps: Sequence[Gap]) -> None:
        self.gaps = gaps
        self._missing_before = list(accumulate((gap.to_offset - gap.from_offset for gap in gaps), initial=0))

    def between(self, from_offset: int, to_offset: int) -> int:
        """Return the number of offsets in [from_offset, to_offset) that are in no gap."""
        return max(0, self._below(to_offset) - self._below(from_offset))

    def _below(self, offset: int) -> int:
        index = bisect_right(self.gaps, offset, key=_to_offset)
        if index < len(self.gaps):
            offset = min(offset, self.gaps[index].from_offset)
        return offset - self._missing_before[index]


def find_gap(gaps: Sequence[Gap], offset: int) -> Gap | None:
    """Return the gap that includes `offset`, or None."""
    index = bisect_right(gaps, offset, key=_from_offset) - 1
    if index >= 0 and offset < gaps[index].to_offset:
        return gaps[index]
    return None


def skip_gaps(gaps: Sequence[Gap], offset: int) -> int:
    """Return the first offset from `offset` on that isn't in a gap."""
    while (gap := find_gap(gaps, offset)) is not None:
        offset = gap.to_offset
    return offset


def last_outside_gaps(gaps: Sequence[Gap], end: int) -> int:
    """Return the last offset below `end` that isn't in a gap, or -1."""
    offset = end - 1
    while (gap := find_gap(gaps, offset)) is not None:
        offset = gap.from_offset - 1
    return offset


def pass_gaps(gaps: Sequence[Gap], start: int) -> list[Gap]:
    """Return the gaps of a log whose start has moved to `start`.

    Gaps below `start` are kept, so that a late reader doesn't count offsets that were never used as deleted messages.
    Beyond `MAX_PASSED`, the oldest of them are merged. Corruption gaps below `start` are dropped.
    """
    passed = [gap for gap in gaps if gap.to_offset <= start and gap.reason != CORRUPTION]
    if len(passed) > MAX_PASSED:
        count = len(passed) - MAX_PASSED + 1
        passed[:count] = [_merged(passed[:count])]
    return [*passed, *(gap for gap in gaps if gap.to_offset > start)]


def _merged(gaps: Sequence[Gap]) -> Gap:
    """Return one gap with the total length of `gaps`, and the kind that is reported to the most readers.

    It ends where the last gap ends. So a reader below all of them counts its missed messages exactly, and a reader
    between them counts too few instead of too many.
    """
    length = sum(gap.to_offset - gap.from_offset for gap in gaps)
    gravest = max(gaps, key=lambda gap: (gap.may_be_loss, gap.reason != SKIPPED))
    last = gaps[-1]
    return gravest._replace(from_offset=last.to_offset - length, to_offset=last.to_offset, when_ms=last.when_ms)


def join_ranges(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Merge the ranges that touch or overlap. The input must be sorted."""
    joined: list[tuple[int, int]] = []
    for start, end in ranges:
        if joined and start <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(end, joined[-1][1])
        else:
            joined.append((start, end))
    return joined


def close_gaps(gaps: Iterable[Gap], found: Sequence[tuple[int, int]]) -> list[Gap]:
    """Return `gaps` without the ranges whose records were found again."""
    return [
        gap._replace(from_offset=start, to_offset=end)
        for gap in gaps
        for start, end in subtract([(gap.from_offset, gap.to_offset)], found)
    ]


def add_gap(gaps: Sequence[Gap], new: Gap) -> list[Gap]:
    """Return `gaps` plus the offsets of `new` that aren't in a gap yet; existing gaps keep their reason.

    Adjacent gaps of the same kind are merged, so that their number stays small.
    """
    if gaps and gaps[-1].to_offset < new.from_offset < new.to_offset:
        return [*gaps, new]  # fast path: a migrated log may have a gap for each run of erased messages
    new_ranges = subtract([(new.from_offset, new.to_offset)], gaps)
    pieces = [new._replace(from_offset=start, to_offset=end) for start, end in new_ranges]
    merged: list[Gap] = []
    for gap in sorted([*gaps, *pieces], key=_from_offset):
        if merged and merged[-1].to_offset == gap.from_offset and _kind(merged[-1]) == _kind(gap):
            merged[-1] = merged[-1]._replace(to_offset=gap.to_offset, when_ms=max(merged[-1].when_ms, gap.when_ms))
        else:
            merged.append(gap)
    return merged


def override_gap(gaps: Sequence[Gap], new: Gap) -> list[Gap]:
    """Return `gaps` with `new` added. Where `new` overlaps an existing gap, the reason of `new` applies."""
    return add_gap(close_gaps(gaps, [(new.from_offset, new.to_offset)]), new)
