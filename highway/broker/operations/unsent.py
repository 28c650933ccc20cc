"""Find the stored messages that a session waits for, and that it hasn't been sent yet."""

from contextlib import suppress
from itertools import islice
from typing import NamedTuple

from highway.broker.logs.feed import Feed
from highway.broker.logs.stored_messages import next_records
from highway.broker.lookups import let_others_run
from highway.broker.sessions.reader import SessionReader
from highway.broker.sessions.revoked_subscriptions import unrevoked_filters
from highway.broker.sessions.session import Session
from highway.broker.sessions.waiting_message import WaitingMessage
from highway.errors import StorageError
from highway.foundations.record_fields import COMMIT_MS, OFFSET, TOPIC
from highway.storage import Record

from .lag import lag_among, session_lags

# The search for the oldest messages ends early after this much work.
_MAX_LOGS = 100
_MAX_BATCHES = 50  # batches read per log, and one more for each wanted message


class Unsent(NamedTuple):
    """A message in a log, with a reader that has yet to get it."""

    reader: SessionReader
    feed: Feed
    record: Record

    @property
    def message(self) -> WaitingMessage:
        return WaitingMessage.of(self.feed, self.record)

    @property
    def is_waiting(self) -> bool:
        """Return whether the reader is going to get the message. The answer holds until the next `await`."""
        reader, feed, record = self
        if reader not in reader.session.subscriptions.readers or not reader.selecting(record[TOPIC]):
            return False
        is_ahead = reader.next_offset(feed, record[TOPIC]) <= record[OFFSET] < reader.end_in(feed)
        return is_ahead and lag_among(reader, feed, [record]).messages > 0


async def oldest_unsent(session: Session, count: int) -> list[Unsent]:
    """Return up to `count` of a session's oldest unsent messages, excluding those of shared subscriptions."""
    found: list[Unsent] = []
    searched_logs = 0
    for reader, feed, lag in session_lags(session):
        if lag.messages and isinstance(reader, SessionReader):
            found += await _unsent_from(reader, feed, lag.first_offset, count)
            searched_logs += 1
        if searched_logs == _MAX_LOGS:
            break
        await let_others_run()
    return sorted(found, key=lambda one: one.record[COMMIT_MS])[:count]


async def _unsent_from(reader: SessionReader, feed: Feed, start: int, count: int) -> list[Unsent]:
    log, copies, filters = feed.log, reader.router.copies, unrevoked_filters(reader)
    offset, end = max(start, log.log_start_offset), min(feed.visible_end, reader.end_in(feed))

    def is_waiting(record: Record) -> bool:
        return bool(reader.filters_of(record[TOPIC])) and Unsent(reader, feed, record).is_waiting

    kept = [copies.record(feed, one) for one in copies.offsets(feed, filters, start, most=count) if one < offset]
    found = [record for record in kept if record is not None and is_waiting(record)]
    with suppress(StorageError):  # the log reports its read errors itself
        for _ in range(_MAX_BATCHES + count):
            if len(found) >= count or offset >= end:
                break
            columns, inside, offset = await next_records(feed, filters, offset, end)
            found += islice(filter(is_waiting, columns.select(inside).records()), count - len(found))
            await let_others_run()
    return [Unsent(reader, feed, record) for record in found]


async def unsent_at(session: Session, offset: int, log: str | None) -> list[Unsent]:
    """Return a session's unsent messages with an offset, in one log or in all. Raises StorageError."""
    found = []
    for reader, feed, lag in session_lags(session):
        may_wait = lag.messages and log in (None, feed.log.name) and lag.first_offset <= offset < feed.visible_end
        if may_wait and isinstance(reader, SessionReader):
            record = await reader.router.messages.record_at(feed, offset)
            if record is not None and (unsent := Unsent(reader, feed, record)).is_waiting:
                found.append(unsent)
        await let_others_run()
    return found
