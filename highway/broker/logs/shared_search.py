"""Search a range of a log for the messages of many topic filters, in one read.

The messages are handed on as they are found, so a search needs no memory for its results. Only a lookup (see `lookups`)
may await these functions.

A deletion waits for the search. If a flood filled the log faster than the search reads it, each deletion would take
longer than the one before, and the size limit wouldn't hold. The search therefore applies `backpressure`.
"""

from bisect import bisect_left
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from operator import not_

from highway.broker.lookups import let_others_run
from highway.broker.topic_tables import TopicCache, TopicMap
from highway.errors import OffsetNotFoundError, StorageError
from highway.foundations.coroutines import answer_to
from highway.foundations.matching import matches
from highway.foundations.record_fields import OFFSET, TOPIC
from highway.storage import FLAG_QOS_MASK, Columns, Log, Record, RecordBatch

from .feed import NO_LIMIT, Feed

MAX_NAMES = 250_000  # a read for many filters caches the matching filters of up to this many topic names
_QOS_OF_FLAGS = bytes(flags & FLAG_QOS_MASK for flags in range(0x100))


async def batches_at(log: Log, offset: int, topic_filters: frozenset[bytes]) -> list[RecordBatch]:
    """Return the next batches that may match the filters; none at the end of the log. Raises StorageError."""
    if (batch := log.read(offset)) is not None:
        return [batch]
    found: list[RecordBatch] | StorageError = await answer_to(partial(log.scan, offset, topic_filters))
    if isinstance(found, OffsetNotFoundError):
        return []
    if isinstance(found, StorageError):
        raise found
    return found


async def first_match(log: Log, topic_filter: bytes, offsets: range, is_wanted: Callable[[Record], bool]) -> int:
    """Return the first of these offsets with a wanted message that matches a filter, or their end. Raises StorageError."""
    offset, topic_filters = offsets.start, frozenset([topic_filter])
    while offset < offsets.stop and (batches := await batches_at(log, offset, topic_filters)):
        for batch in batches:
            columns = batch.columns()
            matching = {name for name in set(columns.topics) if matches(topic_filter, name)}
            for record in columns.records() if matching else ():
                if record[OFFSET] >= offset and record[TOPIC] in matching and is_wanted(record):
                    return min(record[OFFSET], offsets.stop)
            offset = batch.end_offset
            await let_others_run()
    return offsets.stop


@dataclass(slots=True, eq=False)
class Wanted:
    """The QoS 1 and 2 messages of one filter in [start, end), and its QoS 0 messages in [qos_0_from, end)."""

    topic_filter: bytes
    start: int
    end: int
    # Gets each message. Returns 0 if it has kept it, and otherwise the offset from which it wants more of that kind.
    keep: Callable[[Record], Awaitable[int]]
    qos_0_from: int = NO_LIMIT


class SharedSearch:
    """One read of a log for several filters, each of which may be given only once."""

    def __init__(self, feed: Feed, all_wanted: Sequence[Wanted]) -> None:
        # For each filter, the range in which it has kept all its messages. An unwanted QoS 0 message ends the range too.
        self.complete = {wanted.topic_filter: range(wanted.start, wanted.end) for wanted in all_wanted}
        self._without_loss = set(all_wanted)
        self._wants_qos_0 = False  # whether a filter still wants QoS 0 messages
        self.left_out = 0  # an upper bound of the wanted messages that a filter has not kept
        self._feed = feed
        self._log = feed.log
        starts = (min(wanted.start, wanted.qos_0_from) for wanted in all_wanted)
        ends = (wanted.end for wanted in all_wanted)
        self._start = min(starts, default=0)
        self._length = max(ends, default=0) - self._start
        self._log_end_before = feed.log.log_end_offset
        self._received_before = sum(feed.counts.received)
        # Where each filter wants its next message with QoS 1 or 2, and its next one with QoS 0.
        self._next_offsets = {wanted: wanted.start for wanted in all_wanted}
        self._next_qos_0 = {wanted: wanted.qos_0_from for wanted in all_wanted}
        filters: TopicMap[Wanted] = TopicMap()
        for wanted in all_wanted:
            filters.set(wanted.topic_filter, wanted)
        self._matching: TopicCache[tuple[Wanted, ...]] = TopicCache(MAX_NAMES, lambda name: tuple(filters.match(name)))

    async def run(self) -> None:
        """Read until no filter wants more. Raises StorageError, after which `complete` means nothing."""
        try:
            await self._read()
        finally:
            self._feed.core.backpressure.report(self, is_behind=False)

    def _is_behind(self, offset: int) -> bool:
        """Return whether the log has grown too much. During the whole search, it may grow by half of the range."""
        # Offsets include the messages of other nodes, and the counts those of the other logs of a `per_topic` entry.
        received = sum(self._feed.counts.received) - self._received_before
        grown = min(received, self._log.log_end_offset - self._log_end_before)
        searched = offset - self._start
        return grown > self._length // 8 + searched * 3 // 8

    async def _read(self) -> None:
        offset = 0
        selection = frozenset[bytes]()
        while active := self._active(offset):
            self._wants_qos_0 = any(self._next_qos_0[one] < one.end for one in active)
            if not selection or 2 * len(active) <= len(selection):  # a new set repeats all look-ups in the index
                selection = frozenset(wanted.topic_filter for wanted in active)
            offset = max(offset, min(active.values()))
            end = max(wanted.end for wanted in active)
            self._feed.core.backpressure.report(self, is_behind=self._is_behind(offset))
            batches = await batches_at(self._log, offset, selection)
            if not batches:
                return
            for batch in batches:
                if batch.base_offset < end:
                    await self._examine(batch.columns(), offset, end)
                offset = batch.end_offset

    def _active(self, offset: int) -> dict[Wanted, int]:
        """Return the filters that want more from `offset` on, and where."""
        starts = {one: min(at, self._next_qos_0[one]) for one, at in self._next_offsets.items()}
        return {one: at for one, at in starts.items() if max(offset, at) < one.end}

    async def _examine(self, columns: Columns, start: int, end: int) -> None:
        indexes = range(bisect_left(columns.offsets, start), bisect_left(columns.offsets, end))
        levels = bytes(columns.flags[indexes.start : indexes.stop]).translate(_QOS_OF_FLAGS)
        topics = columns.topics[indexes.start : indexes.stop]
        chosen: Sequence[int] = levels
        # A flood often has only QoS 0 messages. They are examined by topic, and only while that can tell something new.
        if self._without_loss or self._wants_qos_0:
            wanted_topics = await self._sort_out_qos_0(set(compress(topics, map(not_, levels))), start)
            if wanted_topics:
                chosen = [level or name in wanted_topics for level, name in zip(levels, topics, strict=True)]
        if any(chosen):
            for index in compress(indexes, chosen):
                next_offsets = self._next_offsets if columns.flags[index] & FLAG_QOS_MASK else self._next_qos_0
                for wanted in await self._matching_filters(columns.topics[index]):
                    if next_offsets[wanted] <= columns.offsets[index] < wanted.end:
                        await self._hand_on(wanted, columns, index, next_offsets)
        await let_others_run()

    async def _sort_out_qos_0(self, topic_names: set[bytes], start: int) -> set[bytes]:
        """Return the topics whose QoS 0 messages a filter still wants. Note the loss for filters that may not."""
        wanted_topics = set()
        for topic_name in topic_names:
            for wanted in await self._matching_filters(topic_name):
                if max(start, wanted.start) < wanted.qos_0_from:
                    self._note_loss(wanted, start)
                if self._next_qos_0[wanted] < wanted.end:
                    wanted_topics.add(topic_name)
        return wanted_topics

    def _note_loss(self, wanted: Wanted, offset: int) -> None:
        if wanted in self._without_loss:
            self._without_loss.remove(wanted)
            self.complete[wanted.topic_filter] = range(wanted.start, min(offset, wanted.end))

    async def _matching_filters(self, topic_name: bytes) -> tuple[Wanted, ...]:
        if topic_name not in self._matching:
            await let_others_run()  # a look-up may take a millisecond
        return self._matching[topic_name]

    async def _hand_on(self, wanted: Wanted, columns: Columns, index: int, next_offsets: dict[Wanted, int]) -> None:
        (record,) = columns.select([index]).records()
        if next_offset := await wanted.keep(record):
            next_offsets[wanted] = next_offset
            self._note_loss(wanted, columns.offsets[index])
            self.left_out += min(next_offset, wanted.end) - columns.offsets[index]
        await let_others_run()
