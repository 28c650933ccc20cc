"""Which of a reader's unsent messages are on the topics of its bridge or sink. `first_unsent` searches for them.

Owner: the event loop.
"""

from collections.abc import Iterable
from typing import NamedTuple

from .offsets import OffsetSet
from .sources import MessageSource


class Count(NamedTuple):
    """A number of unsent messages."""

    messages: int
    is_upper_bound: bool = False

    @classmethod
    def total(cls, counts: Iterable[Count]) -> Count:
        parts = list(counts)
        return cls(sum(part.messages for part in parts), any(part.is_upper_bound for part in parts))


class OwnOffsets:
    """The offsets of the own messages in the `searched` range of a source. Any other offset may have an own message."""

    def __init__(self, source: MessageSource) -> None:
        self.searched = range(0)
        self._source = source
        self._found = OffsetSet()

    def begin_at(self, start: int) -> None:
        """Let the searched range begin at a reader's position, and forget the messages that are sent or gone."""
        stop = self._searched_from(start).stop
        if stop == start:
            self._found = OffsetSet()
        self._found.remove_range(0, start)
        for gap in self._source.gaps(start, stop):
            self._found.remove_range(gap.from_offset, gap.to_offset)
        self.searched = range(start, stop)

    def extend(self, offsets: range, found: Iterable[int]) -> None:
        """Add the result of searching `offsets`. It is ignored if another search has changed the range meanwhile."""
        if offsets.start == self.searched.stop:
            self._found.update(found)
            self.searched = range(self.searched.start, offsets.stop)

    def count(self, start: int, end: int) -> Count:
        """Return the number of own messages between two offsets."""
        stop = min(end, self._searched_from(start).stop)
        found, unknown = self._found.count_range(start, stop), self._source.count(stop, end)
        may_include_others = unknown > 0 and self._source.has_other_topics
        may_be_replaced = found > 0 and self._source.is_compacted
        return Count(found + unknown, may_include_others or may_be_replaced)

    def first_from(self, start: int) -> int:
        """Return the first offset from `start` on that may have an own message."""
        searched = self._searched_from(start)
        found = self._found.first_from(start) if searched else None
        return searched.stop if found is None else found

    def _searched_from(self, start: int) -> range:
        """Return the searched offsets that follow `start` without an interruption."""
        return range(start, self.searched.stop if start in self.searched else start)
