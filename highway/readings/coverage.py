"""Decide which readings of a log are read from its history blocks, and which from its messages.

Each reading is read from only one source. The history is written in spans, which are ranges of message offsets. A
span's blocks are preferred, unless they are out of date or damaged and the log still has all messages of the span. The
history writer uses the same rule to find the spans that it must write again.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import NamedTuple

from highway.descriptions import Description
from highway.storage import CORRUPTION, Gap

from .borrowed_keys import borrowed_keys
from .imports import is_import
from .marks import MARK_TOPIC, Mark, Span, time_keys_of


class Extent(NamedTuple):
    """A log's first retained offset, and its gaps."""

    start: int
    gaps: Sequence[Gap]

    def damage(self) -> list[Gap]:
        return [gap for gap in self.gaps if gap.reason == CORRUPTION and gap.to_offset > self.start]


class Coverage(NamedTuple):
    """Which readings of a log come from history blocks instead of messages. The default value uses no blocks."""

    blocks: range = range(0)  # the offsets to read in the history log
    messages: range = range(0)  # the offsets of the messages whose readings are in these blocks
    cancelled: tuple[range, ...] = ()
    whole_spans: tuple[Span, ...] = ()  # the trailing spans of `messages` whose messages are all still in the log
    cut_span: Span | None = None  # the first span before `whole_spans` that still has some of its messages in the log

    def counts(self, offset: int, topic: bytes, payload: bytes = b"") -> bool:
        """Return whether a history record is a valid block copied from messages. `Imports` handles imported blocks."""
        if offset not in self.blocks or topic == MARK_TOPIC or is_import(payload):
            return False
        # Use a binary search, because each import between two spans adds a cancelled range.
        begun = bisect_right(self.cancelled, offset, key=attrgetter("start"))
        return not begun or offset not in self.cancelled[begun - 1]

    def damaged_among(self, offsets: range, history: Extent, *, has_imports: bool = False) -> int:
        """Return the number of damaged history records within `offsets` that a reader would have used.

        With `has_imports`, any damaged record may have been an imported block.
        """
        damaged = (
            range(max(gap.from_offset, offsets.start), min(gap.to_offset, offsets.stop)) for gap in history.damage()
        )
        return sum(has_imports or self.counts(offset, b"") for part in damaged for offset in part)

    def uncovered(self, offsets: range) -> list[range]:
        """Return the parts of `offsets` that no block covers, and that must therefore be read from the message log."""
        if not self.messages:
            return [offsets] if offsets else []
        before = range(offsets.start, min(offsets.stop, self.messages.start))
        after = range(max(offsets.start, self.messages.stop), offsets.stop)
        return [part for part in (before, after) if part]

    def until(self, span: Span) -> Coverage:
        """Return the coverage cut off at the start of `span`."""
        return self._replace(
            blocks=range(self.blocks.start, span.first_block),
            messages=range(self.messages.start, span.start),
            whole_spans=tuple(one for one in self.whole_spans if one.start < span.start),
        )

    def below(self, offset: int) -> Coverage:
        """Return the coverage without any span that has messages at or after `offset`.

        The log must still have `offset`.
        """
        if offset >= self.messages.stop:
            return self
        spans = [span for span in (self.cut_span, *self.whole_spans) if span is not None and span.start <= offset]
        return self.until(spans[-1]) if spans else Coverage()

    def preferring_messages(self) -> Coverage:
        """Return the coverage without `whole_spans`, for a reader that needs message details which blocks lack.

        The log may still have some of the messages that stay covered, because retention can stop in the middle of a
        span.
        """
        return self.until(self.whole_spans[0]) if self.whole_spans else self


def coverage_of(
    mark: Mark | None, log: Extent, history: Extent, description: Description, wall_ms: Callable[[int], int]
) -> Coverage:
    """Return which readings can be read from a history's blocks, given the history's last mark.

    `description` is the topic entry's payload description. `wall_ms` converts a commit time to wall-clock time.
    """
    if mark is None:
        return Coverage()
    intact_from = max([log.start, *(gap.to_offset for gap in log.damage() if gap.from_offset < mark.end)])
    whole_spans = tuple(span for span in mark.spans if span.start >= intact_from)
    first_message, first_block = _first_kept(mark, log, history)
    ends = _ends(mark)
    held = (span for span, (end, _) in zip(mark.spans, ends, strict=True) if end > max(log.start, first_message))
    cut_span = next((span for span in held if span.start < intact_from), None)
    blocks, messages = range(first_block, mark.offset + 1), range(first_message, mark.end)
    coverage = Coverage(blocks, messages, mark.cancelled, whole_spans, cut_span)
    has_other_keys = mark.time_keys != time_keys_of(description)
    has_other_keys |= mark.borrowed.checksum != borrowed_keys(description).checksum
    damage = [gap for gap in history.damage() if not _is_cancelled(gap, mark)]
    for span, (_, end_block) in zip(mark.spans, ends, strict=True):
        is_redated = wall_ms(span.commit_ms) != span.commit_ms + span.shift_ms
        is_damaged = any(gap.from_offset < end_block and span.first_block < gap.to_offset for gap in damage)
        if span.start >= intact_from and (has_other_keys or is_redated or is_damaged):
            return coverage.until(span)
    return coverage


def _ends(mark: Mark) -> list[tuple[int, int]]:
    """Return where each span ends: in the log of messages, and in the history log."""
    ends = [(span.start, span.first_block) for span in mark.spans[1:]]
    return [*ends, (mark.end, mark.offset + 1)] if mark.spans else []


def _first_kept(mark: Mark, log: Extent, history: Extent) -> tuple[int, int]:
    """Return the offsets of the first covered message and the first valid block.

    Retention may delete a span's blocks before its messages. That span is then no longer covered.
    """
    first = 0, history.start
    for span, (end, end_block) in zip(mark.spans, _ends(mark), strict=True):
        if span.first_block < history.start and end > log.start:
            first = end, max(end_block, history.start)
    return first


def _is_cancelled(gap: Gap, mark: Mark) -> bool:
    return any(blocks.start <= gap.from_offset and gap.to_offset <= blocks.stop for blocks in mark.cancelled)
