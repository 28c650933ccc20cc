"""Decide which messages of one log this node delivers for a shared subscription (a group).

`groups.py` explains the design, and `claims.py` the stored record. A node gets a message in one of two ways:

    take    A node that is listed in `Claims.writers` (a writer) takes the messages that were published at that node.
            Taking needs no request, because all other nodes skip those messages.
    claim   Any other message needs a compare-and-set update of the claims. Its offset moves from `_wanted` to
            `_claiming` when the update is sent, and to `_claimed` if the update succeeds.

In both cases, the offset then waits in `_returned` until a member can accept the message.

Each cursor has at most one update in flight: `store` sends the update, and `_stored` handles the result. If another
node updated the claims first, the cursor goes back to the stored position and tries again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain, compress, count
from typing import NamedTuple, cast

from highway.broker.core import Puts, serve
from highway.broker.delivery.groups.cursor import MAX_SET_ASIDE, GroupCursor
from highway.broker.delivery.groups.group import Group
from highway.broker.logs.feed import Feed
from highway.broker.sessions.inflight import SENT_1
from highway.record_fields import FLAGS, OFFSET
from highway.storage import FLAG_QOS_MASK, Record, SharedLog

from .claims import GROUPS, Claims, decode_settled, encode_settled, node_of, ranges_of, settled_key, stored_groups

# The most unacknowledged messages that a node claims per log and group. Each update stores all of their offsets again.
MAX_CLAIMED = 1024
# A node lets other nodes deliver its messages once one has waited FULL_S while the local members are full, or STUCK_S
# for any reason.
FULL_S, STUCK_S = 0.05, 2.0
_DECLINED_S = 30.0  # delay before checking again whether any member may receive the declined messages
_EXACTLY_ONCE = 2

_numbers = count()


class SharedCursor(GroupCursor):
    """A group's position in one log, and the messages that this node has claimed there.

    `next_offset` is the next message to examine, and may be ahead of the stored `Claims.next`. Each message between the
    two doesn't match the filter, belongs to a writer, or is about to be claimed.

    The caller must call `wake` when the stored claims change, and `leave` when the last local member leaves the group.
    """

    __slots__ = (
        "_claimed",
        "_claiming",
        "_declined",
        "_freed",
        "_has_fallen_behind",
        "_holder",
        "_is_storing",
        "_is_watched",
        "_key",
        "_may_take",
        "_members_room",
        "_must_store",
        "_room",
        "_seen",
        "_taken",
        "_values",
        "_wanted",
        "_writers",
    )

    reader: Group

    def __init__(
        self, group: Group, feed: Feed, next_offset: int, returned: Sequence[int], room: Callable[[], int]
    ) -> None:
        """`room` returns how many messages the members can take now."""
        super().__init__(group, feed, next_offset, returned)
        assert group.core.storage.cluster is not None
        self._values = group.core.storage.cluster.claims
        self._members_room = room
        self._key = GROUPS + feed.log.name.encode() + b"\0" + group.source
        self._holder = self._new_holder()
        self._wanted: list[int] = []  # offsets to claim in the next update
        self._freed: list[int] = []  # offsets to release in the next update
        self._claiming: Sequence[int] = ()  # offsets that the update in flight newly claims
        self._claimed: set[int] = set()  # offsets that this node holds according to its last successful update
        self._declined: set[int] = set()  # offsets released because access rules deny them to all local online members
        self._room = 0  # the maximum number of offsets to claim in the next update
        self._is_storing = False
        self._must_store = False  # whether to update the claims now, instead of at the next periodic save
        self._writers: dict[str, str] = {}  # node name to holder name, for the writers that are still in the cluster
        self._taken = 0  # this node's own messages below this offset are already taken or claimed
        self._may_take = True  # False while an update in flight could change who delivers this node's next messages
        self._is_watched = self._has_fallen_behind = False
        self._seen: tuple[bytes, Claims] | None = None  # cache: the last stored claims, encoded and decoded
        if (claims := self._claims()) is not None:
            self._continue_at(claims.next)

    def _claims(self) -> Claims | None:
        """Return the stored claims of all nodes, None if there are none."""
        value = self._values.get(self._key)
        if value is None:
            return None
        if self._seen is None or self._seen[0] != value:
            self._seen = value, Claims.decode(value)
        return self._seen[1]

    @property
    def has_claims(self) -> bool:
        return bool(self._claimed) or self._is_writer

    @property
    def is_idle(self) -> bool:
        """Whether there is nothing to do. Even at the end of the log, there may be released messages to claim."""
        if not super().is_idle or self._is_storing:
            return super().is_idle  # if an update is in flight, its result wakes the cursor
        claims = self._claims()
        return claims is None or self._declined.issuperset(self._free(claims))

    def unsent_below(self, end: int, topic_filter: bytes) -> list[bytes]:
        """Extend the base method: messages that are free or being claimed also count as unsent.

        Otherwise, a topic's newer messages in another log could be claimed first, and overtake them.
        """
        claims = self._claims()
        unclaimed = chain(self._wanted, self._claiming, self._freed, () if claims is None else self._free(claims))
        if any(offset < end and offset not in self._declined for offset in unclaimed):
            return [topic_filter]
        return super().unsent_below(end, topic_filter)

    def has_claimed(self, offset: int) -> bool:
        """Return whether `offset` is next in this node's queue of claimed messages."""
        return bool(self._returned) and self._returned[0] == offset

    def may_give(self, record: Record) -> bool:
        """Return whether a message may be sent now. If not, request an update of the claims.

        A QoS 2 message must wait until its claim is stored. Otherwise, another node would resend it if this node
        crashed.
        """
        if record[FLAGS] & FLAG_QOS_MASK != _EXACTLY_ONCE or record[OFFSET] in self._claimed or not self._is_writer:
            return True
        self._must_store = True
        return False

    def claim(self, offset: int) -> bool:
        """Add a message to the next claim, or skip it if the node that stored it delivers it.

        Return False if the cursor must stop at this message for now.
        """
        if self._writers or offset < self._taken:
            ((_, _, node),) = self._runs(offset, offset + 1)
            if not node:  # the message's origin is unknown here, so leave it to nodes that know
                return False
            if self._is_of_other_writer(node) or (node == self._node and offset < self._taken):
                return True
        if len(self._wanted) >= self._room:
            return False
        self._wanted.append(offset)
        return True

    def advance(self, budget: int) -> int:
        """Give up to `budget` claimed messages to members, and claim more; return the number of examined messages."""
        claims = self._claims()
        self._room = 0
        if not self._is_storing:
            self._follow(claims)
        if self._may_take:
            self._pass_writers()
        if claims is not None and not self._is_storing:
            available = max(1, (self.feed.visible_end - self.next_offset) // len(claims.claimed or (0,)))
            online = [session.inflight for session in self.reader.active_holders if session.connection is not None]
            claimed = len(self._returned) + sum(len(inflight) - len(inflight.withheld) for inflight in online)
            self._room = min(self._members_room() - len(self._returned), available, MAX_CLAIMED - claimed)
            free = self._free(claims)
            if self._declined:
                self._declined &= {*free, *self._freed}
                free = [offset for offset in free if offset not in self._declined]
            self._wanted = free[: max(0, self._room)]
        given = super().advance(budget)
        if self._wanted or self._freed or self._must_store or self._writes() != self._is_writer:
            self.store()
        elif given and not self.live:
            self.reader.wake()  # members may accept more, and at QoS 0 no acknowledgement will wake the group
        return given

    # Messages that are delivered by the node at which they were published.

    @property
    def _node(self) -> str:
        return self.reader.core.storage.node

    @property
    def _is_writer(self) -> bool:
        return self._writers.get(self._node) == self._holder

    def _is_of_other_writer(self, node: str) -> bool:
        return self._writers.get(node, self._holder) != self._holder

    def _runs(self, start: int, end: int) -> Iterator[tuple[int, int, str]]:
        return cast("SharedLog", self.feed.log).writers(start, end)

    def _follow(self, claims: Claims | None) -> None:
        """Update the position and the writers from the stored claims, which are None for a new or ended group."""
        if claims is None:
            self._writers = {}
            return
        is_gone, before = self.reader.core.storage.is_gone, self._writers
        self._writers = {node_of(holder): holder for holder in claims.writers if not is_gone(node_of(holder))}
        if claims.next > self.next_offset or before.keys() != self._writers.keys():
            self._wanted = []
            self._continue_at(claims.next)  # may move backwards, to revisit the skipped messages of a former writer
        self._take(min(claims.next, self.feed.log.high_watermark))

    def _pass_writers(self) -> None:
        """Advance past the messages that writers deliver themselves, and queue this node's own for delivery."""
        start = end = self.next_offset
        for _, stop, node in self._runs(start, self.feed.visible_end) if self._writers else ():
            if node not in self._writers:
                break
            end = stop
        if end > start:
            self.handed_over(end)
        self._take(end)

    def _take(self, end: int) -> None:
        """Queue this node's own messages below `end` for delivery, if this node is listed in `Claims.writers`."""
        if not self._is_writer or end <= self._taken:
            return
        for start, stop, node in self._runs(self._taken, end):
            if node in (self._node, ""):  # include messages of unknown origin: a duplicate is better than a loss
                self._returned += self._matching(start, stop)
        self._returned.sort()
        self._taken = end
        self.reader.mark_dirty()

    def _matching(self, start: int, end: int) -> list[int]:
        """Return the offsets in a range whose messages may match the filter of the group."""
        found: list[int] = []
        while start < end and (batch := self.feed.log.read(start)) is not None and batch.base_offset <= start:
            first, last, columns = batch.index_of(start), batch.index_of(end), batch.columns()
            found += compress(
                columns.offsets[first:last], map(self.reader.matches.__getitem__, columns.topics[first:last])
            )
            start = batch.end_offset
        return [*found, *range(start, end)]

    def go_live(self) -> None:
        super().go_live()
        if self._is_writer:
            self.feed.wake_on_advance(self)  # a writer reads each new batch from the log itself

    def _writes(self) -> bool:
        """Return whether this node should deliver its own batches without claiming them.

        Always False for a log with a `delay`: a newly started node doesn't know which nodes stored the older batches.
        """
        if not self.reader.is_online or self._has_fallen_behind or self.feed.is_delayed:
            return False
        if self._node in self._writers:
            return self._is_writer  # False while the entry belongs to an earlier cursor of this node
        start, end = self.next_offset, self.feed.visible_end
        waiting = max(0, end - start) + len(self._returned) + len(self._wanted)
        return waiting < self._members_room() and all(node for _, _, node in self._runs(start, end))

    def watch(self) -> None:
        """Start a timer that releases the waiting messages to other nodes if the local members don't keep up."""
        if self._is_writer and not self._is_watched and self.first_waiting < self.feed.visible_end:
            self._is_watched = True
            self.reader.core.scheduler.call_later(FULL_S, self._check, self.feed.visible_end, FULL_S)

    def _check(self, end: int, waited_s: float) -> None:
        is_waiting = self._is_writer and self.first_waiting < end
        if is_waiting and self._members_room() > 0 and waited_s < STUCK_S:
            self.reader.core.scheduler.call_later(FULL_S, self._check, end, waited_s + FULL_S)
            return
        self._is_watched, self._has_fallen_behind = False, is_waiting
        if is_waiting:
            self.store()
        else:
            self.watch()

    # Claims.

    def _continue_at(self, offset: int) -> None:
        """Move the cursor to `offset`, but not beyond the messages that are visible at this node."""
        if (offset := min(offset, self.feed.visible_end)) != self.next_offset:
            self.seek(offset)

    def _free(self, claims: Claims) -> list[int]:
        """Return the offsets that any node may claim: released ones, and those held by former nodes."""
        is_gone = self.reader.core.storage.is_gone
        gone = [holder for holder in claims.claimed if is_gone(node_of(holder))]
        return claims.left_by(gone, self._key, self.reader.core.storage.meta) if gone else claims.free

    @property
    def owed(self) -> list[int]:
        claims = self._claims()
        return [*self.without_member, *self._freed, *(() if claims is None else self._free(claims))]

    def redeliver(self, offset: int) -> None:
        """Deliver a message again, at another node if this one has no member online."""
        claims = self._claims()
        if claims is not None and self.next_offset <= offset < max(claims.next, self._taken):
            self._add_returned(offset)  # the cursor will skip this offset as already claimed, so queue it explicitly
        super().redeliver(offset)
        if self.reader.members and not self.reader.is_online:
            self.store_soon()

    def set_aside(self, offset: int) -> bool:
        """Release a message that no local online member may receive, so that another node can claim it.

        Return False if too many messages are already declined.
        """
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
        """Yield the offsets that other nodes must deliver if this node dies: unsent and unacknowledged QoS 1 messages.

        A claimed QoS 1 message counts even if its session has stored it as in flight. The session deletes that record
        when it goes offline, which happens before the claims are updated.
        """
        yield from self.without_member
        for session in self.reader.active_holders:
            for packet_id, (cursor, where, state) in session.inflight:
                is_own = cursor is self and state == SENT_1
                if (
                    is_own
                    and isinstance(where, int)
                    and (where in self._claimed or packet_id not in session.inflight.stored)
                ):
                    yield where

    def settled_puts(self) -> Puts:
        """Return the state change that lists the claimed messages which must never go to another member."""
        settled = self._claimed.difference(self._unsettled(), self._freed)
        key = settled_key(self.reader.core.storage.node, self._key)
        return [(key, encode_settled(settled))] if settled else []

    def _unsettle(self, claimed: list[int]) -> None:
        """Remove offsets from the stored list of settled messages, because they must be delivered again.

        The next update of the claims waits until this change is stored.
        """
        core = self.reader.core
        key = settled_key(core.storage.node, self._key)
        settled = decode_settled(core.storage.meta.get(key))
        if not settled.isdisjoint(claimed):
            core.store([(key, encode_settled(settled.difference(claimed)))])

    def leave(self) -> None:
        """Release all claims, because the group has no members at this node any more."""
        self.release()
        self._freed += self._unsettled()
        self._returned.clear()
        self.store_soon()

    def store_soon(self) -> None:
        """Update the claims in the next event loop iteration, after the state changes on which they depend."""
        if self._claims() is None:
            self.store()  # store a new group at once, so that the SUBACK waits for its start position
        else:
            self.reader.core.scheduler.call_soon(self.store)

    def store(self) -> None:
        """Merge this node's changes into the stored claims by compare-and-set, unless an update is in flight."""
        group, stored = self.reader, self._claims()
        if self._is_storing or (stored is None and not group.members):
            return
        claims = stored or Claims(self.next_offset, [], self.history_until, {})
        if self._claimed and self._holder not in claims.claimed:
            # Another node has released this node's claims, so this node has probably been fenced. Fencing doesn't block
            # updates of the claims, so read all streams to find out before writing again.
            self._is_storing, self._wanted = True, []
            self._continue_at(claims.next)
            group.core.storage.when_current(self._begin_again)
            return
        self._follow(stored)
        if self._is_writer and self._taken < claims.next:
            # Catch up with the log first, to find all of this node's messages below `claims.next`.
            self._is_storing = True
            group.core.storage.when_current(self._store_again)
            return
        self._must_store, writes = False, self._writes()
        if not group.is_online or self._has_fallen_behind:  # let other nodes deliver the waiting messages
            self.release()
            self._freed += self._returned
            self._returned.clear()
        self.history_until = claims.history_until
        wanted, freed, self._wanted = self._wanted, set(self._freed), []
        claimed = sorted({*self._unsettled(), *wanted}) if group.members else None
        changed = self._changed(claims, claimed, wanted, freed, writes=writes)
        has_ended = not changed.claimed and group.source not in stored_groups(group.core.storage.meta)
        # Skip an update that changes nothing, unless `_claimed` is incomplete. Another node may have recorded this
        # node's messages, but `may_give` relies on `_claimed`, which only an update by this node extends.
        if changed == claims and not has_ended and self._claimed.issuperset(claimed or ()):
            self._freed.clear()
            self._has_fallen_behind = False
            return
        holder = self._new_holder()
        if claimed is not None:
            changed.claimed[holder] = changed.claimed.pop(self._holder)
            changed = changed._replace(
                writers=sorted(holder if one == self._holder else one for one in changed.writers)
            )
            self._unsettle(claimed)
        self._is_storing, self._may_take = True, writes and self._is_writer and not wanted
        self._claiming = wanted
        change = _Change(claims, holder, claimed, wanted, freed, changed.next if writes or self._is_writer else 0)
        done = partial(serve, group, self._stored, change)
        self._values.change(self._key, None if has_ended else changed.encode(), done)

    def _store_again(self) -> None:
        self._is_storing = False
        self.wake()
        self.store()

    def _begin_again(self) -> None:
        self._claimed = set()
        self._store_again()

    def _changed(
        self, claims: Claims, own: list[int] | None, wanted: list[int], freed: set[int], *, writes: bool
    ) -> Claims:
        """Return `claims` with this node's changes applied.

        `own` lists the offsets that this node holds. It is None if this node is leaving the group.
        """
        is_gone, position = self.reader.core.storage.is_gone, self.next_offset
        claimed = {holder: ranges for holder, ranges in claims.claimed.items() if not is_gone(node_of(holder))}
        claimed.pop(self._holder, None)
        if own is not None:
            claimed[self._holder] = ranges_of(own)
        free = freed.union(self._free(claims)).difference(wanted)
        next_offset = max(claims.next, position, self._taken)
        for start, end, node in self._runs(claims.next, next_offset):
            if self._is_of_other_writer(node):
                holder = self._writers[node]
                claimed[holder] = [*claimed[holder], [start, end]]
            elif node != self._node:
                # These messages were skipped for a writer that has since withdrawn.
                free.update(range(max(start, position), end))
        writers = {holder for holder in self._writers.values() if writes or holder != self._holder}
        if writes:
            writers.add(self._holder)
        return Claims(next_offset, sorted(free), claims.history_until, claimed, tuple(sorted(writers)))

    def _new_holder(self) -> str:
        """Return a unique holder name. Finding the name in the stored claims later proves that an update succeeded."""
        return f"{self.reader.core.storage.node}.{next(_numbers)}"

    def _stored(self, change: _Change, is_changed: bool) -> None:  # noqa: FBT001  a callback
        """Handle the result of an update: queue the newly claimed messages, or prepare to retry after a conflict."""
        core, claims = self.reader.core, self._claims()
        holders = claims.claimed if claims else {}
        has_left = change.claimed is None and self._holder in change.before.claimed and self._holder not in holders
        self._is_storing, self._may_take, self._claiming = False, True, ()
        was_late = not (is_changed or has_left or change.holder in holders)
        if was_late:
            self._must_store = True
            self._continue_at((claims or change.before).next)
        else:
            self._taken, self._has_fallen_behind = max(self._taken, change.taken), False
            self._holder, self._claimed = change.holder, set(change.claimed or ())
            self._returned = sorted([*self._returned, *change.wanted])
            self._freed = [offset for offset in self._freed if offset not in change.freed]
            key = settled_key(core.storage.node, self._key)
            if not self._claimed and core.storage.meta.get(key) is not None:
                core.store([(key, None)])
        self._follow(claims)
        self.wake()
        if self.reader.is_online:
            self.reader.mark_dirty()  # acknowledgements may have come meanwhile
        elif was_late or change.claimed is not None:
            self.store()


class _Change(NamedTuple):
    """An update of the claims that has been sent, but not yet answered."""

    before: Claims
    holder: str
    claimed: list[int] | None  # None if the node leaves the group
    wanted: list[int]
    freed: set[int]
    taken: int  # the value for `SharedCursor._taken` if the update succeeds
