"""Keep a log's newest stream messages in memory, indexed by topic level.

When a session moves here from another node, this node must find the messages that the session has missed. The index
finds them without scanning all other messages. It is built on first use, so it costs nothing until a reader needs it.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Sequence

from highway.foundations.matching import has_wildcard
from highway.storage import RecordBatch

from .format import Position
from .index import MAX_FILTERS, weight_of

type Message = tuple[RecordBatch, Position]  # a stream message's records and end position

_SLOTS = 1 << 16  # topic levels are hashed into this many slots, which bounds the size of the index


def _end_offset(message: Message) -> int:
    return message[1].offset


class Tail:
    """A log's newest stream messages that contain records. The caller must add them in order, without omitting any."""

    def __init__(self) -> None:
        self.messages: list[Message] = []
        self.weight = 0
        self.dropped = 0  # the number of messages dropped so far
        self._listed_end = 0  # messages below this offset are indexed in `_offsets`
        # The index: {hash of a topic level: start offsets of the batches that contain that level}.
        self._offsets: dict[int, list[int]] = {}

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
        """Return the stream messages after `sequence`, or None if some of them may not be in memory."""
        if not self.messages or self.messages[0][1].sequence > sequence + 1:
            return None
        return self.messages[bisect_right(self.messages, sequence, key=lambda one: one[1].sequence) :]

    def first_match(self, batch: RecordBatch, topic_filters: Collection[bytes]) -> int:
        """Return the start offset of the first batch that may match one of the filters.

        The search begins at `batch`. If nothing matches, return the offset after the newest batch.
        """
        if len(topic_filters) > MAX_FILTERS:
            return batch.base_offset
        needed = [[level for level in one.split(b"/") if not has_wildcard(level)] for one in topic_filters]
        if any(all(map(batch.may_contain, levels)) for levels in needed):  # an immediate match saves building the index
            return batch.base_offset
        self._list_new()
        return min(self._first_with(levels, batch.end_offset) for levels in needed)

    def _list_new(self) -> None:
        for batch, end in self.messages[self.index_of(self._listed_end) :]:
            for slot in {hash(level) % _SLOTS for level in set(b"/".join(batch.topics).split(b"/"))}:
                self._offsets.setdefault(slot, []).append(batch.base_offset)
            self._listed_end = end.offset

    def _first_with(self, levels: Sequence[bytes], start: int) -> int:
        """Return the start offset of the first batch that may contain all of the topic `levels`.

        The search begins at offset `start`. If nothing matches, return the offset after the newest batch.
        """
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
