"""Offline sessions that are only in the stored state, because a whole `Session` takes 7 KiB and a fleet has many.

A resting session keeps its identity and a few fields. Any other use loads it again, as a restart would. So code that
doesn't know of this stays correct, and only code that visits all sessions should look at `Session.stand_in` first.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, fields
from typing import Any

from highway.broker.core import Puts
from highway.broker.logs.cursor import Cursor, Reader
from highway.broker.logs.feed import Feed, is_unused
from highway.mqtt.topics import matches
from highway.storage import Gap

from .reader import ORDINARY
from .session import Session
from .stored import decode_offsets, encode_offsets, parse_row, position_key

# Enough to find a session, and to know when it expires. The last three may differ from what is stored.
KEPT_FIELDS = ("core", "router", "client_id", "link", "owner", "expiry_ms", "since_ms", "version", "_user")
_DROPPED_FIELDS = tuple(field.name for field in fields(Session) if field.name not in KEPT_FIELDS)


@dataclass(slots=True, eq=False, repr=False)
class StandIn(Reader):
    """What the router has in place of the only reader of a resting session, so that its backlogs are kept."""

    session: Session
    restore: Callable[[StandIn], None]  # makes the session whole
    topic_filters: tuple[bytes, ...]
    feeds: tuple[Feed, ...]  # in which it has a stored position

    source = ORDINARY

    @property
    def served(self) -> Session:
        return self.session

    @property
    def is_online(self) -> bool:
        return False

    @property
    def filters(self) -> frozenset[bytes]:
        return frozenset(self.topic_filters)

    @property
    def last_version(self) -> int:
        row = parse_row(self.session.core.storage.meta.get(b"s/" + self.session.client_id.encode()))
        return int(row.get("protocol", 0))

    def filters_of(self, topic_name: bytes) -> Collection[bytes]:
        return [topic_filter for topic_filter in self.topic_filters if matches(topic_filter, topic_name)]

    def starts_in(self, feed: Feed) -> Mapping[bytes, int]:
        filters = self.session.router.filters
        return {name: filters[name].offline[self].since.get(feed.log.name, 0) for name in self.topic_filters}

    def has_position(self, feed: Feed) -> bool:
        return feed in self.feeds

    def position_in(self, feed: Feed) -> int:
        if feed not in self.feeds:
            return feed.origin
        stored = self.session.core.storage.meta.get(position_key(self.session.client_id, feed.log.name, ORDINARY))
        assert stored is not None
        return decode_offsets(stored)[0]

    def place_at_end(self, feed: Feed, end: int) -> Puts:
        """Like `Session.place_at_end`. The caller stores the changes at once."""
        return [] if is_unused(feed) else self._add_position(feed, end)

    def place_at_origin(self, feed: Feed) -> Puts:
        return self._add_position(feed, feed.origin)

    def _add_position(self, feed: Feed, offset: int) -> Puts:
        if self.session.core.storage.fault is None:
            self.feeds += (feed,)
        else:
            self.place(feed, offset)  # only a whole session can have a position that isn't stored
        return [(position_key(self.session.client_id, feed.log.name, ORDINARY), encode_offsets(offset))]

    # The rest needs the real reader.

    @property
    def cursors(self) -> Mapping[Feed, Cursor]:  # type: ignore[override]  # nothing assigns them
        return self.session.reader(ORDINARY).cursors

    def place(self, feed: Feed, next_offset: int) -> Cursor:
        return self.session.reader(ORDINARY).place(feed, next_offset)

    def note_gap(self, log: str, gap: Gap) -> None:
        self.session.reader(ORDINARY).note_gap(log, gap)

    def needs(self, position: Cursor) -> bool:
        return self.session.reader(ORDINARY).needs(position)

    def leave_log(self, feed: Feed) -> Puts:
        return self.session.reader(ORDINARY).leave_log(feed)


class _RestingSession(Session):
    """The class of a session while it rests. In `Session` itself, these methods would slow every use of a field."""

    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        make_whole(self)
        return getattr(self, name)

    def __setattr__(self, name: str, value: object) -> None:
        make_whole(self)
        setattr(self, name, value)


def drop_fields(session: Session) -> None:
    """Leave only KEPT_FIELDS. `begin_rest` must follow."""
    for name in _DROPPED_FIELDS:
        delattr(session, name)


def begin_rest(stand_in: StandIn) -> None:
    """Let a session rest that has only KEPT_FIELDS."""
    stand_in.session.stand_in = stand_in
    stand_in.session.__class__ = _RestingSession


def make_whole(session: Session) -> None:
    """Load a resting session."""
    stand_in = session.stand_in
    assert isinstance(stand_in, StandIn)
    object.__setattr__(session, "__class__", Session)
    stand_in.restore(stand_in)
