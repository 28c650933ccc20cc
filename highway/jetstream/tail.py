"""The newest messages of a log, in memory, and which of them have which topics.

A session that comes from another node has no backlog here. It finds its messages by the levels of its filters, without
a look at those of others. Messages are listed only when a reader asks, so a log without such readers pays nothing.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence
from typing import TypeAlias

from highway.matching import has_wildcard
from highway.storage import RecordBatch

from .format import Position
from .index import MAX_FILTERS, weight_of

Message: TypeAlias = tuple[RecordBatch, Position]  # its records, and its end

_SLOTS = 1 << 16  # levels share them by their hash, which bounds the memory whatever the topics are


def _end_offset(message: Message) -> int:
    return message[1].offset


class Tail:
    """All messages with records from some position to the end of the log."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.weight = 0
        self.dropped = 0  # the number of messages that have left it
        self._listed_end = 0  # the messages below this offset are in `_offsets`
        self._offsets: dict[int, list[int]] = {}  # by slot: the first offset of each message with such a level

    def append(self, message: Message) -> None:
        self.messages.append(message)
        self.weight += weight_of(message[0])

    def prepend(self, messages: Sequence[Message]) -> None:
        """Add the messages that come directly before the first one."""
        self.messages[:0] = messages
        self.weight += sum(weight_of(batch) for batch, _ in messages)
        self._listed_end, self._offsets = 0, {}

    def drop_below(self, offset: int) -> None:
        """Forget the messages that end at or below an offset."""
        count = self.index_of(offset)
        if not count:
            return
        self.weight -= sum(weight_of(batch) for batch, _ in self.messages[:count])
        self.dropped += count
        del self.messages[:count]
        listed = self._offsets.items()
        self._offsets = {slot: ones[bisect_left(ones, offset) :] for slot, ones in listed if ones[-1] >= offset}

    def index_of(self, offset: int) -> int:
        """Return the index of the first message that ends after an offset."""
        return bisect_right(self.messages, offset, key=_end_offset)

    def after(self, sequence: int) -> list[Message] | None:
        """Return the messages after one of the stream; None if some of them may be missing here."""
        if not self.messages or self.messages[0][1].sequence > sequence + 1:
            return None
        return self.messages[bisect_right(self.messages, sequence, key=lambda one: one[1].sequence) :]

    def first_match(self, batch: RecordBatch, topic_filters: Collection[bytes]) -> int:
        """Return where the first message from `batch` on begins that may match a filter; the end if there is none."""
        if len(topic_filters) > MAX_FILTERS:
            return batch.base_offset
        needed = [[level for level in one.split(b"/") if not has_wildcard(level)] for one in topic_filters]
        if any(all(map(batch.may_contain, levels)) for levels in needed):  # so readers of most topics need no lists
            return batch.base_offset
        self._list_new()
        return min(self._first_with(levels, batch.end_offset) for levels in needed)

    def _list_new(self) -> None:
        for batch, end in self.messages[self.index_of(self._listed_end) :]:
            for slot in {hash(level) % _SLOTS for level in set(b"/".join(batch.topics).split(b"/"))}:
                self._offsets.setdefault(slot, []).append(batch.base_offset)
            self._listed_end = end.offset

    def _first_with(self, levels: Sequence[bytes], start: int) -> int:
        """Return where the first message from `start` on begins that is listed for all of some levels."""
        lists = [self._offsets.get(hash(level) % _SLOTS, ()) for level in levels]
        while True:
            found = start
            for offsets in lists:
                index = bisect_left(offsets, found)
                if index == len(offsets):
                    return self._listed_end
                found = offsets[index]
            if found == start:
                return found
            start = found
