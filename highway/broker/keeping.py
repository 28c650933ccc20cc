"""Keep the commands of sleeping sensors when a flood of other messages pushes them out of their log.

A size limit protects the disk, and the built-in retention of `other` is no choice of the operator. Neither says that a
message is worthless. So before they delete, the QoS 1 and 2 messages that sessions wait for are copied to the stored
state (`logs.kept`): those in backlogs, and those that are unacknowledged. A retention time that the operator wrote, and
a trim, delete the copies too.
"""

import logging
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import NamedTuple

from highway.errors import OffsetError, StorageError
from highway.log_lines import about, counted
from highway.storage import AGE, FLAG_QOS_MASK, SIZE, Record, skip_gaps

from .connections.registry import Registry
from .delivery.groups.group import Group
from .logs.backlog import offset_of, unpack
from .logs.cursor import Reader, cursors_among
from .logs.feed import NO_LIMIT, Feed
from .logs.kept import Copy
from .logs.searching import tails_of
from .logs.subscribers import Subscribers
from .scheduling import Steps
from .sessions.inflight import RELEASED
from .sessions.session import Session

logger = logging.getLogger("highway.broker")

# The stored state is in memory, and is written again with each snapshot.
MAX_KEPT_BYTES = 32 * 1024 * 1024
# For one filter, or for the unacknowledged messages of one session, in one log.
MAX_WAITING = 1000
MAX_WAITING_BYTES = 1024 * 1024


class _Waiting(NamedTuple):
    """Messages for one filter, or without a filter those that a session or group has not completed."""

    topic_filters: frozenset[bytes]
    messages: dict[int, Record | None]  # by offset; None if the record must be read
    # Those that sent them. A crash forgets what was in flight, and then they look for the copies by their filters.
    readers: Collection[Reader] = ()


class Keeper:
    """Makes the copies before retention deletes, and deletes them when no session waits for them."""

    def __init__(self, sessions: Registry) -> None:
        self._sessions = sessions
        self._core, self._router, self._kept = sessions.core, sessions.router, sessions.router.kept
        self._core.storage.before_retention = self._before_retention
        self._is_closed = False

    def close(self) -> None:
        """End all tasks. The retention that waits for one happens after the next start."""
        self._is_closed = True

    def _before_retention(self, log: str, to_offset: int, reason: str, proceed: Callable[[], None]) -> None:
        feed = self._router.logs.feeds.get(log)
        if feed is not None and (reason == SIZE or (reason == AGE and self._has_built_in_retention(feed))):
            self._router.refills.refill(feed, partial(self._run, self._keep(feed, to_offset), proceed))
            return
        if feed is not None:
            offsets = [offset for offset in self._kept.copies(feed) if offset < to_offset]
            puts = self._router.lossless.begin_at(feed, to_offset)
            self._core.store([*puts, *(self._kept.remove(feed, offset) for offset in offsets)])
        proceed()

    def _has_built_in_retention(self, feed: Feed) -> bool:
        return any(entry.retention_is_built_in and entry.log == feed.log.name for entry in self._core.settings.entries)

    def _run(self, steps: Steps[None], done: Callable[[], None] = lambda: None) -> None:
        """Run one task after the other, so that none deletes a copy that another is about to rely on."""

        def ended(error: Exception | None) -> None:
            if error is not None:  # retention must go on, and the sessions are told what they have missed
                logger.error("messages could not be kept for their sessions: %s", error, exc_info=error)
            if not self._is_closed:
                done()

        self._core.lookups.run(self, steps, ended, lambda: not self._is_closed)

    # Making copies.

    def _keep(self, feed: Feed, end: int) -> Steps[None]:
        waiting: list[_Waiting] = []
        for subscribers in self._router.filters.in_log(feed):
            yield None
            if unsent := self._unsent(subscribers, feed, end):
                waiting.append(_Waiting(frozenset([subscribers.topic_filter]), unsent))
        # This comes second, because a message may be sent meanwhile.
        for offsets, readers in self._unacknowledged(feed):
            yield None
            if not any(self._has_small_backlog(reader, feed) for reader in readers):
                continue
            # Messages below the start of the log were kept or lost in an earlier round.
            unacknowledged = dict.fromkeys(offset for offset in offsets if feed.log.log_start_offset <= offset < end)
            waiting.append(_Waiting(frozenset(), unacknowledged, readers))
        left_out = 0
        for one in sorted((one for one in waiting if one.messages), key=lambda one: len(one.messages)):
            left_out += yield from self._copy(feed, one)
        if left_out:
            what = "retention deletes up to %s that sessions wait for, too many to keep: raise the limits of the log"
            logger.warning(what, counted(left_out, "message"), extra=about(log=feed.log.name))
        if end <= feed.visible:  # backlogs don't list delayed messages yet
            yield from self._note_losers(feed, end)

    def _note_losers(self, feed: Feed, end: int) -> Steps[None]:
        """Store which filters lose messages below `end` in spite of the copies."""
        losers: set[bytes] = set()
        for subscribers in self._router.filters.in_log(feed):
            yield None
            if self._may_lose(subscribers, feed, end):
                losers.add(subscribers.topic_filter)
        # A crash moves a position back to these messages, and their copies may be missing.
        for offsets, readers in self._unacknowledged(feed):
            for reader in readers:
                kept = set(self._kept.offsets(feed, reader.filters))
                if any(offset < end and offset not in kept for offset in offsets):
                    losers.update(reader.filters)
        self._core.store(self._router.lossless.extend(feed, end, losers))

    def _may_lose(self, subscribers: Subscribers, feed: Feed, end: int) -> bool:
        lowest = min((position for _, position in subscribers.positions(feed)), default=end)
        start = max(lowest, feed.log.log_start_offset)
        if start >= end:
            return False
        backlog = self._router.filters.backlogs.find(subscribers.topic_filter, feed)
        if backlog is None:
            return start < feed.routed_from and subscribers.may_read(feed, self._router.logs)
        unsent = set(map(offset_of, backlog.between(start, end)))
        return start < backlog.start or not unsent.issubset(self._kept.offsets(feed, [subscribers.topic_filter], start))

    def _has_small_backlog(self, reader: Reader, feed: Feed) -> bool:
        if feed not in reader.cursors or not reader.filters <= self._router.filters.keys():
            return True  # its subscription has ended
        start = skip_gaps(feed.log.gaps, max(reader.position_in(feed), feed.log.log_start_offset))
        return tails_of(reader, feed, start, self._router) is not None

    def _unsent(self, subscribers: Subscribers, feed: Feed, end: int) -> dict[int, Record | None]:
        """Return the messages below `end` that the backlog of a filter has for its readers."""
        filters, log = self._router.filters, feed.log
        backlog = filters.backlogs.find(subscribers.topic_filter, feed) if subscribers.topic_filter in filters else None
        if backlog is None or not backlog.entries:
            return {}
        starts = [skip_gaps(log.gaps, max(start, log.log_start_offset)) for start in _positions(subscribers, feed)]
        start = min((start for start in starts if start >= backlog.start), default=end)
        return {offset: record for offset, _, record in map(unpack, backlog.between(start, end))}

    def _unacknowledged(self, feed: Feed) -> Iterator[tuple[list[int], set[Reader]]]:
        """Yield the offsets in a log that each session or group may have to send again, with their readers."""
        sessions, groups = self._consumers(feed)
        for session in [session for session in sessions if session.inflight]:
            offsets, readers = [], set()
            for _, (cursor, where, state) in session.inflight:
                if cursor is not None and cursor.feed is feed and isinstance(where, int) and state != RELEASED:
                    offsets.append(where)
                    readers.add(cursor.reader)
            yield offsets, readers
        for group in groups:
            if feed in group.cursors:
                yield group.cursors[feed].without_member, {group}

    def _consumers(self, feed: Feed) -> tuple[Collection[Session], Collection[Group]]:
        """Return the sessions and groups that may have read a log. A fleet may have a log for each of its sessions."""
        if feed.all_cursors is None:
            return self._sessions.values(), list(self._sessions.groups.values())
        owners = {cursor.reader.owner for cursor in cursors_among(feed.all_cursors)}
        groups = [one for one in owners if isinstance(one, Group)]
        sessions = {one for one in owners if isinstance(one, Session)}
        return sessions.union(*(group.holders for group in groups)), [group for group in groups if group.members]

    def _copy(self, feed: Feed, waiting: _Waiting) -> Steps[int]:
        """Copy the oldest messages within the limits; return how many are left out."""
        kept = self._kept
        sizes = [kept.copies(feed)[offset].size for offset in kept.offsets(feed, waiting.topic_filters)]
        count, size, too_large = len(sizes), sum(sizes), 0
        for number, (offset, known) in enumerate(waiting.messages.items()):
            if count >= MAX_WAITING or size >= MAX_WAITING_BYTES or kept.size >= MAX_KEPT_BYTES:
                return too_large + len(waiting.messages) - number
            record: Record | StorageError | None = known or kept.record(feed, offset)
            if record is None:
                record = yield partial(feed.log.fetch, offset)
            if isinstance(record, StorageError) and not isinstance(record, OffsetError):
                raise record
            if isinstance(record, tuple) and record[1] & FLAG_QOS_MASK:
                copy = Copy(
                    record, waiting.topic_filters.union(*[one.filters_of(record[3]) for one in waiting.readers])
                )
                if copy.size > MAX_KEPT_BYTES:
                    too_large += 1
                else:
                    self._core.store([kept.add(feed, copy)])
                    count, size = count + 1, size + copy.size
            yield None
        return too_large

    # Deleting copies.

    def tidy(self) -> None:
        """Delete the copies that no session waits for, and those that are older than the operator's retention time."""
        if self._kept.feeds and not self._core.lookups.waiting(self):
            self._run(self._tidy())

    def _tidy(self) -> Steps[None]:
        for feed in list(self._kept.feeds):
            needed = self._needed_by_peers(feed)
            unread: set[int] = set()  # also by subscriptions with QoS 0, for which nothing is kept
            for subscribers in self._router.filters.in_log(feed):
                yield None
                if self._kept.offsets(feed, [subscribers.topic_filter], most=1):
                    start = min(_positions(subscribers, feed), default=NO_LIMIT)
                    needed.update(self._kept.offsets(feed, [subscribers.topic_filter], start))
                    start = min((position for _, position in subscribers.positions(feed)), default=NO_LIMIT)
                    unread.update(self._kept.offsets(feed, [subscribers.topic_filter], start))
            for offsets, _ in self._unacknowledged(feed):
                needed.update(offsets)
            needed |= self._needed_by_peers(feed)  # a session may have moved meanwhile
            too_old_ms = self._too_old_ms(feed)
            copies = self._kept.copies(feed).items()
            gone = [offset for offset, copy in copies if offset not in needed or copy.record[2] < too_old_ms]
            lost = (needed | unread).intersection(gone)
            puts = self._router.lossless.begin_at(feed, max(lost) + 1) if lost else []
            self._core.store([*puts, *(self._kept.remove(feed, offset) for offset in gone)])

    def _needed_by_peers(self, feed: Feed) -> set[int]:
        """Return the copies that sessions at other nodes may wait for. `highway migrate` brings copies to a cluster."""
        return set(self._kept.copies(feed)) if self._core.peers.have_sessions() else set()

    def _too_old_ms(self, feed: Feed) -> int:
        """Return the commit time before which the operator wants the messages of a log deleted."""
        retention_ms, time = feed.log.settings.retention_ms, self._core.storage.time
        if retention_ms is None or not time.settled or self._has_built_in_retention(feed):
            return 0
        return time.now_ms() - retention_ms


def _positions(subscribers: Subscribers, feed: Feed) -> set[int]:
    """Return the offsets at which the subscriptions to a filter with QoS 1 or 2 continue."""
    return {position for subscription, position in subscribers.positions(feed) if subscription.qos}
