"""Shared subscriptions with members at several nodes: each message goes to one member in the whole cluster.

A node whose members keep up takes the batches that it has written itself, and the other nodes pass over them without
decoding them. That costs no request: the node is one of the `writers` in the claims (`claims.py`), and stores its progress
there once a second. Only a message with QoS 2 waits until the claims name it.

The other messages are those of nodes that have no member online, have fallen behind, or are gone, and those of delayed
logs. A node claims as many of them as its members can take now. The servers accept a change of the claims only by
revision, so only one node gets each.

A message that access rules deny to the online members of its node is given back, if a member at any node may get it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import cast

from highway.broker.core import Core, Puts
from highway.broker.delivery.groups.cursor import GroupCursor
from highway.broker.delivery.groups.group import Group, Member, OnlineMember
from highway.broker.logs.feed import Feed
from highway.broker.logs.router import Router
from highway.broker.logs.subscription import DENIED, NOTHING
from highway.record_fields import OFFSET
from highway.storage import Record

from .claims import GROUPS, source_of
from .group_cursor import SharedCursor

_ANSWERS_S = 1.0  # how long a node relies on what the others have said about their members


class SharedGroup(Group):
    """The part of a group that is at this node."""

    cursors: dict[Feed, SharedCursor]  # type: ignore[assignment]

    def __init__(self, core: Core, router: Router, source: bytes, topic_filter: bytes) -> None:
        super().__init__(core, router, source, topic_filter)
        assert core.storage.cluster is not None
        self.cluster = core.storage.cluster
        self.is_durable = True  # it outlives a crash of this node if it has a member at another one
        self._answers: dict[bytes, bool | None] = {}  # see `_is_awaited`, by topic

    def place(self, feed: Feed, next_offset: int, returned: Sequence[int] = ()) -> SharedCursor:
        """Begin to read a log. The group starts at `next_offset`, unless another node has started it already."""
        earlier = self.logs.start_for_late_nodes(feed)
        if earlier < next_offset and any(source_of(key) == self.source for key, _ in self.cluster.claims.items(GROUPS)):
            next_offset = earlier  # the group may run at a node that doesn't know yet that its topics go to this log
        cursor = self.cursors[feed] = SharedCursor(self, feed, next_offset, returned, self.room)
        feed.add_cursor(cursor)
        self.core.scheduler.call_soon(cursor.store)
        self.give_turn(cursor)
        return cursor

    def give(self, cursor: GroupCursor, record: Record) -> bool:
        """Give a claimed record to a member; claim one that isn't."""
        assert isinstance(cursor, SharedCursor)
        if not cursor.has_claimed(record[OFFSET]):
            return cursor.claim(record[OFFSET])
        return cursor.may_give(record) and super().give(cursor, record)

    def deliver_pending(self) -> bool:
        has_more = super().deliver_pending()
        for cursor in self._due:  # only the first one has a turn while the members have no room
            cast("SharedCursor", cursor).watch()
        return has_more

    def room(self) -> int:
        """Return how many messages the members can take now."""
        ready = [member for member in self._online if member.can_take() and not _lacks_right(member)]
        return sum(member.demand for member in ready)

    def has_member_for(self, topic_name: bytes) -> bool:
        """Return whether a member at this node may get the messages on a topic, now or when it returns."""
        is_allowed = any(member.options_for(topic_name) not in (DENIED, NOTHING) for member in self._online)
        return is_allowed or super()._is_awaited(topic_name) is not False  # in doubt it stays, and is considered again

    def _is_awaited(self, topic_name: bytes) -> bool | None:
        if (is_awaited := super()._is_awaited(topic_name)) is not False:
            return is_awaited
        if topic_name not in self._answers:
            self._answers[topic_name] = None
            self.cluster.ask_any("may_get", (self.name, topic_name.decode()), partial(self._answered, topic_name))
        return self._answers[topic_name]

    def _answered(self, topic_name: bytes, is_awaited: bool) -> None:  # noqa: FBT001  a callback
        self._answers[topic_name] = is_awaited
        self.core.scheduler.call_later(_ANSWERS_S, self._answers.pop, topic_name)
        self.wake()

    def went_offline(self, member: Member) -> None:
        super().went_offline(member)
        if not self._online:
            for position in list(self._moved):
                cast("SharedCursor", position).store_soon()

    def close(self) -> None:
        self.enter_new_logs()  # members that have never been online at this node have no cursors
        super().close()
        for cursor in self.cursors.values():
            cursor.leave()

    def puts(self, cursors: Iterable[GroupCursor] | None = None) -> Puts:
        """Store the claims. For some `cursors`, return what must be stored with the packet ids of their messages."""
        puts: Puts = []
        self._lowest_in_flight()
        for cursor in list(self._moved if cursors is None else cursors):
            assert isinstance(cursor, SharedCursor)
            if not cursor.has_claims:  # otherwise an acknowledgement changes them
                self._moved.pop(cursor, None)
            cursor.store_soon()
            if cursors is not None:
                puts += cursor.settled_puts()
        return puts

    def drop_puts(self, feeds: Iterable[Feed]) -> Puts:  # noqa: ARG002  `close` stores the change
        return []


def _lacks_right(online: OnlineMember) -> bool:
    member = online.reader
    return online.recipient.may(member.right, member.newest.topic_filter, selects=True) is False
