"""Planning what a round of retention deletes. These functions have no side effects, so previews use them too.

`plan` applies the limits of one log. `plan_round` adds `max_bytes`, and fits the cuts to the free disk space.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from highway.storage.segment.format import SEGMENT_HEADER_BYTES

from .cuts import Cut, find_cut
from .deletions import AGE, SIZE
from .log import Log
from .segment_facts import SegmentFacts
from .size_limit import choose_segments

# A log, the facts of its segments, and a reason for each segment to delete, from the oldest on.
type Plan = tuple[Log, list[SegmentFacts], list[str]]


class Round(NamedTuple):
    """The deletions in all logs. A plan may include the active segment, which then has to be sealed."""

    plans: list[Plan]
    meets_max_bytes: bool
    copied: list[Cut]  # the cuts whose copies fit on the disk, in the order in which to write them
    postponed: list[Cut]  # cuts whose copies don't fit, so no size limit may delete their parts yet
    over_limit: list[Cut]  # the postponed cuts that leave their log above a size limit
    deleted_whole: list[Cut]  # cuts whose copies don't fit, so the plans include all their parts

    def warnings(self) -> list[tuple[Log, str]]:
        """Return a warning for each cut that lacks disk space, with the cut's log."""
        deleted = [(cut.log, cut.whole_segment_warning()) for cut in self.deleted_whole]
        return deleted + [(cut.log, cut.waiting_warning()) for cut in self.over_limit]


def plan(
    facts: Sequence[SegmentFacts], expired_ms: int, retention_bytes: int | None, expirable_end: float = math.inf
) -> list[str]:
    """Return one reason for each segment to delete, from the oldest on; the last segment is never deleted.

    A size limit also spares the last segment that has records. Records committed before `expired_ms` have expired, but
    they are deleted by age only below the offset `expirable_end`.
    """
    total = sum(fact.length for fact in facts)
    # A preview lists the tail too, without a length.
    newest = max((number for number, fact in enumerate(facts) if fact.records and fact.length), default=len(facts))
    reasons = []
    for number, (fact, following) in enumerate(pairwise(facts)):
        if fact.last_ms < expired_ms and following.base_offset <= expirable_end:
            reasons.append(AGE)
        elif retention_bytes is not None and total > retention_bytes and number < newest:
            reasons.append(SIZE)
        else:
            break
        total -= fact.length
    return reasons


def plan_round(
    own_plans: Sequence[Plan],
    retention_bytes: Mapping[Log, int | None],
    max_bytes: int | None,
    free_bytes: float,
    *,
    is_disk_full: bool,
) -> Round:
    """Extend each log's own plan to meet `max_bytes`, and decide which cuts fit into `free_bytes` of disk space.

    A cut whose copy doesn't fit waits. Only a full disk, which refuses all new messages, costs a message log the whole
    segment, and only if the files would otherwise stay above a size limit. That may free enough space for other copies,
    or meet `max_bytes`, so the round is then planned again.
    """
    deleted_whole: list[Cut] = []
    while True:
        chosen, meets_max_bytes = (Counter[str](), True) if max_bytes is None else _plan_total(own_plans, max_bytes)
        plans = [(log, facts, reasons + [SIZE] * chosen[log.name]) for log, facts, reasons in own_plans]
        copied, postponed, left_bytes = _fit_copies(plans, free_bytes)
        is_total_over = _exceeds(left_bytes.total(), max_bytes)
        over = [cut for cut in postponed if is_total_over or _exceeds(left_bytes[cut.log], retention_bytes[cut.log])]
        smallest = next((cut for cut in over if not cut.is_history), None)
        if smallest is None or not is_disk_full:
            return Round(plans, meets_max_bytes, copied, postponed, over, deleted_whole)
        deleted_whole.append(smallest)
        own_plans = [_with_whole_segment(own, smallest) for own in own_plans]


def plans_at_worst(planned: Round) -> list[Plan]:
    """Return the plans with the message segments that would be deleted whole if the disk became full."""
    plans = planned.plans
    for cut in planned.over_limit:
        if not cut.is_history:
            plans = [_with_whole_segment(own, cut) for own in plans]
    return plans


def _exceeds(size_bytes: int, limit: int | None) -> bool:
    return limit is not None and size_bytes > limit


def _with_whole_segment(own: Plan, cut: Cut) -> Plan:
    log, facts, reasons = own
    return (log, facts, reasons + [SIZE] * (cut.parts.stop - len(reasons))) if log is cut.log else own


def _fit_copies(plans: Sequence[Plan], free_bytes: float) -> tuple[list[Cut], list[Cut], Counter[Log]]:
    """Return the cuts whose copies fit, the other cuts, and the bytes that each log's files take afterwards.

    Segments that are deleted whole free their space first. Copies follow, smallest first, each freeing more space.
    """
    cuts = []
    left_bytes: Counter[Log] = Counter()
    for log, facts, reasons in plans:
        first_kept = len(reasons)
        if (cut := find_cut(log, facts, first_kept)) is not None:
            cuts.append(cut)
            first_kept = cut.parts.start
        free_bytes += _file_bytes(facts[:first_kept])
        left_bytes[log] = _file_bytes(facts[first_kept:])
    copied, postponed = [], []
    for cut in sorted(cuts, key=attrgetter("needed_bytes")):
        if cut.needed_bytes <= free_bytes:
            copied.append(cut)
            free_bytes += cut.freed_bytes
            left_bytes[cut.log] -= cut.freed_bytes
        else:
            postponed.append(cut)
    return copied, postponed, left_bytes


def _file_bytes(facts: Sequence[SegmentFacts]) -> int:
    return sum(fact.length + fact.unfreed_bytes for fact in facts)


def _plan_total(plans: Sequence[Plan], limit: int) -> tuple[Counter[str], bool]:
    """Return how many more segments each log must delete for `max_bytes`, and whether that meets the limit."""
    lengths = {}
    kept_bytes = 0
    for log, facts, reasons in plans:
        left = [fact.length for fact in facts[len(reasons) :]]
        if log.settings.cleanup == "compact":
            kept_bytes += sum(left)  # the oldest records of a compacted log may be the only ones of their topics
        elif left:
            # A deleted active segment is replaced by an empty segment, so the size of one header is never freed.
            header_bytes = min(SEGMENT_HEADER_BYTES, left[-1])
            kept_bytes += header_bytes
            left[-1] -= header_bytes
            lengths[log.name] = left
    chosen = choose_segments(lengths, limit, kept_bytes)
    left_bytes = sum(sum(segments[chosen[name] :]) for name, segments in lengths.items())
    return chosen, kept_bytes + left_bytes <= limit
