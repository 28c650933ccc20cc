"""What the broker does when a client moves between the nodes of a cluster: it loads its session, or gives it up.

The engine knows which node has a client, and moves its keys: see `Cluster.get_client`.
"""

import logging
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial

from highway.broker.connections import client_id_owners
from highway.broker.connections.incoming_packets import handle_last_packets
from highway.broker.connections.registry import Registry
from highway.broker.connections.stored_sessions import load_foreign_session
from highway.broker.core import Puts, serve
from highway.broker.logs.backlog import offset_of
from highway.broker.logs.loader import EmptyRange
from highway.broker.logs.next_messages import tails_of
from highway.broker.sessions.session import Session
from highway.coroutines import answer_to, run
from highway.errors import ProtocolError
from highway.log_lines import about
from highway.mqtt import ReasonCode
from highway.storage import Arrival, Cluster, Wish

logger = logging.getLogger("highway.broker")

ARRIVED_S = 3.0  # a client that hasn't arrived at the other node within this time is taken back
_FEW_FILTERS = 16

Done = Callable[[ProtocolError | None], None]


def _no_lease() -> ProtocolError:
    return ProtocolError("this node has no lease on the NATS servers", ReasonCode.SERVER_UNAVAILABLE)


class Handover:
    """The clients that come to this node, or leave it."""

    def __init__(self, cluster: Cluster, registry: Registry) -> None:
        self._cluster = cluster
        self._registry = registry
        self._core = registry.core
        self._logins: dict[str, deque[Callable[[], None]]] = {}  # by client id, each as its start; the first one runs
        self.requests: set[object] = set()  # one for each answer that may still bring a session

    # Coming.

    def has(self, client_id: str) -> bool:
        """Return whether a login needn't wait for other nodes; then the session is loaded.

        This node may have been fenced without knowing it. But the login of a stored session waits until it is stored.
        """
        if client_id in self._logins or not self._cluster.has_lease:
            return False
        return self.load_if_here(client_id)

    def load_if_here(self, client_id: str) -> bool:
        """Return whether this is the node of a client, and if so, load its session."""
        is_here = self._cluster.has_client(client_id)
        if is_here:
            self._load(client_id)
        return is_here

    def _load(self, client_id: str) -> None:
        session = None if client_id in self._registry else load_foreign_session(self._registry.groups, client_id)
        if session is not None:
            self._registry.add_offline(session)
            self._skip_to_missed(session)

    def take(self, wish: Wish, done: Done, is_wanted: Callable[[], bool] = lambda: True) -> None:
        """Call `done` when this node has a client, with the reason to refuse it, or when it isn't wanted any more.

        Logins with one client id keep their order. Otherwise an attempt that the client gave up could close its next one.
        """
        scheduler = self._core.scheduler
        if not self._cluster.has_lease:  # an earlier login may wait until the servers are back
            scheduler.call_soon(done, _no_lease())
            return
        waiting = self._logins.setdefault(wish.client_id, deque())
        waiting.append(lambda: run(self._take_in_turn(wish, done, is_wanted)))
        if len(waiting) == 1:
            waiting[0]()

    async def _take_in_turn(self, wish: Wish, done: Done, is_wanted: Callable[[], bool]) -> None:
        client_id, refusal, has_arrived = wish.client_id, None, False
        try:
            while not has_arrived and is_wanted() and not self.load_if_here(client_id):
                has_arrived = await self._try_to_take(wish, is_wanted)
        except ProtocolError as error:
            refusal = error
        except Exception:  # later logins of this client must get their turn
            logger.exception("internal error", extra=about(client=client_id))
            refusal = ProtocolError("the session could not be loaded", ReasonCode.SERVER_UNAVAILABLE)
        waiting = self._logins[client_id]
        waiting.popleft()
        if waiting:
            self._core.scheduler.call_soon(waiting[0])
        else:
            del self._logins[client_id]
        try:
            done(refusal)
        except Exception:  # the caller has the other logins of its turn to continue
            logger.exception("internal error in a login")

    async def _try_to_take(self, wish: Wish, is_wanted: Callable[[], bool]) -> bool:
        if not self._cluster.has_lease:
            raise _no_lease()
        self.requests.add(request := object())
        arrival: Arrival = await answer_to(partial(self._cluster.get_client, wish, is_wanted=is_wanted))
        self.requests.remove(request)
        if arrival.refusal:
            raise client_id_owners.refusal(arrival.refusal)
        if arrival.error is not None:
            raise ProtocolError(str(arrival.error), ReasonCode.SERVER_UNAVAILABLE)
        if arrival.is_here:
            self._load(wish.client_id)
            self._schedule_will(wish.client_id)
        return arrival.is_here

    def _schedule_will(self, client_id: str) -> None:
        """Continue the will of a client that has arrived. If a login follows, it decides as on a single broker."""
        wills, grace_s = self._registry.wills, self._core.settings.will_grace_ms / 1000
        wills.resumed(client_id)
        wills.connection_lost(client_id, self._registry.get(client_id), grace_s)

    def take_back_overdue(self) -> None:
        """Take back the clients that no other node has continued, because one must end their sessions and wills in time.

        After a refusal, the next call tries again.
        """
        for client_id in self._cluster.released_clients(ARRIVED_S):
            if client_id not in self._logins:
                self.take(Wish(client_id, is_for_offline=True), lambda _: None)

    # Leaving.

    def refuses(self, wish: Wish) -> str:
        """See `storage.interface.ClusterMember`."""
        if wish.is_for_offline and wish.client_id in self._registry.clients:
            return "its client is connected"
        try:
            if wish.claim:
                self._registry.check_claim(client_id_owners.Claim(*wish.claim))
        except ProtocolError as refusal:
            return refusal.detail
        return ""

    def may_read_below(self, client_id: str, ends: Mapping[str, int]) -> bool:
        """See `storage.interface.ClusterMember`."""
        session = self._registry.get(client_id)
        if session is None:
            return True  # it isn't loaded yet, or is offered to another node
        if session.connection is None:
            self._skip_to_missed(session)
        feeds = self._registry.router.logs.feeds
        for log, end in ends.items():
            for reader in session.subscriptions.readers if log in feeds else ():
                if any(reader.position_of(one, feeds[log]) < end for one in reader.reading(feeds[log])):
                    return True
        return any(
            isinstance(where, int) and where < ends.get(cursor.feed.log.name, 0)
            for _, (cursor, where, _) in session.inflight
            if cursor is not None
        )

    def release(self, wish: Wish) -> Puts:
        """See `storage.interface.ClusterMember`."""
        registry, client_id = self._registry, wish.client_id
        if (client := registry.clients.get(client_id)) is not None:
            serve(client, handle_last_packets, client)
        registry.dispatcher.buffer.flush()
        if (client := registry.clients.get(client_id)) is not None:
            serve(client, client.end, ReasonCode.SESSION_TAKEN_OVER)
            if wish.ends_session or client_id not in registry:
                registry.wills.session_ended(client_id)
            registry.dispatcher.buffer.flush()
        registry.wills.resumed(client_id)
        progress: Puts = []
        if (session := registry.get(client_id)) is not None:
            self._skip_to_missed(session)
            progress = session.position_puts()
            session.give_up()
            registry.end_session(session, "the client connected to another node")
        registry.histories.pop(client_id.encode(), None)  # the other node continues it
        return progress

    def _skip_to_missed(self, session: Session) -> None:
        """Move the positions of an offline session to its first missed messages, as far as memory tells.

        Both nodes of a move do that, so that a sensor which has missed nothing needs no search.
        """
        reader = session.subscriptions.ordinary
        for feed, cursor in () if reader.paused or reader.postponed else reader.cursors.items():
            start = cursor.next_offset
            if not feed.log.log_start_offset <= start < feed.visible_end:
                continue
            tails = tails_of(reader, feed, start, self._registry.router)
            if tails is not None:
                missed = [offset_of(backlog.entries[index]) for backlog, index in tails]
            elif len(reader.filters) <= _FEW_FILTERS:
                missed = [feed.log.first_match(start, reader.filters)]
            else:
                continue
            cursor.cross(EmptyRange(start, min([feed.visible_end, *missed])))
