"""The readers of a session: subscriptions that share their positions. `online_reader` has what a connection adds."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Protocol

from highway.broker.access.authorisation import Right
from highway.broker.core import Puts
from highway.broker.extensions.replay_requests import NO_OPTIONS, ReplayOptions
from highway.broker.logs.cursor import Cursor, Reader, Tracked
from highway.broker.logs.feed import NO_LIMIT, Feed
from highway.broker.logs.loader import Consumer
from highway.broker.logs.routing import Router
from highway.broker.logs.subscription import Subscription
from highway.broker.small_mappings import NO_ITEMS, with_item, without
from highway.mqtt.topics import matches
from highway.storage import Gap

from .inflight import Inflight
from .merging import Merge
from .notices import ANY_READER, Notices
from .stored import encode_offsets, position_key

ORDINARY = b""  # the source of the reader of ordinary subscriptions

# Subscriptions of one reader that are compared one by one with each new topic (half a microsecond each).
MANY_SUBSCRIPTIONS = 16

_SUBSCRIBE, _REPLAY = Right.SUBSCRIBE, Right.REPLAY  # attributes of an enum are slow


class Owner(Tracked, Protocol):
    """What a reader knows of its `Session`."""

    client_id: str
    persistent: bool
    uses_no_local: bool
    inflight: Inflight
    notices: Notices

    def wake(self) -> None: ...

    def note(self, level: int, what: str, *args: object) -> None: ...

    def note_gap(self, source: bytes, log: str, gap: Gap, *, is_plain: bool = False) -> None: ...

    def put(self) -> tuple[bytes, bytes]: ...

    def progress_puts(self) -> Puts: ...

    def subscription_puts(self, names: Iterable[bytes]) -> Puts: ...


class Online(Protocol):
    """What a reader knows of its `OnlineReader`."""

    behind: Merge
    filters: frozenset[bytes] | None
    is_resuming: bool

    @property
    def recipient(self) -> Consumer: ...

    def changed(self) -> None: ...

    def fell_behind(self, cursor: Cursor) -> None: ...

    def wake(self, cursor: Cursor) -> None: ...

    def caught_up(self, cursor: Cursor) -> None: ...

    def count_fallback(self) -> None: ...

    def end_turns(self) -> None: ...


class SessionCursor(Cursor):
    """The position of one reader in one log. `delivery.missed` sends what follows it.

    The stored position is the lowest offset that is neither acknowledged nor stored as in flight. It is never the last
    offset that was sent.
    """

    __slots__ = ("stored",)

    reader: SessionReader

    def __init__(self, reader: SessionReader, feed: Feed, next_offset: int) -> None:
        super().__init__(reader, feed, next_offset)
        self.stored = -1

    def _is_behind(self) -> None:
        online = self.reader.online
        assert online is not None
        online.fell_behind(self)

    def wake(self) -> None:
        online = self.reader.online
        if online is not None:
            online.wake(self)

    def fall_back(self, offset: int) -> None:
        online = self.reader.online
        if self.live and online is not None:
            online.count_fallback()
        super().fall_back(offset)

    def go_live(self) -> None:
        Cursor.go_live(self)
        reader = self.reader
        assert reader.online is not None
        reader.online.caught_up(self)
        if reader.since:
            reader.forget_starts(self)


class SessionReader(Reader):
    """A set of subscriptions of a session that share their positions, and get one copy of each message."""

    __slots__ = (
        "cursors",
        "is_plain",
        "online",
        "options",
        "paused",
        "prefix",
        "router",
        "session",
        "since",
        "source",
        "subscriptions",
        "until",
        "until_ms",
    )

    def __init__(self, session: Owner, router: Router, source: bytes) -> None:
        self.session = session
        self.router = router
        self.source = source  # ORDINARY, or the name of the $replay or $log subscription
        self.online: Online | None = None  # while the client is connected
        self.subscriptions: Mapping[bytes, Subscription] = NO_ITEMS
        self.cursors: Mapping[Feed, SessionCursor] = NO_ITEMS
        self.since: dict[Subscription, None] = NO_ITEMS  # active subscriptions with start offsets in some logs
        self.paused: dict[Subscription, None] = NO_ITEMS  # see `delivery.pausing`
        # The rest is for replays.
        self.prefix = b""  # see `Subscription.topic_prefix`
        self.is_plain = False  # see `plain_replays`
        self.options = NO_OPTIONS
        self.until: dict[str, int] = NO_ITEMS  # offset by log at which it ends
        self.until_ms = 0  # wall time at which it ends, until that has come and its offsets are known

    @property
    def owner(self) -> Owner:
        return self.session

    @property
    def consumer(self) -> Consumer:
        assert self.online is not None
        return self.online.recipient

    @property
    def is_online(self) -> bool:
        return self.online is not None

    @property
    def right(self) -> Right:
        """Return the right that the client needs for the messages."""
        return _REPLAY if self.source else _SUBSCRIBE

    @property
    def topic_prefix(self) -> bytes:
        """Return what the topic names of delivered messages start with; + stands for the offset."""
        return self.prefix

    @property
    def is_addressed(self) -> bool:
        """Return whether the topic names of delivered messages contain the offset."""
        return self.source.startswith(b"$log/")

    def set_options(self, options: ReplayOptions, until: dict[str, int], until_ms: int = 0) -> None:
        """Set the options that the client requested with user properties on SUBSCRIBE."""
        self.options, self.until, self.until_ms = options, until, until_ms
        self.changed()
        for cursor in self.cursors.values() if self.has_end else ():
            cursor.fall_back(cursor.next_offset)

    @property
    def has_end(self) -> bool:
        return bool(self.until or self.until_ms)

    def end_in(self, feed: Feed) -> int:
        """Return the offset at which a replay ends in a log. A log that came after the end has nothing for it."""
        return self.until.get(feed.log.name, 0) if self.until else NO_LIMIT

    # Subscriptions.

    @property
    def filters(self) -> frozenset[bytes]:
        online = self.online
        if online is not None and online.filters is not None:
            return online.filters
        filters = frozenset([s.topic_filter for s in self.subscriptions.values() if not s.is_paused])
        if online is not None:
            online.filters = filters
        return filters

    def has_only_waited(self, _feed: Feed, _start: int) -> bool:
        return self.source == ORDINARY and not any(one.history_ms for one in self.subscriptions.values())

    def filters_of(self, topic_name: bytes) -> Collection[bytes]:
        return [subscription.topic_filter for subscription in self.matching(topic_name)]

    def starts_in(self, feed: Feed) -> Mapping[bytes, int]:
        return {s.topic_filter: s.since.get(feed.log.name, 0) for s in self.since} if self.since else NO_ITEMS

    @property
    def topic_filters(self) -> list[bytes]:
        return [subscription.topic_filter for subscription in self.subscriptions.values()]

    def add(self, subscription: Subscription) -> None:
        """Add a subscription, or replace the one with the same filter. [MQTT-3.8.4-3], 5.0 [MQTT-3.8.4-4]"""
        before = self.subscriptions.get(subscription.name)
        if before is not None:
            subscription.since, subscription.passed = before.since, before.passed
            subscription.history_ms = before.history_ms
            self.since.pop(before, None)
            self.paused.pop(before, None)
        if subscription.is_paused:
            self.paused = self.paused or {}
            self.paused[subscription] = None
        elif subscription.since:
            self._has_own_start(subscription)
        self.router.add(self, subscription)  # first, because this may replace its name by an equal one
        self.subscriptions = with_item(self.subscriptions, subscription.name, subscription)
        if subscription.no_local:
            self.session.uses_no_local = True
        if self.source:
            self.prefix = subscription.topic_prefix
            self.is_plain = subscription.is_plain
        self.changed()

    def _has_own_start(self, subscription: Subscription) -> None:
        self.since = self.since or {}
        self.since[subscription] = None

    def remove(self, name: bytes) -> None:
        """Remove a subscription. The caller removes cursors that are no longer needed."""
        subscription = self.subscriptions.get(name)
        if subscription is not None:
            self.subscriptions = without(self.subscriptions, name)
            self.router.remove(self, subscription)
            self.since.pop(subscription, None)
            self.paused.pop(subscription, None)
            self.changed()

    def positions_of(self, subscription: Subscription) -> dict[Feed, int]:
        """Return the offset in each log at which one subscription continues."""
        feeds = self.router.logs.holding([subscription.topic_filter]) & self.cursors.keys()
        since = subscription.since
        if subscription.is_paused:
            # A former log is forgotten when its messages are deleted, but their loss must still be reported.
            feeds.update(feed for feed in self.cursors if feed.log.name in since)
            # A log without an offset was created while the subscription was paused.
            return {feed: since.get(feed.log.name, feed.origin) for feed in feeds}
        feeds |= self.logs_with_deleted([subscription.topic_filter])
        return {feed: max(self.cursors[feed].next_offset, since.get(feed.log.name, 0)) for feed in feeds}

    def continue_at(self, subscription: Subscription, starts: Mapping[Feed, int]) -> list[bytes]:
        """Let one subscription continue at other offsets; return the names of all changed subscriptions.

        If the reader has to move back, the other subscriptions don't get their messages again.
        """
        changed = [subscription.name]
        for feed, start in starts.items():
            cursor, log = self.cursors.get(feed) or self.place(feed, start), feed.log.name
            end = cursor.next_offset
            if start != end or (subscription.history_ms and not cursor.live):
                self.begins_at(subscription, log, start)
            if start < end:
                for other in self.subscriptions.values():
                    if other is not subscription and not other.is_paused and other.since.get(log, 0) < end:
                        self.begins_at(other, log, end)
                        changed.append(other.name)
                self.place(feed, start)
        return changed

    def pause(self, subscription: Subscription) -> None:
        """Pause a subscription that the client has lost the right to, and keep its position in each log."""
        subscription.since = {feed.log.name: offset for feed, offset in self.positions_of(subscription).items()}
        subscription.is_paused = True
        self.add(subscription)
        what = "subscription paused, the access rules deny it: %r"
        self.session.note(logging.WARNING, what, subscription.name.decode())

    def paused_at(self, subscription: Subscription) -> dict[str, int]:
        """Return the offset by log at which a paused subscription continues after a crash.

        The crash loses which messages are in flight, unless that is stored. So these are sent again.
        """
        lowest, continues = self.session.inflight.lowest_offsets(), dict(subscription.since)
        for feed, cursor in self.cursors.items():
            offset = continues.get(feed.log.name)
            if offset is not None and offset <= cursor.next_offset:  # otherwise the subscription begins there
                continues[feed.log.name] = min(offset, lowest.get(cursor, offset))
        return continues

    def resume(self, subscription: Subscription) -> list[bytes]:
        """Move back to where a subscription was paused; return the names of all changed subscriptions."""
        starts = self.positions_of(subscription)
        subscription.is_paused = False
        self.add(subscription)
        changed = self.continue_at(subscription, starts)
        what = "subscription resumed, the access rules allow it again: %r"
        self.session.note(logging.INFO, what, subscription.name.decode())
        return changed

    def begins_at(self, subscription: Subscription, log: str, offset: int) -> None:
        """Let a subscription begin at `offset` of a log that the reader has not read up to there."""
        subscription.begin_at(log, offset)
        self._has_own_start(subscription)
        self.changed()

    def changed(self) -> None:
        """Let the connection compute again what depends on the subscriptions."""
        if self.online is not None:
            self.online.changed()

    def start_over(self) -> None:
        """Let all subscriptions begin at the current position, after an operator has moved the reader."""
        positions = {feed.log.name: cursor.next_offset for feed, cursor in self.cursors.items()}
        for subscription in self.subscriptions.values():
            subscription.since = dict(positions) if subscription.is_paused else NO_ITEMS
            subscription.passed, subscription.history_ms = NO_ITEMS, 0
        self.since = NO_ITEMS
        self.changed()

    # Positions.

    def forget_starts(self, cursor: Cursor) -> None:
        """Remove the start offsets that the reader has passed in a log."""
        log = cursor.feed.log.name
        for subscription in self.since:
            if subscription.since.get(log, NO_LIMIT) <= cursor.next_offset:
                subscription.pass_start(log)
        self.since = {subscription: None for subscription in self.since if subscription.since} or NO_ITEMS
        if not self.since:
            self.changed()

    def place(self, feed: Feed, next_offset: int) -> SessionCursor:
        """Set the position in a log to `next_offset`, and create a cursor if there is none.

        Messages are sent with the next delivery of the session.
        """
        cursor = self.cursors.get(feed)
        if cursor is None:
            cursor = SessionCursor(self, feed, next_offset)
            self.cursors = with_item(self.cursors, feed, cursor)
        cursor.seek(next_offset)
        if self.online is not None:
            self.online.is_resuming = True
        return cursor

    def place_at_origin(self, feed: Feed) -> Puts:
        self.place(feed, feed.origin).stored = feed.origin
        for subscription in self.paused:
            subscription.begin_at(feed.log.name, subscription.since.get(feed.log.name, feed.origin))
        paused = self.session.subscription_puts([subscription.name for subscription in self.paused])
        return [(self.key(feed), encode_offsets(feed.origin)), *paused]

    def first_position_puts(self, feed: Feed, topic_filter: bytes) -> Puts:
        session, log = self.session, feed.log.name
        paused = [one for one in self.paused if one.topic_filter == topic_filter and log not in one.since]
        for subscription in paused:
            subscription.begin_at(log, feed.origin)
        if not session.persistent:
            return []
        puts = session.subscription_puts([subscription.name for subscription in paused])
        if feed.core.storage.meta.get(self.key(feed)) is None:
            puts += session.progress_puts()
        return puts

    def logs_with_deleted(self, topic_filters: Collection[bytes]) -> set[Feed]:
        """Return the logs in which kept messages or a gap may wait. `Logs.holding` forgets a former log before that."""
        in_flight = self.session.inflight.lowest_offsets()
        found = set()
        for feed, cursor in self.cursors.items():
            if not any(not feed.topic_name or matches(name, feed.topic_name) for name in topic_filters):
                continue
            paused_at = [subscription.since.get(feed.log.name, NO_LIMIT) for subscription in self.paused]
            if min(cursor.next_offset, in_flight.get(cursor, NO_LIMIT), *paused_at) < feed.log.log_start_offset:
                found.add(feed)
        return found

    def drop(self, feed: Feed) -> tuple[bytes, None]:
        """Remove the position in a log that no subscription needs any more; return the change that deletes it."""
        cursor = self.cursors[feed]
        self.cursors = without(self.cursors, feed)
        cursor.suspend()
        feed.cursors.discard(cursor)
        if self.online is not None:
            self.online.behind.discard(cursor)
        return self.key(feed), None

    def needs(self, position: Cursor) -> bool:
        """Return whether a replay ends in this log, or the client may still acknowledge a message of it."""
        return bool(self.until and position.feed in self.cursors) or self.session.inflight.holds(position)

    def leave_log(self, feed: Feed) -> Puts:
        """Remove the position in a log that is about to be removed; return the changes to store."""
        cursor = self.cursors[feed]
        # The cursor has passed the messages of paused subscriptions.
        paused = [subscription for subscription in self.paused if matches(subscription.topic_filter, feed.topic_name)]
        starts = [subscription.since.pop(feed.log.name, feed.origin) for subscription in paused]
        cursor.report_gap(min([cursor.next_offset, *starts]), feed.visible)
        drop = self.drop(feed)
        self.session.wake()  # another log may have waited for this one
        if not self.session.persistent:
            return []
        return [drop, self.session.put(), *self.session.subscription_puts([one.name for one in paused])]

    def key(self, feed: Feed) -> bytes:
        return position_key(self.session.client_id, feed.log.name, self.source)

    def sees_offsets(self, feed: Feed) -> bool:
        if self.is_addressed:
            return True
        if feed.topic_name:
            return any(one.with_offset for one in self.selecting(feed.topic_name))
        topic_filters = [one.topic_filter for one in self.subscriptions.values() if one.with_offset]
        return bool(topic_filters) and feed in self.router.logs.holding(topic_filters)

    def note_gap(self, log: str, gap: Gap) -> None:
        """Report a gap: on `$gap/<log>` if the client subscribes to it, and with the next MQTT 5 message."""
        # An unacknowledged message may outlive its subscription, and then this reader has no next message.
        is_read = self.router.logs.feeds.get(log) in self.cursors
        self.session.note_gap(self.source if is_read else ANY_READER, log, gap, is_plain=self.is_plain)

    def reaches(self, feed: Feed) -> bool:
        """Return whether the reader reads a log that matches its filters.

        A replay with an end reads only the logs that existed when it started.
        """
        return not self.until or feed in self.cursors

    def missing_logs(self, begun: Iterable[tuple[bytes, Feed]] | None) -> list[Feed]:
        """Return the logs without a cursor, which had no messages for the subscriptions when those began.

        `begun` has these logs with their topics, or None if any log may be missing.
        """
        if begun is None:
            holding = self.router.logs.holding(self.topic_filters)
            found: Iterable[Feed] = holding - self.cursors.keys()
        else:
            found = [feed for topic, feed in begun if feed not in self.cursors and self.selecting(topic)]
        return [feed for feed in found if self.reaches(feed)]

    # Topics.

    def matching(self, topic_name: bytes) -> Sequence[Subscription]:
        """Return the subscriptions that match a topic, without paused ones."""
        selecting = self.selecting(topic_name)
        return [subscription for subscription in selecting if not subscription.is_paused] if self.paused else selecting

    def selecting(self, topic_name: bytes) -> Sequence[Subscription]:
        """Return the subscriptions that match a topic, including paused ones."""
        if len(self.subscriptions) <= MANY_SUBSCRIPTIONS:
            return [s for s in self.subscriptions.values() if matches(s.topic_filter, topic_name)]
        # Only the ordinary reader has many, and the name of each is its filter.
        return list(filter(None, map(self.subscriptions.get, self.router.filters.find(topic_name))))
