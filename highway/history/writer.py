"""Copy the readings of one log to its history in the background, one span (a range of offsets) at a time.

The invariant: retention by age deletes no message at or after `needed_from`. That offset moves past a message only when
the mark after the message's block is synced. Blocks without a mark are ignored, so the writer can be stopped anywhere.

Owner: the event loop.
"""

import asyncio
import logging
from bisect import bisect_left
from collections.abc import Iterator
from contextlib import aclosing
from functools import partial

from highway.broker.core import Core
from highway.broker.history_logs import history_log_of
from highway.broker.logs.feed import Feed, messages_between
from highway.broker.recent_losses import Part, forget_loss, last_loss, loss_puts
from highway.errors import RecordTooLargeError
from highway.foundations.log_lines import counted
from highway.foundations.stored_keys import HISTORY_MARK
from highway.foundations.turns import GentleTurns
from highway.readings.bad_messages import BadMessages, may_be_caused_by_message
from highway.readings.blocks import head_of
from highway.readings.borrowed_keys import BorrowedKeys, borrowed_keys
from highway.readings.coverage import Coverage
from highway.readings.decoding import as_columns
from highway.readings.marks import MARK_TOPIC, Mark, Span, Summary, time_keys_of
from highway.readings.skipped_messages import record_skipped
from highway.storage import CORRUPTION, SAFE, Columns, LogSettings, skip_gaps
from highway.storage_access.callbacks import called_back, result_of, scan, time_at

from .ends import read_end
from .progress import listed_spans, lost_between, with_cancelled
from .refill import span_to_refill
from .running import coverage_after, last_mark, topics_in_spans
from .spans import SpanMessages, messages_in_full_span

logger = logging.getLogger("highway.history")

_DAY_MS = 86_400_000
# A span is written early once it averages _WORTHY_OF_TOPIC messages per topic, and has at least _LEAST_MESSAGES.
_WORTHY_OF_TOPIC, _LEAST_MESSAGES = 1024, 4096
# When a burst of messages has ended, fewer per topic suffice. Otherwise, charts would have to parse them for a day.
_WORTHY_AFTER_BURST, _BURST_MS, _QUIET_S = 128, 600_000, 2.5
_STEP_MESSAGES = 256
# The writer polls, because no event signals damage, a clock correction, or other logs approaching `storage.max_bytes`.
# It polls more often for `storage.max_bytes`, because readers detect damage and clock corrections by themselves.
_LONGEST_REST_S, _REST_WITH_COMMON_LIMIT_S = 30.0, 5.0
# The writer checks again when the backlog has grown by an eighth or by 64 messages, whichever is less.
_GROWTH_PARTS, _MAX_GROWTH = 8, 64
_OFFSET_BYTES = 8


def worthy_messages(topic_count: int, of_topic: int = _WORTHY_OF_TOPIC) -> int:
    """Return the number of waiting messages at which a span is written without waiting for its deadline."""
    return min(messages_in_full_span(topic_count), max(_LEAST_MESSAGES, of_topic * topic_count))


def longest_wait_ms(*retentions: int | None) -> int:
    """Return how long a message may wait to be copied: half of the shortest retention, and at most a day."""
    return min([_DAY_MS, *(retention_ms // 2 for retention_ms in retentions if retention_ms is not None)])


def _noting(blocks: Iterator[tuple[bytes, bytes] | None], topics: set[bytes]) -> Iterator[tuple[bytes, bytes] | None]:
    for block in blocks:
        topics.update(block[:1] if block else ())
        yield block


class Writer:
    """Writes the history of one log. In a cluster, only the leader's writer writes; the others just read the marks."""

    def __init__(self, core: Core, feed: Feed, one_span: asyncio.Lock) -> None:
        """All writers of a broker share `one_span`, so that only one span is in memory."""
        self._core = core
        self.feed = feed
        self._one_span = one_span
        self.log = feed.log
        self.history = core.storage.logs[history_log_of(self.log.name)]
        self._key = HISTORY_MARK + self.log.name.encode()
        self._mark = self._copied_mark()
        self._followed_end = -1  # the end offset of the history log when its last mark was read
        # (offset, commit time) of the oldest message that waits to be copied.
        self._oldest: tuple[int, int] | None = None
        self._topic_count = 1  # the number of topics in the last span
        self._seen_end = 0  # the end offset of the message log at the last call of `follow`
        self._grown_at = 0.0  # the monotonic time at which `_seen_end` last changed
        self._coverage = Coverage()
        self._bad = BadMessages()
        self._span_start: int | None = None  # the first offset of the span that is being written, if any
        # (mark, span): a span to write again, valid only while `mark` is the history's last mark.
        self._refill: tuple[Mark, Span] | None = None
        self._refill_settings: LogSettings | None = None  # the history's settings at the last `_look_for_refill`
        self._compared: tuple[Mark, BorrowedKeys] | None = None  # what `_keep_blocks` has last compared
        self.final_end: int | None = None  # the offset at which copying stops after `history` was removed; see `ends`
        self.position = 0  # the first message offset that no valid block covers
        self.wanted_end = 0  # messages below this offset are copied without waiting for a full span

    # The state.

    def look(self) -> None:
        """Recompute the coverage, `final_end` and `position`.

        `position` moves back if the timestamp settings have changed, the clock was corrected, or blocks were lost.
        """
        self._coverage = coverage_after(self._mark, self._core, self.log, self.history)
        if (span := self._refilled_span) is not None and span.start < self._coverage.messages.stop:
            self._coverage = self._coverage.until(span)
        self.final_end = read_end(self._core.storage.meta, self.log.name)
        start = self.log.log_start_offset if self._mark is None else self._coverage.messages.stop
        self.position = skip_gaps(self.log.gaps, start)

    @property
    def _refilled_span(self) -> Span | None:
        return self._refill[1] if self._refill is not None and self._refill[0] == self._mark else None

    @property
    def _may_refill(self) -> bool:
        """Whether `_look_for_refill` has work to do.

        It has if the log's oldest messages have no blocks, and it hasn't yet run with the history's current settings.
        """
        has_new_settings = self._refill_settings != self.history.settings
        return has_new_settings and self._coverage.messages.start > self.log.log_start_offset

    @property
    def end(self) -> int:
        """The offset up to which messages can be copied now (exclusive)."""
        visible_end = self.feed.visible_end
        return visible_end if self.final_end is None else min(visible_end, self.final_end)

    @property
    def is_retired(self) -> bool:
        """Whether the history has ended, and has all of its messages."""
        return self.final_end is not None and not messages_between(self.log, self.needed_from, self.final_end)

    @property
    def needed_from(self) -> int:
        """The first offset that retention must keep.

        It can't pass the start of a span that is being written, because that span's mark will cancel the old blocks
        from there on.
        """
        if self._may_refill:
            return self.log.log_start_offset
        return self.position if self._span_start is None else min(self.position, self._span_start)

    @property
    def lag_records(self) -> int:
        return messages_between(self.log, self.position, self.end)

    @property
    def lag_ms(self) -> int:
        """The age of the oldest message that waits to be copied, or 0 if there is none or its age is unknown."""
        return self._core.time.age_ms(self._oldest[1]) if self._oldest is not None and self.lag_records else 0

    @property
    def lost(self) -> int:
        """The number of messages that were deleted or damaged before their readings were written."""
        return 0 if self._mark is None else self._mark.lost + self._newly_lost()

    def _unrecorded(self, lost: int) -> int:
        """Return how much of the lifetime total `lost` is in neither the last mark nor the recorded losses."""
        if self._mark is None or lost <= self._mark.lost:
            return 0
        recorded = last_loss(self._core, Part.HISTORY, self.log.name)
        return max(0, lost - max(self._mark.lost, 0 if recorded is None else recorded.total))

    def _record_loss(self, lost: int) -> None:
        if count := self._unrecorded(lost):
            self._core.store(loss_puts(self._core, Part.HISTORY, self.log.name, count, total=lost))

    def _newly_lost(self) -> int:
        return lost_between(self.log, self._coverage.messages.stop, self.end)

    @property
    def span_ms(self) -> int:
        """How long a message may wait before it is copied to the history."""
        return longest_wait_ms(self.log.settings.retention_ms, self.history.settings.retention_ms)

    def _copied_mark(self) -> Mark | None:
        """Return the last mark's backup from the metadata.

        Without it, a damaged mark would invalidate its span's blocks.
        """
        copy = self._core.storage.meta.get(self._key)
        if copy is None:
            return None
        offset = int.from_bytes(copy[:_OFFSET_BYTES], "big")
        return Mark.decode(copy[_OFFSET_BYTES:], offset) if offset < self.history.high_watermark else None

    async def follow(self) -> None:
        """Read the newest mark, which another node may have written, and update position and lag.

        Raises StorageError.
        """
        if (end := self.history.high_watermark) != self._followed_end:
            found = await last_mark(self.history)
            if found is not None and (self._mark is None or found.offset >= self._mark.offset):
                self._mark = found
            self._followed_end = end
        if self._seen_end != self.log.log_end_offset:
            self._seen_end, self._grown_at = self.log.log_end_offset, self._core.clock.monotonic()
        self.look()
        position = max(self.position, self.log.log_start_offset)
        if self._oldest is None or self._oldest[0] != position:
            end, has_lag = self.end, self.lag_records > 0
            commit_ms = await time_at(self.log, position) if has_lag else None
            # The waiting messages were erased and have no age that could make a span due, so request one now.
            if has_lag and commit_ms is None:
                self.wanted_end = max(self.wanted_end, end)
            self._oldest = None if commit_ms is None else (position, commit_ms)

    # When to write.

    def _is_urgent(self) -> bool:
        """Return whether a span must be written, however small its blocks would be."""
        mark, position = self._mark, self.position
        if mark is None:  # the first mark sets the offset from which deleted messages count as lost
            return True
        if self._must_replace(mark):
            return True
        if not self.lag_records:
            return False
        if self.final_end is not None or self._refilled_span is not None:
            return True
        is_overtaken = position < max(self.wanted_end, self.log.log_start_offset)
        return is_overtaken or self.lag_ms >= self.span_ms or self._is_near_size_limit()

    def _must_replace(self, mark: Mark) -> bool:
        if self._core.storage.is_shared and mark.offset < self.history.log_start_offset:
            # A trim or retention has deleted the mark. Without a mark, a starting node would keep the messages forever.
            return self.log.log_start_offset < mark.end
        gaps = self.history.gaps
        return any(gap.reason == CORRUPTION and gap.from_offset <= mark.offset < gap.to_offset for gap in gaps)

    def _is_near_size_limit(self) -> bool:
        """Return whether a size limit may soon delete uncopied messages.

        Size limits wait only briefly for the writer.
        """
        log, storage = self.log, self._core.storage
        if 3 * self.lag_records < messages_between(log, log.log_start_offset, log.high_watermark):
            return False
        own_limit, common_limit = log.settings.retention_bytes, storage.max_bytes
        if own_limit is not None and 2 * (log.stored_bytes + log.journal_bytes) >= own_limit:
            return True
        return common_limit is not None and 2 * sum(one.stored_bytes for one in storage.logs.values()) >= common_limit

    def _is_worthy(self, messages: int) -> bool:
        """Return whether this many messages make large blocks, which are more compact and faster to read."""
        is_quiet = self._core.clock.monotonic() - self._grown_at >= _QUIET_S
        return messages >= self._worthy_count(is_quiet=is_quiet)

    def _worthy_count(self, *, is_quiet: bool) -> int:
        of_topic = _WORTHY_AFTER_BURST if is_quiet and self.lag_ms < _BURST_MS else _WORTHY_OF_TOPIC
        return worthy_messages(self._topic_count, of_topic)

    def rest(self) -> tuple[float, int]:
        """Return (seconds, offset): the writer may sleep that long, unless the log reaches that offset first."""
        lag = self.lag_records
        growth = min(lag // _GROWTH_PARTS + 1, _MAX_GROWTH)
        end = self.end + growth
        # Messages arrived during the last `follow`, so their age is unknown.
        is_unseen = bool(lag) and self._oldest is None
        if is_unseen or self._is_urgent() or lag + growth >= self._worthy_count(is_quiet=True):
            return 0, end
        if not lag:
            return _LONGEST_REST_S, end
        longest_s = _LONGEST_REST_S if self._core.storage.max_bytes is None else _REST_WITH_COMMON_LIMIT_S
        return min(longest_s, (self.span_ms - self.lag_ms) / 1000), end

    async def write_if_due(self) -> bool:
        """Write the next span if it is due. Return whether the history has a new mark. Raises StorageError."""
        await self._keep_blocks()
        await self._look_for_refill()
        if self._unrecorded(self.lost) and await self._is_in_charge():
            self._record_loss(self.lost)  # record the loss now, because the next mark may be a day away
        if not (self._is_urgent() or self._is_worthy(self.lag_records)):
            return False
        try:
            return await self._write(sifts=False)
        except Exception as error:
            if not may_be_caused_by_message(error):
                raise
        # A block has many messages, and not their offsets. So write the span again, and try each message first.
        return await self._write(sifts=True)

    async def _write(self, *, sifts: bool) -> bool:
        """Write the first mark or the next span, with `sifts` without its bad messages. Return like `write_if_due`."""
        if not await self._is_in_charge():
            return False
        async with self._one_span:
            if (fault := self._core.storage.fault or self.history.fault) is not None:
                raise fault.with_traceback(None)
            await self._keep_blocks()  # the entries may have changed during the wait
            before = self._mark
            self.look()
            self._span_start = self.position
            try:
                await (self._write_first_mark() if before is None else self._write_span(before, sifts=sifts))
                await self.follow()
            finally:
                self._span_start = None
        return self._mark is not before

    async def _keep_blocks(self) -> None:
        """After an edit of the time keys that the log borrows, mark its blocks as valid if it concerns none of them."""
        keys = borrowed_keys(self._core.settings.description_of(self.log.name))
        mark = self._mark
        if mark is None or mark.borrowed.checksum == keys.checksum or self._compared == (mark, keys):
            return
        if not await self._is_in_charge() or self._mark != mark:
            return
        topics = await topics_in_spans(self.history, mark)
        used = await asyncio.to_thread(keys.used_by, topics, mark.borrowed)
        if await asyncio.to_thread(used.dates_alike, mark.borrowed, topics) and self._mark == mark:
            unmarked = range(mark.offset + 1, self.history.log_end_offset)
            cancelled = with_cancelled(mark.cancelled, unmarked, self.history.log_start_offset)
            await self._append_mark(mark._replace(cancelled=cancelled, summary=None, borrowed=used))
            await self.follow()
        self._compared = mark, keys

    async def _look_for_refill(self) -> None:
        """Look for deleted blocks to write again, but only after a start or a change of the history's settings.

        Otherwise, the writer could keep rewriting the blocks that retention deletes.
        """
        settings = self.history.settings
        if self._may_refill:
            if not await self._is_in_charge():
                return
            mark = self._mark
            assert mark is not None  # without a mark, no message is covered
            span = await span_to_refill(self._core.storage, self.log, self.history, mark)
            self._refill = None if span is None else (mark, span)
            self.look()
        self._refill_settings = settings

    async def _is_in_charge(self) -> bool:
        """Return whether this node writes the history. If it does, first catch up with what earlier leaders wrote."""
        storage = self._core.storage
        if storage.cluster is None:
            return True
        if not storage.cluster.leads:  # the leader writes, because it also applies retention, which needs `needed_from`
            return False
        await self._synced()  # a failed attempt may have left appends in flight
        await called_back(storage.when_current)
        await self.follow()
        return True

    # Writing.

    async def _write_first_mark(self) -> None:
        forget_loss(self._core, Part.HISTORY, self.log.name)
        time_keys = time_keys_of(self._core.settings.description_of(self.log.name))
        unmarked = range(self.history.log_start_offset, self.history.log_end_offset)
        await self._append_mark(Mark(self.log.log_start_offset, time_keys, (), with_cancelled((), unmarked, 0)))

    async def _write_span(self, before: Mark, *, sifts: bool) -> None:
        # Read the coverage and the description before the first await. If the topic entry changes during the write, the
        # next span replaces this one.
        coverage, description = self._coverage, self._core.settings.description_of(self.log.name)
        is_urgent, lag = self._is_urgent(), self.lag_records
        pace = self._new_pace(lag)
        start = coverage.messages.stop
        messages = SpanMessages(description, start)
        offsets, lost = await self._gather(messages, start, pace, sifts=sifts)
        self._topic_count = messages.topic_count
        if not (sifts or is_urgent or messages.is_full or self._is_worthy(lag)):
            return  # the span has more topics than the previous one, so its blocks would still be too small
        if offsets.stop == start and not self._must_replace(before):
            return

        first_block = self.history.log_end_offset
        spans = [span for span in before.spans if span.start < start]
        if messages:
            shift_ms = self._core.time.wall_ms(messages.last_ms) - messages.last_ms
            spans.append(Span(offsets.start, first_block, messages.last_ms, shift_ms))
        topics: set[bytes] = set()
        blocks = messages.blocks(self._core.time.wall_ms)
        lost += await self._append_blocks(_noting(blocks, topics) if description.borrows_time_keys else blocks, pace)

        # Cancel the blocks left by a crash, and the old blocks of rewritten spans.
        unmarked = range(coverage.blocks.stop, first_block)
        cancelled = with_cancelled(before.cancelled, unmarked, self.history.log_start_offset)
        listed = listed_spans(spans, offsets.stop, self.log)
        lost_ms = self._core.time.now_ms() if lost else before.lost_ms
        mark = Mark(offsets.stop, time_keys_of(description), listed, cancelled, before.lost + lost, lost_ms)
        if description.borrows_time_keys:
            used = await asyncio.to_thread(borrowed_keys(description).used_by, topics, before.borrowed)
            mark = mark._replace(borrowed=used)
        self._record_loss(mark.lost)
        if messages.reading_times is not None:
            mark = mark._replace(summary=Summary(offsets.start, first_block, *messages.reading_times))
        await self._append_mark(mark)
        if lost:
            what = "history of log %s: %s lost before their readings were written"
            logger.warning(what, self.log.name, counted(lost, "message"))

    def _new_pace(self, lag: int) -> GentleTurns:
        """Return the pace for a span.

        The writer stops pausing once the log has grown by a quarter of the span's size, or if a caller waits for the
        span (`wanted_end`).
        """
        crowded_end = self.log.log_end_offset + min(lag, messages_in_full_span(self._topic_count)) // 4
        return GentleTurns(
            self._core.counters, lambda: self.log.log_end_offset > crowded_end or self.wanted_end > self.position
        )

    async def _gather(self, messages: SpanMessages, start: int, pace: GentleTurns, *, sifts: bool) -> tuple[range, int]:
        """Read one span from the log into `messages`, beginning at the offset `start`.

        Return the span's offset range, and the number of messages lost between `start` and the end of that range.
        """
        log, end = self.log, self.end
        first = position = min(skip_gaps(log.gaps, max(start, log.log_start_offset)), max(start, end))
        lost = lost_between(log, start, first)
        async with aclosing(scan(log, range(first, end))) as batches:
            async for batch, _ in batches:
                columns = batch.columns()
                index, stop = bisect_left(columns.offsets, position), bisect_left(columns.offsets, end)
                while index < stop:
                    if pace.is_turn_over:
                        await pace.give_way()
                    until_ms = (messages.first_ms if messages else columns.times[index]) + _DAY_MS
                    step_end = bisect_left(columns.times, until_ms, index, min(index + _STEP_MESSAGES, stop))
                    if messages.is_full or step_end == index:
                        return range(first, position), lost
                    lost += lost_between(log, position, columns.offsets[index])
                    if sifts:
                        await self._add_good(messages, columns.select(range(index, step_end)), pace)
                    else:
                        await pace.run(messages.add(columns, slice(index, step_end)))
                    position, index = columns.offsets[step_end - 1] + 1, step_end
        # An erasure may have left offsets without messages at the end.
        return range(first, max(position, end)), lost + lost_between(log, position, end)

    async def _add_good(self, messages: SpanMessages, step: Columns, pace: GentleTurns) -> None:
        """Add a step's messages to the span, and report the bad ones instead. Raises StorageError."""
        trial = partial(messages.rehearse, wall_ms=self._core.time.wall_ms)
        good, bad = self._bad.sift(self.log.name, step.records(), trial, messages.description)
        record_skipped(self._core, f"the history of log {self.log.name}", bad)
        if good:
            await pace.run(messages.add(as_columns(good), slice(None)))

    async def _append_blocks(self, blocks: Iterator[tuple[bytes, bytes] | None], pace: GentleTurns) -> int:
        """Append the blocks of a span. Return the number of readings that are too large for the log."""
        topics: list[bytes] = []
        payloads: list[bytes] = []
        free_bytes = lost = 0
        for block in blocks:
            if block is not None:
                size = sum(map(len, block))
                if size > free_bytes:
                    lost += await self._append(topics, payloads)
                    topics, payloads, free_bytes = [], [], self.history.settings.flush_bytes
                topics.append(block[0])
                payloads.append(block[1])
                free_bytes -= size
            if pace.is_turn_over:
                await pace.give_way()
        return lost + await self._append(topics, payloads)

    async def _append(self, topics: list[bytes], payloads: list[bytes]) -> int:
        """Append blocks as one frame. Return the number of readings lost because the frame is too large, normally 0."""
        storage = self._core.storage
        if storage.is_behind:
            await called_back(storage.when_caught_up)
        try:
            if topics:
                self.history.append(topics, [0] * len(topics), [b""] * len(topics), payloads)
        except RecordTooLargeError:  # caused by an incompressible message near the storage engine's size limit
            return sum(head_of(payload).readings for payload in payloads)
        return 0

    async def _append_mark(self, mark: Mark) -> None:
        payload, puts = mark.encode(), []
        if self._core.storage.is_shared:
            # The blocks must be durable before their mark; the embedded journal guarantees that order by itself.
            await self._synced()
        else:
            puts.append((self._key, self.history.log_end_offset.to_bytes(_OFFSET_BYTES, "big") + payload))
        self.history.append([MARK_TOPIC], [0], [b""], [payload], SAFE, puts)
        await self._synced()

    async def _synced(self) -> None:
        await result_of(partial(self._core.storage.after, SAFE))
