"""Keep the position of each topic while the subscriptions of a reader change, and while some topics have to wait.

A message is owed as long as some filter of the reader matches it, paused or not. It is sent once, as soon as one that is
not paused does. The cursor passes over the topics that wait, and steps back for them later; `logs.topic_marks` keeps the others
from being sent again.

The functions return the names of the subscriptions that they have changed. These must be stored together with the
positions and the messages in flight: a mark says that a message was sent, and not that it was acknowledged.
"""

import logging
from collections.abc import Collection, Iterable, Mapping, Sequence

from highway.broker.logs.feed import Feed
from highway.broker.logs.subscription import Subscription
from highway.broker.logs.topic_marks import DoneBelow, marks_up_to, topic_set
from highway.broker.small_mappings import NO_ITEMS
from highway.errors import ProtocolError
from highway.mqtt import ReasonCode
from highway.mqtt.topics import levels_cover, matches, split_levels
from highway.storage import Durability

from .reader import MANY_SUBSCRIPTIONS, SessionReader

# Pairs of overlapping filters: in all marks of a reader, and to compare for one UNSUBSCRIBE. A client can make thousands
# of filters that all overlap.
MAX_OVERLAPS = 50_000


def is_owed(reader: SessionReader, feed: Feed, topic_name: bytes, offset: int) -> bool:
    """Return whether a message that matches a subscription, and is not below `position_in`, has yet to be sent."""
    cursor = reader.cursors.get(feed)
    if cursor is not None and offset < cursor.next_offset:
        postponed = reader.postponed.get(feed, NO_ITEMS)
        if not any(start <= offset and matches(name, topic_name) for name, start in postponed.items()):
            return False
    return not reader.is_done(feed, topic_name, offset)


def begin(reader: SessionReader, subscription: Subscription, starts: Mapping[Feed, int]) -> list[bytes]:
    """Add a subscription whose topics begin at some offsets, unless the reader is owed older messages of them.

    Raises ProtocolError, before anything has changed, if it overlaps too many others.
    """
    ahead = {feed: start for feed, start in starts.items() if start > reader.position_in(feed)}
    older = reader.overlapping(subscription.topic_filter) if ahead or reader.paused else ()
    if len(older) > MANY_SUBSCRIPTIONS:
        _check_overlaps(reader, len(older))
    owed = dict(starts)
    for other in older:
        reader.router.hand_over(other.topic_filter, subscription.topic_filter)
        for feed in starts if other.is_paused else ():
            owed[feed] = min(owed[feed], reader.position_of(other, feed))
    changed = _step_back(reader, owed)
    reader.add(subscription)
    levels = split_levels(subscription.topic_filter)
    if not any(levels_cover(split_levels(other.topic_filter), levels) for other in older):
        unless = topic_set(other.topic_filter for other in older)
        for feed, start in starts.items():
            if start > reader.position_in(feed):
                reader.mark(subscription, feed, DoneBelow(start, subscription.topic_filter, unless))
    return [*changed, subscription.name]


def take_over(
    reader: SessionReader,
    subscription: Subscription,
    starts: Mapping[Feed, int],
    other_reader: SessionReader,
    other: Subscription,
) -> list[bytes]:
    """Add a subscription that continues one of another reader; `starts` are for the logs that this one doesn't read."""
    feeds = other_reader.logs_of(other)
    own = {feed: other_reader.position_of(other, feed) for feed in feeds}
    changed = begin(reader, subscription, {**starts, **own})
    _mark_done(other_reader, other, feeds)
    older = [one.topic_filter for one in reader.overlapping(subscription.topic_filter)]
    for feed in feeds:
        for mark in other.marks.get(feed.log.name, ()):
            if mark.offset > own[feed]:
                reader.mark(subscription, feed, mark._replace(unless=topic_set([*mark.unless, *older])))
    return changed


def _check_overlaps(reader: SessionReader, count: int) -> None:
    for subscription in reader.subscriptions.values():
        if subscription.marks:
            reader.prune_marks(subscription)
    marks = (mark for one in reader.subscriptions.values() for of_log in one.marks.values() for mark in of_log)
    if count + sum(len(mark.unless) for mark in marks) > MAX_OVERLAPS:
        why = "the session has too many overlapping filters that began while it was behind: use fewer"
        raise ProtocolError(why, ReasonCode.QUOTA_EXCEEDED)


def end(reader: SessionReader, ended: Iterable[Subscription]) -> list[bytes]:
    """Remove subscriptions. Their topics keep their positions as far as other filters match them."""
    ended = list(ended)
    is_behind = reader.online is None or bool(reader.online.behind)
    for subscription in ended if reader.paused else ():
        _mark_done(reader, subscription, reader.logs_of(subscription))
    for subscription in ended:
        reader.remove(subscription.name)
    changed: dict[bytes, None] = {}
    left = MAX_OVERLAPS if is_behind or reader.paused or reader.check_until else 0
    for subscription in ended:
        if left <= 0:
            break
        heirs = reader.overlapping(subscription.topic_filter)
        left -= len(heirs)
        for heir in heirs:
            reader.router.hand_over(subscription.topic_filter, heir.topic_filter)
            if _inherit(reader, heir, subscription):
                changed[heir.name] = None
    return list(changed)


def _inherit(reader: SessionReader, heir: Subscription, ended: Subscription) -> bool:
    """Give a subscription what may matter to it of an ended one; return whether there was anything."""
    has_changed = not heir.history_ms and 0 < ended.history_ms <= heir.begun_ms
    if has_changed:
        heir.history_ms = ended.history_ms
    for log, marks in ended.marks.items():
        feed = reader.router.logs.feeds.get(log)
        for mark in marks:
            if feed is not None and mark.offset > reader.position_of(heir, feed):
                has_changed |= reader.mark(heir, feed, mark)
    return has_changed


def pause(reader: SessionReader, subscription: Subscription) -> None:
    """Pause a subscription that the client has lost the right to."""
    feeds = reader.logs_of(subscription)
    subscription.paused_at = {feed.log.name: reader.position_of(subscription, feed) for feed in feeds}
    _mark_done(reader, subscription, feeds)
    subscription.is_paused = True
    reader.add(subscription)
    what = "subscription paused, the access rules deny it: %r"
    reader.session.note(logging.WARNING, what, subscription.name.decode())


def resume(reader: SessionReader, resumed: Collection[Subscription]) -> list[bytes]:
    """Let paused subscriptions continue where they stopped."""
    owed: dict[Feed, int] = {}
    for subscription in resumed:
        for feed in reader.logs_of(subscription):
            position = reader.position_of(subscription, feed)
            owed[feed] = min(position, owed.get(feed, position))
    changed = _step_back(reader, owed)
    for subscription in resumed:
        subscription.is_paused, subscription.paused_at = False, NO_ITEMS
        reader.add(subscription)
        what = "subscription resumed, the access rules allow it again: %r"
        reader.session.note(logging.INFO, what, subscription.name.decode())
    return [*changed, *(subscription.name for subscription in resumed)]


def postpone(reader: SessionReader, feed: Feed, topic_filter: bytes, offset: int) -> None:
    """Let the cursor pass over the topics of a filter from an offset on. This is stored before any later position."""
    if reader.postponed.get(feed, NO_ITEMS).get(topic_filter, offset + 1) > offset:
        restore_postponed(reader, feed, topic_filter, offset)
        if reader.session.persistent:
            feed.core.store([reader.session.put()], Durability.FAST)


def restore_postponed(reader: SessionReader, feed: Feed, topic_filter: bytes, offset: int) -> None:
    """Like `postpone`, for one that is stored."""
    postponed = reader.postponed.get(feed, NO_ITEMS)
    reader.postponed = {**reader.postponed, feed: {**postponed, topic_filter: offset}}
    reader.session.has_postponed = True


def release(reader: SessionReader, feed: Feed, topic_filters: Sequence[bytes]) -> list[bytes]:
    """Step back for the messages that the cursor has passed over since `postpone`."""
    postponed = reader.postponed[feed]
    changed = _step_back(reader, {feed: min(postponed[topic_filter] for topic_filter in topic_filters)})
    reader.postponed[feed] = {name: offset for name, offset in postponed.items() if name not in topic_filters}
    reader.postponed = {one: left for one, left in reader.postponed.items() if left} or NO_ITEMS
    return changed


def _step_back(reader: SessionReader, offsets: Mapping[Feed, int]) -> list[bytes]:
    """Let the cursors be at some offsets or below. The topics of subscriptions that aren't paused keep their positions."""
    changed: dict[bytes, None] = {}
    for feed, offset in offsets.items():
        cursor = reader.cursors.get(feed)
        if cursor is not None and offset >= cursor.next_offset:
            continue
        if cursor is not None:
            reader.examine_until(feed, cursor.next_offset)  # also for the marks that it has passed
            for subscription in reader.reading(feed):
                if _mark_done(reader, subscription, [feed]):
                    changed[subscription.name] = None
        reader.place(feed, offset)
    return list(changed)


def _mark_done(reader: SessionReader, subscription: Subscription, feeds: Iterable[Feed]) -> bool:
    """Mark what the cursors have passed for a subscription; return whether that has changed it."""
    has_changed = False
    for feed in () if subscription.is_paused else feeds:
        if (cursor := reader.cursors.get(feed)) is not None:
            for mark in marks_up_to(cursor.next_offset, subscription.topic_filter, cursor.postponed_of(subscription)):
                has_changed |= reader.mark(subscription, feed, mark)
    return has_changed


def start_over(reader: SessionReader) -> None:
    """Let all topics begin at the cursors, after an operator or a client has moved them."""
    offsets = {feed.log.name: cursor.next_offset for feed, cursor in reader.cursors.items()}
    for subscription in reader.subscriptions.values():
        subscription.paused_at = dict(offsets) if subscription.is_paused else NO_ITEMS
        subscription.marks, subscription.history_ms = NO_ITEMS, 0
    reader.check_until = reader.postponed = NO_ITEMS
    reader.changed()


def convert_starts(reader: SessionReader, starts: Mapping[Subscription, Mapping[str, int]]) -> bool:
    """Make marks of the offsets at which release 0.2.0 let subscriptions continue; return whether any still matters."""
    feeds, matters = reader.router.logs.feeds, False
    for subscription, offsets in starts.items():
        for feed, offset in [(feeds[log], offset) for log, offset in offsets.items() if log in feeds]:
            if subscription.is_paused or offset > reader.position_in(feed):
                others = reader.overlapping(subscription.topic_filter)
                lower = [one for one in others if starts.get(one, NO_ITEMS).get(feed.log.name, 0) < offset]
                unless = topic_set(one.topic_filter for one in lower)
                reader.mark(subscription, feed, DoneBelow(offset, subscription.topic_filter, unless))
                if subscription.is_paused and others:
                    # It has not stored which of these messages the others have got. So all are sent, as it would do.
                    restore_postponed(reader, feed, subscription.topic_filter, offset)
                matters = True
    return matters
