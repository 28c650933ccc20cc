"""Consumer lag: the stored messages that a session or group will get, counted without reading the log.

The number is exact if the backlogs have these messages, and nothing can exclude one of them later. Otherwise it is an
upper bound.
"""

from typing import NamedTuple

from highway.broker.delivery.groups.group import Group, Member
from highway.broker.logs.backlog import offset_of, unpack
from highway.broker.logs.cursor import Reader
from highway.broker.logs.feed import Feed, messages_between
from highway.broker.logs.routing import Router
from highway.broker.logs.searching import merged, tails_of
from highway.broker.message import FLAG_PUBLISHER, expires
from highway.broker.sessions.online_reader import OnlineReader
from highway.broker.sessions.reader import SessionReader
from highway.broker.sessions.session import Session
from highway.storage import Record

MAX_EXAMINED = 100  # messages of one reader in one log; a list of all sessions must stay quick


class Lag(NamedTuple):
    """A number of waiting messages."""

    messages: int
    is_upper_bound: bool
    first_offset: int = 0  # in one log: no message below it waits


def session_lag(session: Session) -> Lag:
    """Return the lag of a session in all logs, also those that were created while it was offline."""
    lags = [
        lag_in(reader, feed)
        for reader in session.subscriptions.readers
        for feed in [*reader.cursors, *session.subscriptions.missing_logs(reader)]
    ]
    for group in groups_of(session):
        for feed in group.cursors.keys() | group.router.logs.holding([group.topic_filter]):
            lag = lag_in(group, feed)
            may_go_to_others = lag.messages > 0 and len(group.members) > 1
            lags.append(Lag(lag.messages, lag.is_upper_bound or may_go_to_others))
    return _total(lags)


def _total(lags: list[Lag]) -> Lag:
    return Lag(sum(lag.messages for lag in lags), any(lag.is_upper_bound for lag in lags))


def groups_of(session: Session) -> set[Group]:
    """Return the groups that a session is a member of."""
    return {member.group for member in session.subscriptions.groups.values() if isinstance(member, Member)}


def lag_in(reader: Reader, feed: Feed) -> Lag:
    """Return the lag of a reader in one log."""
    position = reader.position_in(feed)
    offset, end = max(position, feed.log.log_start_offset), feed.visible
    assert isinstance(reader, SessionReader | Group)
    router = reader.router
    if isinstance(reader, SessionReader):
        end = min(end, reader.end_in(feed))
    lag = _in_log(reader, feed, offset, end, router)
    if position == offset and not isinstance(reader, Group):
        return lag  # kept messages count only below the start of the log
    kept: list[int] = []
    if feed in router.kept.feeds:  # an offline reader collects its filters each time, and may have thousands of logs
        kept = [one for one in router.kept.offsets(feed, reader.filters, position) if one < offset]
    if isinstance(reader, Group) and feed in reader.cursors:
        kept += reader.cursors[feed].without_member
    is_certain = all(_is_certain(reader, feed, router.kept.record(feed, one)) for one in kept)
    return Lag(lag.messages + len(kept), lag.is_upper_bound or not is_certain, min([lag.first_offset, *kept]))


def _in_log(reader: Reader, feed: Feed, offset: int, end: int, router: Router) -> Lag:
    stored = messages_between(feed.log, offset, end)
    if not stored:
        return Lag(0, is_upper_bound=False, first_offset=offset)
    is_paused = isinstance(reader, SessionReader) and bool(reader.paused)
    tails = None if is_paused else tails_of(reader, feed, offset, router)
    if tails is None:
        return Lag(stored, is_upper_bound=True, first_offset=offset)
    if not tails:
        return Lag(0, is_upper_bound=False, first_offset=offset)
    count = sum(len(backlog.entries) - index for backlog, index in tails)
    first_offset = min((offset_of(backlog.entries[index]) for backlog, index in tails), default=offset)
    if count > MAX_EXAMINED:
        return Lag(min(count, stored), is_upper_bound=True, first_offset=first_offset)
    entries = list(merged(tails, end))
    return Lag(
        len(entries), not all(_is_certain(reader, feed, record) for _, _, record in map(unpack, entries)), first_offset
    )


def _is_certain(reader: Reader, feed: Feed, record: Record | None) -> bool:
    """Return whether a reader is going to get a message that matches its filters, under today's rules."""
    if record is None:
        return False
    _, flags, _, topic_name, properties, _ = record
    if flags & FLAG_PUBLISHER or expires(properties):
        return False
    if isinstance(reader, SessionReader) and reader.until_ms:
        return False
    online = reader.online
    if not isinstance(online, OnlineReader):
        return feed.core.settings.acl is None  # an offline client may return with other rights
    rights = online.recipient.rights
    return rights is None or bool(rights.verdict(online.reader.right, topic_name))  # plugins aren't asked for this
