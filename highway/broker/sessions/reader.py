"""The readers of a session: subscriptions that share their positions, and how they get each topic."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from highway.broker.access.authorisation import Right, Rights
from highway.broker.access.token_bucket import Rate, TokenBucket
from highway.broker.core import Puts
from highway.broker.extensions.replay_requests import NO_OPTIONS, ReplayOptions
from highway.broker.logs.cursor import Cursor, Reader
from highway.broker.logs.feed import NO_LIMIT, Feed
from highway.broker.logs.searching import go_live_if_nothing_waits
from highway.broker.logs.subscription import DENIED, NOTHING, UNDECIDED, Plan, Subscription, make_plan
from highway.broker.topic_tables import Remembered
from highway.log_lines import about
from highway.mqtt import V5
from highway.mqtt.topics import matches
from highway.storage import Gap, Record

from .merging import Merge
from .notices import ANY_READER
from .recipient import Recipient
from .stored import encode_offsets, position_key

logger = logging.getLogger("highway.broker")

ORDINARY = b""  # the source of the reader of ordinary subscriptions

# Topics for which a reader caches the delivery plan. For a reader of 100,000 topics, it is cheaper to compute plans
# again (2 us each) than to keep 40 MB of them.
MAX_PLANS = 4096
# Subscriptions of one reader that are compared one by one with each new topic (half a microsecond each).
MANY_SUBSCRIPTIONS = 16
# Messages that a replay with a limited rate may send at once after a pause: a number of seconds of the rate, and a
# minimum number. Without this, delayed timers would lower the rate.
BURST_S = 0.25
MIN_BURST = 2


class EncodingKey(NamedTuple):
    """All that the packets of a reader depend on, apart from packet ids."""

    is_mqtt_5: bool
    plans: frozenset[tuple[bytes, Plan]]  # of each subscription, with its filter as the client wrote it
    rights: Rights | None
    right: Right
    is_plain: bool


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
        self.reader.behind.add(self)
        self.reader.session.behind[self.reader] = None
        self.wake()

    def wake(self) -> None:
        self.reader.behind.wake(self)
        super().wake()

    def fall_back(self, offset: int) -> None:
        self.reader.session.core.counters.catchup_fallbacks += self.live
        super().fall_back(offset)

    def go_live(self) -> None:
        super().go_live()
        reader = self.reader
        reader.behind.discard(self)
        reader.session.core.counters.live_switches += 1
        if reader.since:
            reader.forget_starts(self)
        if logger.isEnabledFor(logging.DEBUG):
            subject = about(client=reader.session.client_id, log=self.feed.log.name)
            logger.debug("caught up, live from offset %d", self.next_offset, extra=subject)


@dataclass(slots=True, eq=False, repr=False)
class SessionReader(Reader):
    """A set of subscriptions of a session that share their positions, and get one copy of each message."""

    session: Recipient
    source: bytes  # ORDINARY, or the name of the $replay or $log subscription
    subscriptions: dict[bytes, Subscription] = field(default_factory=dict)
    cursors: dict[Feed, SessionCursor] = field(default_factory=dict)
    prefix: bytes = b""  # see `Subscription.topic_prefix`
    is_plain: bool = False  # see `plain_replays`
    addressed: bool = False  # topic names of delivered messages contain the offset
    behind: Merge = field(default_factory=Merge)
    is_resuming: bool = False  # it gets stored messages, and not only live ones that its client was too slow for
    is_examined: bool = False  # each message needs a packet of its own for this reader
    plans: Remembered[Plan] = field(default_factory=lambda: Remembered(MAX_PLANS))
    since: set[Subscription] = field(default_factory=set)  # active subscriptions with start offsets in some logs
    paused: set[Subscription] = field(default_factory=set)  # see `Session.settle_rights`
    options: ReplayOptions = NO_OPTIONS
    until: dict[str, int] = field(default_factory=dict)  # offset by log at which a replay ends
    pace: TokenBucket | None = None  # of messages, if the client limits the rate of a replay
    until_ms: int = 0  # wall time at which a replay ends, until that has come and its offsets are known
    is_ending: bool = False  # these offsets are being looked up
    _filters: frozenset[bytes] | None = None

    def __post_init__(self) -> None:
        self.addressed = self.source.startswith(b"$log/")

    @property
    def served(self) -> Recipient:
        return self.session

    @property
    def topic_prefix(self) -> bytes:
        """Return what the topic names of delivered messages start with; + stands for the offset."""
        return self.prefix

    @property
    def is_online(self) -> bool:
        return self.session.link is not None

    def set_options(self, options: ReplayOptions, until: dict[str, int], until_ms: int = 0) -> None:
        """Set the options that the client requested with user properties on SUBSCRIBE."""
        self.options, self.until, self.until_ms, self.pace = options, until, until_ms, None
        if options.rate:
            burst = max(MIN_BURST, options.rate * BURST_S)
            self.pace = TokenBucket(Rate(options.rate, 1), self.session.core.clock.monotonic(), burst, left=1)
        self.changed()
        for cursor in self.cursors.values() if self.has_end else ():
            cursor.fall_back(cursor.next_offset)

    @property
    def has_end(self) -> bool:
        return bool(self.until or self.until_ms)

    def end_in(self, feed: Feed) -> int:
        """Return the offset at which a replay ends in a log. A log that came after the end has nothing for it."""
        return self.until.get(feed.log.name, 0) if self.until else NO_LIMIT

    def may_go_on(self) -> bool:
        """Return whether the rate of a replay allows a message now; if not, set a timer to continue."""
        wait_s = 0.0 if self.pace is None else self.pace.wait_s(1, self.session.core.clock.monotonic())
        if wait_s:
            self.session.wake_after(max(0.001, wait_s))
        return not wait_s

    # Subscriptions.

    @property
    def filters(self) -> frozenset[bytes]:
        if self._filters is None:
            self._filters = frozenset([s.topic_filter for s in self.subscriptions.values() if not s.is_paused])
        return self._filters

    def has_only_waited(self, _feed: Feed, _start: int) -> bool:
        return self.source == ORDINARY and not any(one.history_ms for one in self.subscriptions.values())

    def filters_of(self, topic_name: bytes) -> Collection[bytes]:
        return [subscription.topic_filter for subscription in self.matching(topic_name)]

    def starts_in(self, feed: Feed) -> Mapping[bytes, int]:
        return {s.topic_filter: s.since.get(feed.log.name, 0) for s in self.since}

    @property
    def topic_filters(self) -> list[bytes]:
        return [subscription.topic_filter for subscription in self.subscriptions.values()]

    def add(self, subscription: Subscription) -> None:
        """Add a subscription, or replace the one with the same filter. [MQTT-3.8.4-3], 5.0 [MQTT-3.8.4-4]"""
        before = self.subscriptions.get(subscription.name)
        if before is not None:
            subscription.since, subscription.passed = before.since, before.passed
            subscription.history_ms = before.history_ms
            self.since.discard(before)
            self.paused.discard(before)
        if subscription.is_paused:
            self.paused.add(subscription)
        elif subscription.since:
            self.since.add(subscription)
        self.subscriptions[subscription.name] = subscription
        if subscription.no_local:
            self.session.uses_no_local = True
        self.prefix = subscription.topic_prefix
        self.is_plain = subscription.is_plain
        self.changed()
        self.session.router.add(self, subscription)

    def remove(self, name: bytes) -> None:
        """Remove a subscription. The caller removes cursors that are no longer needed."""
        subscription = self.subscriptions.pop(name, None)
        if subscription is not None:
            self.session.router.remove(self, subscription)
            self.since.discard(subscription)
            self.paused.discard(subscription)
            self.changed()

    def has_right(self, subscription: Subscription) -> bool:
        """Return whether the client may have a subscription; False while the decision is pending."""
        return bool(self.session.may(self.right, subscription.topic_filter, selects=True))

    def positions_of(self, subscription: Subscription) -> dict[Feed, int]:
        """Return the offset in each log at which one subscription continues."""
        feeds = self.session.router.logs.holding([subscription.topic_filter]) & self.cursors.keys()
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
        subscription.since[log] = offset
        self.since.add(subscription)
        self.changed()

    def changed(self) -> None:
        """Compute again what depends on the subscriptions, the rights and the connection."""
        self.plans.clear()
        self._filters = None
        has_aliases = self.session.topic_aliases is not None
        has_offsets = self.options.with_offset or self.session.bridge.is_highway
        self.is_examined = bool(self.addressed or has_offsets or self.pace or self.since or has_aliases)

    def shares_packets(self) -> bool:
        """Return whether the next messages may be packets that were encoded for all readers with the same plans."""
        return not self.is_examined and not self.session.notices.wait_for(self.source)

    def encoding_key(self) -> EncodingKey | None:
        """Return what the reader's packets depend on; None if it must examine the messages one by one."""
        if not self.shares_packets() or len(self.subscriptions) > MANY_SUBSCRIPTIONS:
            return None  # with many, finding those that match each topic may take too long for one turn
        active = [subscription for subscription in self.subscriptions.values() if not subscription.is_paused]
        plans = frozenset([(subscription.name, subscription.plan) for subscription in active])
        session = self.session
        return EncodingKey(
            is_mqtt_5=session.version == V5,
            plans=plans,
            rights=session.rights,
            right=self.right,
            is_plain=self.is_plain,
        )

    def came_online(self) -> None:
        for subscription in self.subscriptions.values():
            self.session.router.add(self, subscription)
        session = self.session
        # Most sensors have missed nothing, and need no turn to find that out.
        is_small = len(self.subscriptions) * len(self.cursors) <= MANY_SUBSCRIPTIONS
        needs_turn = not is_small or self.source or self.paused or session.inflight.resend or session.postponed
        for feed, cursor in self.cursors.items():
            if needs_turn or cursor in feed.cursors or not go_live_if_nothing_waits(cursor, session.router):
                self.place(feed, cursor.next_offset)

    def went_offline(self) -> None:
        for subscription in self.subscriptions.values():
            self.session.router.add(self, subscription)
        for feed, cursor in self.cursors.items():
            cursor.suspend()
            feed.cursors.discard(cursor)
        self.behind.clear()
        self.plans.clear()

    def start_over(self) -> None:
        """Let all subscriptions begin at the current position, after an operator has moved the reader."""
        positions = {feed.log.name: cursor.next_offset for feed, cursor in self.cursors.items()}
        for subscription in self.subscriptions.values():
            subscription.since = dict(positions) if subscription.is_paused else {}
            subscription.passed, subscription.history_ms = {}, 0
        self.since.clear()
        self.changed()

    # Positions.

    def forget_starts(self, cursor: Cursor) -> None:
        """Remove the start offsets that the reader has passed in a log."""
        log = cursor.feed.log.name
        for subscription in self.since:
            if subscription.since.get(log, NO_LIMIT) <= cursor.next_offset:
                subscription.passed[log] = subscription.since.pop(log)
        self.since = {subscription for subscription in self.since if subscription.since}
        if not self.since:
            self.changed()

    def place(self, feed: Feed, next_offset: int) -> SessionCursor:
        """Set the position in a log to `next_offset`, and create a cursor if there is none.

        Messages are sent with the next delivery of the session.
        """
        cursor = self.cursors.get(feed)
        if cursor is None:
            cursor = self.cursors[feed] = SessionCursor(self, feed, next_offset)
        cursor.seek(next_offset)
        self.is_resuming = True
        return cursor

    def place_at_origin(self, feed: Feed) -> Puts:
        self.place(feed, feed.origin).stored = feed.origin
        for subscription in self.paused:
            subscription.since.setdefault(feed.log.name, feed.origin)
        paused = self.session.subscription_puts([subscription.name for subscription in self.paused])
        return [(self.key(feed), encode_offsets(feed.origin)), *paused]

    def first_position_puts(self, feed: Feed, topic_filter: bytes) -> Puts:
        session, log = self.session, feed.log.name
        paused = [one for one in self.paused if one.topic_filter == topic_filter and log not in one.since]
        for subscription in paused:
            subscription.since[log] = feed.origin
        if not session.persistent:
            return []
        puts = session.subscription_puts([subscription.name for subscription in paused])
        if session.core.storage.meta.get(self.key(feed)) is None:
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
        cursor = self.cursors.pop(feed)
        cursor.suspend()
        feed.cursors.discard(cursor)
        self.behind.discard(cursor)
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
        if self.session.link is not None:
            self.session.wake()  # another log may have waited for this one
        if not self.session.persistent:
            return []
        return [drop, self.session.put(), *self.session.subscription_puts([one.name for one in paused])]

    def key(self, feed: Feed) -> bytes:
        return position_key(self.session.client_id, feed.log.name, self.source)

    def note_gap(self, log: str, gap: Gap) -> None:
        """Report a gap: on `$gap/<log>` if the client subscribes to it, and with the next MQTT 5 message."""
        # An unacknowledged message may outlive its subscription, and then this reader has no next message.
        is_read = self.session.router.logs.feeds.get(log) in self.cursors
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
            holding = self.session.router.logs.holding(self.topic_filters)
            found: Iterable[Feed] = holding - self.cursors.keys()
        else:
            found = [feed for topic, feed in begun if feed not in self.cursors and self.selecting(topic)]
        return [feed for feed in found if self.reaches(feed)]

    # Plans.

    def make_plan(self, topic_name: bytes) -> Plan:
        """Compute and cache the plan for messages on a topic. [MQTT-3.3.2-3]

        UNDECIDED is not cached: see `plan_of`.
        """
        granted = self.matching(topic_name)
        if not granted and len(self.subscriptions) <= MANY_SUBSCRIPTIONS:
            return NOTHING  # not cached, because each sensor of a fleet would remember the topics of all others
        plan = self.plan_of(topic_name, granted) if granted else NOTHING
        return plan if plan is UNDECIDED else self.plans.remember(topic_name, plan)

    def plan_of(self, topic_name: bytes, granted: Sequence[Subscription]) -> Plan:
        """Compute the plan for messages on a topic, for the subscriptions that match it.

        UNDECIDED means that the messages must wait: a decision about rights is pending, or a subscription is about to be
        paused. The session's next delivery is scheduled when this is settled.
        """
        allowed = self.session.may(self.right, topic_name)
        if allowed:
            return granted[0].plan if len(granted) == 1 else make_plan(granted)
        if allowed is None:
            return UNDECIDED
        session, right = self.session, self.right
        # Retained messages may be left for a subscription that a replay has replaced, and that can't be paused.
        own = [s for s in granted if s.name in self.subscriptions]
        verdicts = {s.name: session.may(right, s.topic_filter, selects=True) for s in own}
        lost = {name for name, verdict in verdicts.items() if verdict is False}
        if lost:
            session.recheck(lost)
        if not all(verdicts.values()):
            return UNDECIDED
        return DENIED

    def matching(self, topic_name: bytes) -> Sequence[Subscription]:
        """Return the subscriptions that match a topic, without paused ones."""
        selecting = self.selecting(topic_name)
        return [subscription for subscription in selecting if not subscription.is_paused] if self.paused else selecting

    def selecting(self, topic_name: bytes) -> Sequence[Subscription]:
        """Return the subscriptions that match a topic, including paused ones."""
        if len(self.subscriptions) <= MANY_SUBSCRIPTIONS:
            return [s for s in self.subscriptions.values() if matches(s.topic_filter, topic_name)]
        return self.session.router.subscriptions(self, topic_name)

    def plan(self, topic_name: bytes) -> Plan:
        return self.plans.get(topic_name) or self.make_plan(topic_name)

    @property
    def right(self) -> Right:
        return Right.REPLAY if self.source else Right.SUBSCRIBE

    def plan_at(self, plan: Plan, feed: Feed, record: Record) -> Plan:
        """Return the plan for a record that may be older than the subscriptions; `plan` is that of its topic.

        Call this only if `since` is not empty.
        """
        offset, _, commit_ms, topic_name, _, _ = record
        begun = [s for s in self.matching(topic_name) if s.since.get(feed.log.name, 0) <= offset]
        if not begun:
            return NOTHING
        if plan.qos < 0 or any(s.history_ms <= commit_ms + feed.delay_ms for s in begun):
            return plan
        allowed = self.session.may(Right.REPLAY, topic_name)
        if allowed is None:
            return UNDECIDED
        return plan if allowed else DENIED
