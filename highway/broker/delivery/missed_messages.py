"""Send a reader the messages that it has missed, from all its logs in the order of their arrival.

The log with the oldest message has the turn, until another log has an older one. So a busy log can't starve a quiet one.
"""

import enum
from bisect import bisect_right
from collections.abc import Sequence

from highway.broker.logs.cursor import Cursor, NextMessages
from highway.broker.logs.feed import BacklogEntry
from highway.broker.logs.moved_topics import MovedTopics
from highway.broker.logs.next_messages import find_next, go_live, keep_next
from highway.broker.sessions import positions
from highway.broker.sessions.log_order import INTERRUPTED
from highway.broker.sessions.online_reader import OnlineReader
from highway.record_fields import TOPIC
from highway.storage import Durability, Record, RecordBatch

from .encoding import SLICE_RECORDS, find_slice
from .outlet import Outlet
from .replay_end import end_replay, knows_end

# Bytes that one reader may send in one turn of the event loop. With 64 KiB, a turn with ten busy sessions takes about a
# millisecond.
TURN_BYTES = 64 * 1024
_STEP_RECORDS = 64  # that are examined one by one before the time of the turn is checked again


class _Step(enum.Enum):
    """What follows a step of a cursor."""

    SAME_LOG = enum.auto()
    OTHER_LOG = enum.auto()  # the cursor is LIVE, has ended, is queued for later, or stays aside
    WAIT = enum.auto()  # for an acknowledgement, the disk, a decision about rights or a timer, which wakes the session


_SAME_LOG, _OTHER_LOG, _WAIT = _Step  # attributes of an enum are slow


class Turn:
    """One turn of one reader."""

    __slots__ = ("_budget", "_core", "_online", "_outlet", "_reader", "_recipient")

    def __init__(self, online: OnlineReader) -> None:
        self._online = online
        self._reader = online.reader
        self._recipient = recipient = online.recipient
        self._core = recipient.core
        self._outlet = Outlet(recipient)
        rate = self._core.settings.catchup_bytes
        self._budget = TURN_BYTES if rate is None else min(TURN_BYTES, rate.amount)

    def run(self, before: int) -> bool:
        """Send the messages with an order below `before`; return True if more can be sent in the next turn."""
        online, reader = self._online, self._reader
        if reader.paused and len(reader.paused) == len(reader.subscriptions):
            return False
        is_limited = online.is_resuming and self._core.settings.catchup_bytes is not None
        if (is_limited and not self._recipient.may_catch_up()) or not knows_end(online, reader.cursors):
            return False
        online.behind.retry()
        has_more = self._merge(before)
        self._outlet.flush()
        if is_limited:
            self._core.charge_catchup(self._recipient.name, self._outlet.size)
        online.is_resuming = online.is_resuming and online.behind.is_queued
        return has_more

    def _merge(self, before: int) -> bool:
        behind, session = self._online.behind, self._recipient.session
        while cursor := behind.take(before):
            last = min(before - 1, behind.first_order())
            step = self._step(cursor, last)
            while step is _SAME_LOG and not self._is_over():
                step = self._step(cursor, last)
            if step is not _OTHER_LOG:
                behind.add(cursor, INTERRUPTED)
            if session.notices.messages:
                self._outlet.add_notices()
            if step is _WAIT:
                return False
            if behind.is_queued and self._is_over():
                return True
        return behind.has_moved and bool(behind)  # a cursor that is set aside may have waited for another one

    def _is_over(self) -> bool:
        core = self._core
        return self._outlet.size >= self._budget or core.clock.monotonic() >= core.deliveries.turn_ends

    def _step(self, cursor: Cursor, last: int) -> _Step:
        """Send the next messages of one log whose order is at most `last`, or cross a range without any."""
        reader, feed = self._reader, cursor.feed
        if feed in self._recipient.stopped_logs:
            return _OTHER_LOG
        if cursor.postponed:
            self._release(cursor)
        start = cursor.next_offset
        end = min(feed.visible_end, reader.end_in(feed))
        if start >= end:
            self._at_end(cursor)
            return _OTHER_LOG
        sent = self._outlet.count
        found = find_next(cursor, end, reader.router, logs=len(self._online.behind))
        if found is not None:
            step = self._send(cursor, found, end, last)
            if step is not _SAME_LOG and isinstance(found, RecordBatch):
                keep_next(cursor, found)
        elif cursor.next_offset > start:
            step = _SAME_LOG
        else:
            step = _OTHER_LOG if cursor.loader.has_failed else _WAIT
        feed.counts.replayed += self._outlet.count - sent
        self._online.behind.has_moved |= cursor.next_offset > start
        if step is _SAME_LOG and cursor.next_offset >= end:
            self._at_end(cursor)
            return _OTHER_LOG
        return step

    def _at_end(self, cursor: Cursor) -> None:
        reader, feed = self._reader, cursor.feed
        if cursor.postponed:
            feed.waiting.add(cursor)  # a LIVE cursor would not pass over the postponed topics
        elif cursor.next_offset >= reader.end_in(feed):
            end_replay(self._recipient.session, reader, feed)
            self._online.behind.has_moved = True
        elif reader.has_end:
            feed.waiting.add(cursor)  # a LIVE cursor would not notice the end
        else:
            go_live(cursor, reader.router)

    def _send(self, cursor: Cursor, found: NextMessages | RecordBatch, end: int, last: int) -> _Step:
        feed = cursor.feed
        if isinstance(found, NextMessages):
            _, order, _ = found.entries[0]
        else:
            order = feed.order_at(found.columns().times[found.index_of(cursor.next_offset)])
        if order > last:
            self._online.behind.add(cursor, order)
            return _OTHER_LOG
        may_wait = feed.former_logs or cursor.postponed
        moved = MovedTopics(cursor, self._recipient.stopped_logs) if may_wait else None
        if isinstance(found, NextMessages):
            return self._send_each(cursor, found.entries, min(end, found.end), last, moved)
        return self._send_batch(cursor, found, end, last, moved)

    def _release(self, cursor: Cursor) -> None:
        """Step back for the postponed topics that wait neither for a former log nor for a right any more."""
        reader, session = self._reader, self._recipient.session
        released = MovedTopics(cursor).released()
        if due := [topic_filter for topic_filter in released if not self._online.must_postpone(cursor, topic_filter)]:
            self._core.store(session.change_puts(positions.release(reader, cursor.feed, due)), Durability.FAST)

    def _send_batch(self, cursor: Cursor, batch: RecordBatch, end: int, last: int, moved: MovedTopics | None) -> _Step:
        feed, columns, outlet = cursor.feed, batch.columns(), self._outlet
        start = batch.index_of(cursor.next_offset)
        first = start - start % SLICE_RECORDS
        is_examined = moved is not None and moved.may_concern(columns.topics[start : first + SLICE_RECORDS])
        shared = None if is_examined else find_slice(batch, self._online, first)
        if shared is not None and not shared.fits(self._online):
            shared = None
        stop = bisect_right(columns.times, last, start + 1, key=feed.order_at)
        stop = min(stop, start + _STEP_RECORDS if shared is None else first + SLICE_RECORDS)
        # Compaction may leave unused offsets after the last record of a batch: skip them too.
        end = min(end, columns.offsets[stop] if stop < batch.count else batch.end_offset)
        if shared is None:
            return self._send_each(cursor, feed.listed(columns, range(start, stop)), end, last, moved)
        cursor.handed_over(outlet.add_slice(cursor, shared, cursor.next_offset, end, self._budget - outlet.size))
        return _SAME_LOG if cursor.next_offset == end or self._recipient.inflight.free_id() else _WAIT

    def _send_each(
        self, cursor: Cursor, entries: Sequence[BacklogEntry], end: int, last: int, moved: MovedTopics | None
    ) -> _Step:
        records: list[Record] = []
        for offset, order, record in entries:
            if offset >= end or record is None or order > last or len(records) == _STEP_RECORDS:
                end = min(end, offset)
                break
            postponed = None if moved is None else moved.examine(record[TOPIC], offset)
            if postponed is None:
                records.append(record)
            elif postponed:
                positions.postpone(self._reader, cursor.feed, postponed, offset)
            elif offset > cursor.next_offset:
                end = offset
                break
            else:
                return _OTHER_LOG
        done = self._outlet.add(self._online, cursor, records, self._budget)
        if done == len(records):
            cursor.handed_over(end)
            return _SAME_LOG
        cursor.handed_over(records[done][0])
        return _SAME_LOG if done and self._outlet.size >= self._budget else _WAIT
