"""The sources that a bridge or sink reads: a log, or an in-memory queue for messages that aren't in any log.

Owner: the event loop.
"""

from abc import ABC, abstractmethod
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress

from highway.broker.logs.feed import Feed, gaps_between, messages_between
from highway.broker.logs.losses import counts_as_lost
from highway.errors import StorageError
from highway.foundations.record_fields import COMMIT_MS, OFFSET
from highway.storage import Gap, Record
from highway.storage_access.callbacks import batch_at, time_at

SCAN_RECORDS = 512  # the number of records to examine in one turn of the event loop when many may be skipped


class MessageSource(ABC):
    """Messages in the order of their offsets."""

    name: str
    has_other_topics = False  # whether it may hold messages that aren't forwarded

    @property
    def is_compacted(self) -> bool:
        """Whether messages may go without leaving a gap."""
        return False

    @property
    @abstractmethod
    def start(self) -> int:
        """The offset below which all messages are deleted."""

    @property
    @abstractmethod
    def end(self) -> int:
        """The end of the offsets that can be read now."""

    @abstractmethod
    async def read(self, offset: int, end: int, most: int) -> tuple[Sequence[Record], int]:
        """Return up to `most` messages from `offset` on and below `end`, and the offset at which to continue.

        The result may be empty even if more messages follow. Raises StorageError if the disk fails.
        """

    @abstractmethod
    def count(self, offset: int, end: int) -> int:
        """Return the number of messages between two offsets."""

    async def first_from(self, offset: int) -> int:
        """Return the offset of the first message from `offset` on, or a lower one if that isn't known."""
        return offset

    def gaps(self, offset: int, end: int) -> Sequence[Gap]:
        """Return the gaps between two offsets, whatever their reason."""
        return self.losses(offset, end)

    @abstractmethod
    def losses(self, offset: int, end: int) -> list[Gap]:
        """Return the gaps between two offsets whose messages were deleted or damaged."""

    @abstractmethod
    async def time_at(self, offset: int) -> int | None:
        """Return the commit time of the first message from `offset` on; None if there is none, or it can't be read."""


class LogSource(MessageSource):
    """A log. Messages that match none of the topic filters may be left out."""

    has_other_topics = True

    def __init__(self, feed: Feed, topic_filters: frozenset[bytes] = frozenset()) -> None:
        self.feed = feed
        self.name = feed.log.name
        self._topic_filters = topic_filters

    @property
    def is_compacted(self) -> bool:
        return self.feed.log.settings.cleanup == "compact"

    @property
    def start(self) -> int:
        return self.feed.log.log_start_offset

    @property
    def end(self) -> int:
        return self.feed.visible_end

    async def read(self, offset: int, end: int, most: int) -> tuple[Sequence[Record], int]:
        log = self.feed.log
        batch = await batch_at(log, offset, self._topic_filters)
        if batch is None:
            # The read covered all messages that were visible at its start, which includes all offsets below `end`.
            return (), end
        columns = batch.columns()
        first, last = bisect_left(columns.offsets, offset), bisect_left(columns.offsets, end)
        if last - first > most:
            return columns.select(range(first, first + most)).records(), columns.offsets[first + most]
        following = min(batch.end_offset, end)
        if following < end and log.read(following) is None:
            # Prefetches the next batch while this one is handled.
            log.load(following, lambda _: None, self._topic_filters)
        return columns.select(range(first, last)).records() if first < last else (), following

    def count(self, offset: int, end: int) -> int:
        return messages_between(self.feed.log, offset, end)

    async def first_from(self, offset: int) -> int:
        # Compaction leaves no gap, so only a read shows which offsets it has emptied.
        with suppress(StorageError):
            if (batch := await batch_at(self.feed.log, offset)) is not None:
                return next((one for one in batch.columns().offsets if one >= offset), batch.end_offset)
        return offset

    def gaps(self, offset: int, end: int) -> Sequence[Gap]:
        return gaps_between(self.feed.log, offset, end)

    def losses(self, offset: int, end: int) -> list[Gap]:
        return [gap for gap in self.gaps(offset, end) if counts_as_lost(gap.reason)]

    async def time_at(self, offset: int) -> int | None:
        return await time_at(self.feed.log, offset)


class SelectedLogSource(LogSource):
    """A log whose batches are filtered by the function `select`."""

    def __init__(
        self, feed: Feed, topic_filters: frozenset[bytes], select: Callable[[str, Sequence[Record]], Sequence[Record]]
    ) -> None:
        super().__init__(feed, topic_filters)
        self._select = select

    async def read(self, offset: int, end: int, most: int) -> tuple[Sequence[Record], int]:
        records, following = await super().read(offset, end, most)
        selected = self._select(self.name, records)
        if records and not selected and following < end:
            # Skip ahead with a larger read. `most` may be 1, and skipping a long backlog would then take one event loop
            # iteration per message.
            records, following = await super().read(following, end, SCAN_RECORDS)
            selected = self._select(self.name, records)
        if len(selected) > most:
            return selected[:most], selected[most][OFFSET]
        return selected, following


class QueueSource(MessageSource):
    """A queue in memory. Its owner removes finished messages from `records`, and the oldest if there are too many."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.on_advance: set[Callable[[], None]] = set()  # called when there are new messages
        self.records: OrderedDict[int, Record] = OrderedDict()
        self._end = 0

    def append(self, flags: int, commit_ms: int, topic_name: bytes, properties: bytes, payload: bytes) -> Record:
        """Add a message, and return its record."""
        record = self.records[self._end] = (self._end, flags, commit_ms, topic_name, properties, payload)
        self._end += 1
        for callback in self.on_advance:
            callback()
        return record

    @property
    def start(self) -> int:
        return next(iter(self.records), self._end)

    @property
    def end(self) -> int:
        return self._end

    async def read(self, offset: int, end: int, most: int) -> tuple[Sequence[Record], int]:
        offset = max(offset, self.start)
        end = min(end, offset + most)
        return [self.records[each] for each in range(offset, end) if each in self.records], end

    def count(self, offset: int, end: int) -> int:
        return max(0, end - max(offset, self.start))

    def losses(self, offset: int, end: int) -> list[Gap]:
        end = min(end, self.start)
        return [Gap(offset, end, "the queue is full", 0)] if offset < end else []

    async def time_at(self, offset: int) -> int | None:
        record = self.records.get(max(offset, self.start))
        return None if record is None else record[COMMIT_MS]
