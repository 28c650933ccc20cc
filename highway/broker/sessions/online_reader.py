"""A reader of a session while its client is connected: how it gets each topic, and in which logs it is behind."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import NamedTuple

from highway.broker.access.authorisation import Right, Rights
from highway.broker.access.token_bucket import Rate, TokenBucket
from highway.broker.logs.cursor import Cursor
from highway.broker.logs.feed import Feed
from highway.broker.logs.subscription import DENIED, HELD, NOTHING, UNDECIDED, Plan, Subscription, make_plan
from highway.log_lines import about
from highway.mqtt import V5
from highway.mqtt.topics import has_wildcard
from highway.storage import Record

from .log_order import NOT_BEHIND, Merge
from .reader import MANY_SUBSCRIPTIONS, SessionReader
from .recipient import Recipient

logger = logging.getLogger("highway.broker")

# Messages that a replay with a limited rate may send at once after a pause: a number of seconds of the rate, and a
# minimum number. Without this, delayed timers would lower the rate.
BURST_S = 0.25
MIN_BURST = 2
# Denied topics that a cursor holds one by one. For further ones it holds the whole paused filter that waits for them.
MAX_DENIED_TOPICS = 100


class EncodingKey(NamedTuple):
    """All that the packets of a reader depend on, apart from packet ids."""

    is_mqtt_5: bool
    plans: frozenset[tuple[bytes, Plan]]  # of each subscription, with its filter as the client wrote it
    rights: Rights | None
    right: Right
    is_plain: bool


class OnlineReader:
    """All that one connection knows about a `SessionReader`."""

    __slots__ = ("behind", "filters", "is_ending", "is_examined", "is_resuming", "pace", "plans", "reader", "recipient")

    def __init__(self, reader: SessionReader, recipient: Recipient) -> None:
        self.reader = reader
        self.recipient = recipient
        self.behind = NOT_BEHIND  # the cursors in CATCHUP
        self.is_resuming = False  # it gets stored messages, and not only live ones that its client was too slow for
        self.is_ending = False  # the offsets of `replay-until` are being looked up
        self.pace: TokenBucket | None = None  # of messages, if the client limits the rate of a replay
        self.plans: dict[bytes, Plan] = {}  # by topic name
        self.filters: frozenset[bytes] | None = None  # see `Reader.filters`
        self.is_examined = False  # each message needs a packet of its own for this reader
        if reader.source or reader.marked_until or recipient.topic_aliases is not None or recipient.bridge:
            self.changed()

    def changed(self) -> None:
        """Compute again what depends on the subscriptions, their options and the rights."""
        reader, recipient = self.reader, self.recipient
        self.plans.clear()
        self.filters = None
        rate = reader.options.rate
        if not rate:
            self.pace = None
        elif self.pace is None or self.pace.rate.amount != rate:
            self.pace = TokenBucket(Rate(rate, 1), self._now(), max(MIN_BURST, rate * BURST_S), left=1)
        has_offsets = reader.is_addressed or recipient.bridge.is_highway
        self.is_examined = bool(has_offsets or rate or reader.marked_until or recipient.topic_aliases is not None)

    # Cursors that are behind.

    def fell_behind(self, cursor: Cursor) -> None:
        if self.behind is NOT_BEHIND:
            self.behind = Merge()
        self.behind.add(cursor)
        self.recipient.give_turn(self)

    def wake(self, cursor: Cursor) -> None:
        """Give a cursor a turn, because what it has waited for may be there."""
        self.behind.wake(cursor)
        self.recipient.wake()

    def caught_up(self, cursor: Cursor) -> None:
        self.behind.discard(cursor)
        self.recipient.counters.live_switches += 1
        if logger.isEnabledFor(logging.DEBUG):
            subject = about(client=self.recipient.name, log=cursor.feed.log.name)
            logger.debug("caught up, live from offset %d", cursor.next_offset, extra=subject)

    def count_fallback(self) -> None:
        self.recipient.counters.catchup_fallbacks += 1

    def end_turns(self) -> None:
        """Take no more turns, because no cursor is behind, or the subscription has ended."""
        self.recipient.end_turns(self)

    # The rate of a replay.

    def _now(self) -> float:
        return self.recipient.monotonic()

    def may_go_on(self) -> bool:
        """Return whether the rate of a replay allows a message now; if not, set a timer to continue."""
        wait_s = 0.0 if self.pace is None else self.pace.wait_s(1, self._now())
        if wait_s:
            self.recipient.wake_after(max(0.001, wait_s))
        return not wait_s

    def count_message(self) -> None:
        if self.pace is not None:
            self.pace.take(1, self._now())

    # Packets that readers share.

    def shares_packets(self) -> bool:
        """Return whether the next messages may be packets that were encoded for all readers with the same plans."""
        if self.is_examined:
            return False
        notices = self.recipient.session.notices
        return not (notices.messages or notices.gaps) or not notices.wait_for(self.reader.source)

    def encoding_key(self) -> EncodingKey | None:
        """Return what the reader's packets depend on; None if it must examine the messages one by one."""
        reader, recipient = self.reader, self.recipient
        if not self.shares_packets() or len(reader.subscriptions) > MANY_SUBSCRIPTIONS:
            return None  # with many, finding those that match each topic may take too long for one turn
        subscriptions = reader.subscriptions.values()
        return EncodingKey(
            is_mqtt_5=recipient.version == V5,
            plans=frozenset([(one.name, HELD if one.is_paused else one.plan) for one in subscriptions]),
            rights=recipient.rights,
            right=reader.right,
            is_plain=reader.is_plain,
        )

    # Plans.

    def has_right(self, subscription: Subscription) -> bool | None:
        """Return whether the client may have a subscription; None while the decision is pending."""
        return self.recipient.may(self.reader.right, subscription.topic_filter, selects=True)

    def plan(self, topic_name: bytes) -> Plan:
        return self.plans.get(topic_name) or self.make_plan(topic_name)

    def make_plan(self, topic_name: bytes) -> Plan:
        """Compute and cache the plan for messages on a topic. [MQTT-3.3.2-3]

        UNDECIDED is not cached: see `plan_of`.
        """
        granted = self.reader.matching(topic_name)
        if not granted and len(self.reader.subscriptions) <= MANY_SUBSCRIPTIONS:
            return NOTHING  # not cached, because each sensor of a fleet would remember the topics of all others
        plan = self.plan_of(topic_name, granted) if granted else NOTHING
        return plan if plan is UNDECIDED else self.recipient.core.caches.remember(self.plans, topic_name, plan)

    def plan_of(self, topic_name: bytes, granted: Sequence[Subscription]) -> Plan:
        """Compute the plan for messages on a topic, for the subscriptions that match it.

        UNDECIDED means that the messages must wait: a decision about rights is pending, or a subscription is about to be
        paused. The next delivery is scheduled when this is settled.
        """
        recipient, right = self.recipient, self.reader.right
        allowed = recipient.may(right, topic_name)
        if allowed:
            return granted[0].plan if len(granted) == 1 else make_plan(granted)
        if allowed is None:
            return UNDECIDED
        # Retained messages may be left for a subscription that a replay has replaced, and that can't be paused.
        own = [s for s in granted if s.name in self.reader.subscriptions]
        verdicts = {s.name: recipient.may(right, s.topic_filter, selects=True) for s in own}
        lost = {name for name, verdict in verdicts.items() if verdict is False}
        if lost:
            recipient.recheck(lost)
        if not all(verdicts.values()):
            return UNDECIDED
        return HELD if self._paused_on(topic_name) else DENIED

    def _paused_on(self, topic: bytes) -> list[bytes]:
        """Return the filters of the paused subscriptions that have a topic in common with a name or filter."""
        reader = self.reader
        found = [*reader.overlapping(topic), reader.subscriptions.get(topic)] if reader.paused else []
        return [one.topic_filter for one in found if one is not None and one.is_paused]

    def denied_filter(self, cursor: Cursor, topic_name: bytes) -> bytes:
        """Return what to hold for a topic with the plan HELD: itself, or a paused filter if that is all denied."""
        paused = self._paused_on(topic_name)
        if len(cursor.held) >= MAX_DENIED_TOPICS and topic_name not in cursor.held:
            return paused[0]
        return next(filter(self._is_all_denied, paused), topic_name)

    def _is_all_denied(self, topic: bytes) -> bool:
        rights, right = self.recipient.rights, self.reader.right
        if not has_wildcard(topic):
            return not self.recipient.may(right, topic)
        return rights is not None and rights.denies_all(right, topic)

    def must_hold(self, cursor: Cursor, topic: bytes) -> bool:
        """Return whether a held name or filter is still one that `denied_filter` would choose."""
        paused = self._paused_on(topic)
        stands_for_more = topic in paused and len(cursor.held) > MAX_DENIED_TOPICS
        return stands_for_more or (bool(paused) and self._is_all_denied(topic))

    def plan_at(self, plan: Plan, feed: Feed, record: Record) -> Plan:
        """Return the plan for a record that may be older than the subscriptions; `plan` is that of its topic.

        Call this only if the log is in the reader's `marked_until`.
        """
        offset, _, commit_ms, topic_name, _, _ = record
        if plan is NOTHING or self.reader.is_done(feed, topic_name, offset):
            return NOTHING
        selecting = self.reader.selecting(topic_name)
        if plan.qos < 0 or not any(one.history_ms for one in selecting):
            return plan
        if any((one.history_ms or one.begun_ms) <= commit_ms + feed.delay_ms for one in selecting):
            return plan
        allowed = self.recipient.may(Right.REPLAY, topic_name)
        if allowed is None:
            return UNDECIDED
        return plan if allowed else DENIED


def online_part(reader: SessionReader) -> OnlineReader:
    """Return what the connection knows about a reader, whose client must be online."""
    online = reader.online
    assert isinstance(online, OnlineReader)
    return online
