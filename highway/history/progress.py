"""Compute the contents of a history's next mark: its spans, its cancelled blocks, and the number of lost messages."""

from collections.abc import Sequence

from highway.broker.logs.feed import gaps_between, messages_between
from highway.broker.logs.losses import counts_as_lost
from highway.readings.marks import Span
from highway.storage import Log

# Adjacent spans are merged while together they have at most 1/_PARTS of the log's messages, which keeps marks small.
# The drawback: once retention has deleted part of a merged span, an edit of the timestamp settings rewrites none of
# that span.
_PARTS = 16


def lost_between(log: Log, start: int, end: int) -> int:
    """Return how many messages between two offsets were deleted or damaged."""
    gaps = gaps_between(log, start, end) if start < end else []
    return sum(gap.to_offset - gap.from_offset for gap in gaps if counts_as_lost(gap.reason))


def listed_spans(spans: Sequence[Span], end: int, log: Log) -> tuple[Span, ...]:
    """Return the spans to list in a mark: merge small neighbours, and omit spans whose messages are all deleted.

    `end` is the offset at which the last of `spans` ends.
    """
    most = messages_between(log, log.log_start_offset, end) // _PARTS
    listed: list[Span] = []
    ends = [*(span.start for span in spans[1:]), end] if spans else []
    for span, span_end in zip(spans, ends, strict=True):
        if span_end <= log.log_start_offset:
            continue
        before = listed[-1] if listed else None
        if (
            before is not None
            and _may_join(before, span, log)
            and messages_between(log, before.start, span_end) <= most
        ):
            listed[-1] = before._replace(commit_ms=span.commit_ms)
        else:
            listed.append(span)
    return tuple(listed)


def _may_join(before: Span, span: Span, log: Log) -> bool:
    """Return whether two spans have the same clock correction, and the first has lost no messages."""
    return before.shift_ms == span.shift_ms and not lost_between(log, before.start, span.start)


def with_cancelled(cancelled: Sequence[range], blocks: range, history_start: int) -> tuple[range, ...]:
    """Merge `blocks` into the cancelled ranges, and drop deleted ranges. No existing range may end after `blocks`."""
    kept = [one for one in cancelled if one.stop > history_start]
    if not blocks:
        return tuple(kept)
    start = min([blocks.start, *(one.start for one in kept if one.stop >= blocks.start)])
    return *(one for one in kept if one.stop < blocks.start), range(start, blocks.stop)
