"""Shared subscriptions with members at several nodes: each message goes to one member in the whole cluster.

A node claims as many messages as its members can take now, and then gives them to its members like any other group. The
servers accept a change of the claims (`claims.py`) only by revision, so only one node gets a message.

A message that access rules deny to the online members of its node is given back, if a member at any node may get it.

When a member goes offline, its unacknowledged QoS 1 messages go to other members at once, and not only when its session
ends, because they may wait for a node that is gone.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import count
from typing import NamedTuple, cast

from highway.broker.core import Core, Puts, serve
from highway.broker.delivery.groups.cursor import MAX_SET_ASIDE, GroupCursor
from highway.broker.delivery.groups.group import Group, Member, OnlineMember
from highway.broker.logs.feed import Feed
from highway.broker.logs.routing import Router
from highway.broker.logs.subscription import DENIED, NOTHING
from highway.broker.sessions.inflight import SENT_1
from highway.storage import Record

from .claims import GROUPS, Claims, decode_settled, encode_settled, node_of, settled_key, stored_groups

MAX_HELD = 1024  # unacknowledged messages of a node in one log and group; each claim stores all of them again
_ANSWERS_S = 1.0  # how long a node relies on what the others have said about their members
_DECLINED_S = 30.0  # then it checks whether the messages that it has given back still have a member

_numbers = count()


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
        cursor = self.cursors[feed] = SharedCursor(self, feed, next_offset, returned)
        feed.cursors.add(cursor)
        self.core.scheduler.call_soon(cursor.store)
        self.give_turn(cursor)
        return cursor

    def give(self, cursor: GroupCursor, record: Record) -> bool:
        """Give a claimed record to a member; claim one that isn't."""
        assert isinstance(cursor, SharedCursor)
        return super().give(cursor, record) if cursor.has_claimed(record[0]) else cursor.claim(record[0])

    def room(self) -> int:
        """Return how many messages the members can take now."""
        ready = [member for member in self._online if member.can_take() and not _lacks_right(member)]
        return sum(member.recipient.inflight.quota for member in ready)

    def has_member_for(self, topic_name: bytes) -> bool:
        """Return whether a member at this node may get the messages on a topic, now or when it returns."""
        is_allowed = any(member.plan(topic_name) not in (DENIED, NOTHING) for member in self._online)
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
        session = member.session
        if session.connection is None:
            for packet_id, (cursor, where, state) in list(session.inflight):
                if state == SENT_1 and cursor is not None and self.has_cursor(cursor) and isinstance(where, int):
                    session.inflight.remove([packet_id])
                    cast("SharedCursor", cursor).redeliver(where)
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
        self._lowest_held()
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


class SharedCursor(GroupCursor):
    """The position of a group in one log, and what this node has claimed there.

    The offsets in `_returned` are claimed and wait for a member. The position is the next one to examine: those from
    `Claims.next` on up to there don't match, or are in `_wanted`.
    """

    __slots__ = (
        "_declined",
        "_freed",
        "_held",
        "_holder",
        "_is_storing",
        "_key",
        "_room",
        "_seen",
        "_wanted",
        "_was_late",
    )

    reader: SharedGroup

    def __init__(self, group: Group, feed: Feed, next_offset: int, returned: Sequence[int] = ()) -> None:
        super().__init__(group, feed, next_offset, returned)
        self._key = GROUPS + feed.log.name.encode() + b"\0" + group.source
        self._holder = self._new_holder()
        self._wanted: list[int] = []  # to claim with the next change
        self._freed: list[int] = []  # to give back with it
        self._held: set[int] = set()  # what the last change that took effect has claimed
        self._declined: set[int] = set()  # given back, because no online member at this node may get them
        self._room = 0  # messages that may still be claimed with it
        self._is_storing = False
        self._was_late = False  # another node changed the claims before the last attempt
        self._seen: tuple[bytes, Claims] | None = None  # the last stored value, and its content
        if (claims := self._claims()) is not None:
            self._continue_at(claims.next)

    def _claims(self) -> Claims | None:
        """Return the stored claims of all nodes, None if there are none."""
        value = self.reader.cluster.claims.get(self._key)
        if value is None:
            return None
        if self._seen is None or self._seen[0] != value:
            self._seen = value, Claims.decode(value)
        return self._seen[1]

    @property
    def has_claims(self) -> bool:
        return bool(self._held)

    @property
    def is_idle(self) -> bool:
        """Also a cursor at the end of its log needs turns while there are free messages that it may claim."""
        if not super().is_idle or self._is_storing:
            return super().is_idle  # the end of a change wakes it
        claims = self._claims()
        return claims is None or self._declined.issuperset(self._free(claims))

    def has_claimed(self, offset: int) -> bool:
        """Return whether this node has claimed the message that is given now."""
        return bool(self._returned) and self._returned[0] == offset

    def claim(self, offset: int) -> bool:
        """Claim a message with the next change, unless there is no member for it."""
        if len(self._wanted) >= self._room:
            return False
        self._wanted.append(offset)
        return True

    def advance(self, budget: int) -> int:
        """Give up to `budget` claimed messages to members, and claim more; return the number of examined messages."""
        claims = self._claims()
        self._room = 0
        if claims is not None and not self._is_storing:
            if claims.next > self.next_offset:
                self._continue_at(claims.next)
            available = max(1, (self.feed.visible - self.next_offset) // len(claims.held or (0,)))
            online = [session.inflight for session in self.reader.active_holders if session.connection is not None]
            held = len(self._returned) + sum(len(inflight) - len(inflight.withheld) for inflight in online)
            self._room = min(self.reader.room() - len(self._returned), available, MAX_HELD - held)
            free = self._free(claims)
            if self._declined:
                self._declined &= {*free, *self._freed}
                free = [offset for offset in free if offset not in self._declined]
            self._wanted = free[: max(0, self._room)]
        given = super().advance(budget)
        if self._wanted or self._freed or self._was_late:
            self.store()
        elif given and not self.live:
            self.reader.wake()  # members may take more, and QoS 0 has no acknowledgements that would say so
        return given

    def _continue_at(self, offset: int) -> None:
        """Examine the messages from `offset` on, which may not be visible at this node yet."""
        if (offset := min(offset, self.feed.visible)) != self.next_offset:
            self.seek(offset)

    def _free(self, claims: Claims) -> list[int]:
        """Return the offsets that were given back, or whose node is gone."""
        is_gone = self.reader.core.storage.is_gone
        gone = [holder for holder in claims.held if is_gone(node_of(holder))]
        return claims.left_by(gone, self._key, self.reader.core.storage.meta) if gone else claims.free

    @property
    def owed(self) -> list[int]:
        claims = self._claims()
        return [*self.without_member, *self._freed, *(() if claims is None else self._free(claims))]

    def redeliver(self, offset: int) -> None:
        """Deliver a message again, at another node if this one has no member online."""
        claims = self._claims()
        if claims is not None and self.next_offset <= offset < claims.next:
            insort(self._returned, offset)  # another node has claimed it, so this position is going to skip it
        super().redeliver(offset)
        if self.reader.members and not self.reader.is_online:
            self.store_soon()

    def set_aside(self, offset: int) -> bool:
        """Give a message back, because the member that may get it is at another node, or may return there."""
        if len(self._declined) >= MAX_SET_ASIDE:
            return False
        if not self._declined:
            self.reader.core.scheduler.call_later(_DECLINED_S, self.reader.reconsider)
        self._declined.add(offset)
        self._freed.append(offset)
        return True

    def reconsider(self) -> None:
        self._declined.clear()
        self.wake()

    def _unsettled(self) -> Iterator[int]:
        """Yield the messages that go to other members if this node is gone: all that it holds, but sent QoS 2 messages.

        This includes stored QoS 1 messages: their session deletes them when it goes offline, before the claims change.
        """
        yield from self.without_member
        for session in self.reader.active_holders:
            for packet_id, (cursor, where, state) in session.inflight:
                is_own = cursor is self and state == SENT_1
                if (
                    is_own
                    and isinstance(where, int)
                    and (where in self._held or packet_id not in session.inflight.stored)
                ):
                    yield where

    def settled_puts(self) -> Puts:
        """Return the change which says that some of the held messages must not go to another member."""
        settled = self._held.difference(self._unsettled(), self._freed)
        key = settled_key(self.reader.core.storage.node, self._key)
        return [(key, encode_settled(settled))] if settled else []

    def _unsettle(self, held: list[int]) -> None:
        """Store that messages which have come back to this node aren't settled. The next change waits for that."""
        core = self.reader.core
        key = settled_key(core.storage.node, self._key)
        settled = decode_settled(core.storage.meta.get(key))
        if not settled.isdisjoint(held):
            core.store([(key, encode_settled(settled.difference(held)))])

    def leave(self) -> None:
        """Give back all claims, because the group has no members at this node any more."""
        self.release()
        self.release()
        self._freed += self._unsettled()
        self._returned.clear()
        self.store_soon()

    def store_soon(self) -> None:
        """Store the claims after the puts of this turn, which they rely on."""
        if self._claims() is None:
            self.store()  # the SUBACK must wait for the start of a new group
        else:
            self.reader.core.scheduler.call_soon(self.store)

    def store(self) -> None:
        """Store what has changed at this node, with the claims of the others."""
        group, stored = self.reader, self._claims()
        if self._is_storing or (stored is None and not group.members):
            return
        claims = stored or Claims(self.next_offset, [], self.history_until, {})
        if self._held and self._holder not in claims.held:
            # Another node has freed them, so this one is about to find its fence, which doesn't cover the claims.
            self._is_storing, self._wanted = True, []
            self._continue_at(claims.next)
            group.core.storage.when_current(self._begin_again)
            return
        self._was_late = False
        if not group.is_online:  # members at other nodes may take what waits here
            self.release()
            self.release()
            self._freed += self._returned
            self._returned.clear()
        self.history_until = claims.history_until
        wanted, freed, self._wanted = self._wanted, set(self._freed), []
        changed = self._changed(claims, wanted, freed)
        has_ended = not changed.held and group.source not in stored_groups(group.core.storage.meta)
        if changed == claims and not has_ended:
            self._freed.clear()
            return
        holder = self._new_holder()
        if group.members:
            changed.held[holder] = changed.held.pop(self._holder)
            self._unsettle(changed.held[holder])
        self._is_storing = True
        change = _Change(claims, holder, changed.held.get(holder), wanted, freed)
        done = partial(serve, group, self._stored, change)
        group.cluster.claims.change(self._key, None if has_ended else changed.encode(), done)

    def _begin_again(self) -> None:
        self._is_storing, self._held = False, set()
        self.wake()
        self.store()

    def _changed(self, claims: Claims, wanted: list[int], freed: set[int]) -> Claims:
        is_gone = self.reader.core.storage.is_gone
        held = {holder: offsets for holder, offsets in claims.held.items() if not is_gone(node_of(holder))}
        held.pop(self._holder, None)
        if self.reader.members:
            held[self._holder] = sorted({*self._unsettled(), *wanted})
        free = sorted(freed.union(self._free(claims)).difference(wanted))
        return Claims(max(claims.next, self.next_offset), free, claims.history_until, held)

    def _new_holder(self) -> str:
        """Return a name that no change has used, so that the stored claims show whether the next one takes effect."""
        return f"{self.reader.core.storage.node}.{next(_numbers)}"

    def _stored(self, change: _Change, is_changed: bool) -> None:  # noqa: FBT001  a callback
        """Continue after a change, whether it took effect or not."""
        core, claims = self.reader.core, self._claims()
        holders = claims.held if claims else {}
        has_left = change.held is None and self._holder in change.before.held and self._holder not in holders
        self._is_storing = False
        self._was_late = not (is_changed or has_left or change.holder in holders)
        if self._was_late:
            self._continue_at((claims or change.before).next)
        else:
            self._holder, self._held = change.holder, set(change.held or ())
            self._returned = sorted([*self._returned, *change.wanted])
            self._freed = [offset for offset in self._freed if offset not in change.freed]
            key = settled_key(core.storage.node, self._key)
            if not self._held and core.storage.meta.get(key) is not None:
                core.store([(key, None)])
        self.wake()
        if self.reader.is_online:
            self.reader.dirty = True  # acknowledgements may have come meanwhile
        elif self._was_late or change.held is not None:
            self.store()


class _Change(NamedTuple):
    """A change of the claims that is on its way."""

    before: Claims
    holder: str
    held: list[int] | None  # None if the node leaves the group
    wanted: list[int]
    freed: set[int]
