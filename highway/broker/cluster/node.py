"""What a broker does as one node of a cluster: move sessions between nodes, and apply what the others have stored."""

import logging
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, cast

from highway.broker.access.authentication import Login
from highway.broker.awaited_messages import AwaitedMessages
from highway.broker.connections.admission import Admission
from highway.broker.connections.all_sessions import Sessions
from highway.broker.connections.connected_clients import ConnectedClients
from highway.broker.core import Core, Puts
from highway.broker.delivery.groups.group import Group
from highway.broker.extensions.generations import Generations
from highway.broker.logs.feed import Feed
from highway.broker.logs.router import Router
from highway.broker.peers import Peers
from highway.broker.publishing.dispatcher import Dispatcher
from highway.broker.publishing.retained import Retained
from highway.coroutines import answer_to, run, wait_for
from highway.errors import ProtocolError
from highway.storage import Cluster, Engine, Log, Wish
from highway.stored_keys import (
    BAN,
    DELAYED_RETAINED,
    HARMLESS_GAP,
    MESSAGE_COPY,
    PRODUCER,
    RETAINED_MESSAGE,
    SESSION,
    STORED_USER,
)

from .awaited_messages import SharedAwaitedMessages
from .claims import GROUPS, delete_abandoned, from_shared_state, log_of, source_of, to_shared_state
from .feed import SharedFeed
from .groups import SharedGroup
from .handover import Handover
from .retained import SharedRetained
from .session_shares import SessionShares

logger = logging.getLogger("highway.broker")

# After a longer pause of this process, its clients may be connected to other nodes.
PAUSE_S = 5.0
_TICK_S = 1.0
_LOADED_S = 0.02


class Parts(NamedTuple):
    """What differs between a single broker and a node."""

    peers: Peers
    feed_type: type[Feed]
    group_type: type[Group]
    retained_type: type[Retained]
    # To call when the sessions are loaded.
    start: Callable[[Core, Router, Dispatcher, Sessions, ConnectedClients, Admission], AwaitedMessages]


def parts_for(storage: Engine) -> Parts:
    """Return the parts of a broker on an engine. No other code of the broker asks whether there is a cluster."""
    if storage.cluster is None:
        return Parts(Peers(), Feed, Group, Retained, _start_alone)
    peers = ClusterPeers(storage.cluster)
    return Parts(peers, SharedFeed, SharedGroup, SharedRetained, peers.start)


def _start_alone(core: Core, router: Router, _: Dispatcher, sessions: Sessions, *_others: object) -> AwaitedMessages:
    return AwaitedMessages(core, router, sessions)


class _OneGeneration(Generations):
    """The generation of a cluster, which its engine names. A restore makes new streams, and so a new name."""

    def _stored(self) -> None:
        """Ignore the generations of a single broker that was moved here."""

    def begin(self, removed_ms: int = 0) -> None:
        """Do nothing."""


class ClusterPeers(Peers):
    """The other nodes of a cluster. `Peers` and `ClusterMember` describe the methods without a docstring."""

    may_subscribe = may_publish = may_take_sessions = True
    late_ms = 60_000  # a node looks for new entries twice a second; one that can't do so loses its lease much sooner
    generations_type = _OneGeneration

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._close_connections: Callable[[], None] = lambda: None
        self._ticked_at = math.inf
        self._had_lease = True  # at the last tick
        self._followers: dict[bytes, Callable[[bytes], None]] = {}  # by the prefix of their keys
        self._loading = 0  # the number of runs of `_continue_sessions` that haven't ended

    def start(
        self,
        core: Core,
        router: Router,
        dispatcher: Dispatcher,
        sessions: Sessions,
        clients: ConnectedClients,
        admission: Admission,
    ) -> AwaitedMessages:
        """Begin to work with the other nodes."""
        cluster = self._cluster
        self._core = core
        self._router = router
        self._dispatcher = dispatcher
        self._sessions = sessions
        self._clients = clients
        self._admission = admission
        self._handover = Handover(cluster, core, router, dispatcher, sessions, clients, admission)
        self._shares = SessionShares(cluster, core, sessions, self._handover)
        cluster.serve(self)
        cluster.handlers["may_get"] = self._may_get
        cluster.answer("catch_up", lambda _, done: core.storage.when_current(partial(done, None)))
        delete_abandoned(self._core, cluster.claims, sessions.groups)
        self._core.storage.on_changes = self._apply_changes
        self._awaited = SharedAwaitedMessages(core, router, sessions, self._wait_for_sessions)
        return self._awaited

    def export_state(self, state: dict[bytes, bytes]) -> dict[bytes, bytes]:
        return from_shared_state(state | dict(self._cluster.claims.items(GROUPS)))

    def import_state(self, state: dict[bytes, bytes]) -> dict[bytes, bytes]:
        claims, shared = self._cluster.claims, to_shared_state(state)
        keys = {key for key, _ in (*shared.items(), *claims.items()) if key.startswith(GROUPS)}
        for key in keys:
            claims.change(key, shared.pop(key, None), lambda _: None)
        return shared

    def end_before_change(self, log: Log) -> int:
        return self._cluster.agreed_ends.get(log.name, 0)

    def check_safe(self) -> None:
        if self._cluster.unsafe is not None:
            raise self._cluster.unsafe.with_traceback(None)

    # Clients that come from other nodes, or go there.

    async def take_client(self, login: Login, claim: Sequence[object], opened_at: float) -> None:
        if self._handover.has(login.client_id):
            return
        age_s = self._core.clock.monotonic() - opened_at  # unlike a time, it needs no common clock
        wish = Wish(login.client_id, login.clean_start, (claim, age_s))
        refusal: ProtocolError | None = await answer_to(
            partial(self._handover.take, wish, is_wanted=lambda: not login.is_abandoned)
        )
        if refusal is not None:
            raise refusal

    def refuses(self, wish: Wish) -> str:
        return self._handover.refuses(wish)

    def release(self, wish: Wish) -> Puts:
        return self._handover.release(wish)

    def may_read_below(self, client_id: str, ends: Mapping[str, int]) -> bool:
        return self._handover.may_read_below(client_id, ends)

    def is_connected(self, client_id: str) -> bool:
        return client_id in self._clients

    def connected_clients(self) -> Iterable[str]:
        return self._clients

    async def _wait_for_sessions(self) -> None:
        """Wait until the sessions have arrived that are on their way to this node now, or from it."""
        # Not until the logins have ended: these may wait for sessions that other nodes keep until their own call.
        cluster = self._cluster
        requests = set(self._handover.requests)
        released = set(cluster.released_clients())
        await wait_for(self._core.scheduler.call_soon)  # `nodes_changed` comes first
        while True:
            released.intersection_update(cluster.released_clients())
            requests.intersection_update(self._handover.requests)
            if not (self._loading or requests or released or cluster.is_taking_over):
                return
            await self._core.sleep(_LOADED_S)

    async def _may_get(self, request: tuple[str, str]) -> bool:
        """Return whether a member of a group at this node may get the messages on a topic, now or when it returns."""
        source, topic_name = (text.encode() for text in request)
        if self._loading or self._cluster.is_taking_over or self._cluster.released_clients():
            return True  # no node has these sessions at the moment
        group = self._sessions.groups.get(source)
        return isinstance(group, SharedGroup) and group.has_member_for(topic_name)

    # Losing touch with the cluster.

    def watch(self, close_connections: Callable[[], None]) -> None:
        self._close_connections = close_connections
        self._core.tasks.every(self._core.scheduler, "watch the lease", _TICK_S, self._tick).call_now()

    def _tick(self) -> None:
        self.before_reads()
        self._ticked_at = self._core.clock.monotonic()
        had_lease, self._had_lease = self._had_lease, self._cluster.has_lease
        if had_lease and not self._had_lease:
            self._send_clients_away("this node has no lease on the NATS servers")
        if self._had_lease:
            self._handover.take_back_overdue()
            if not self._loading:
                self._shares.check()

    def before_reads(self) -> None:
        """Detect a pause of the process, for example while its virtual machine moves to another host."""
        if self._core.clock.monotonic() - self._ticked_at > PAUSE_S:
            self._ticked_at = math.inf  # until the next tick
            self._send_clients_away("the process was paused")

    def _send_clients_away(self, why: str) -> None:
        """Close all connections. The wills of clients that don't reconnect anywhere follow after `limits.will_grace`."""
        logger.warning("%s: closing all connections, so that clients use other nodes", why)
        for client in self._clients.values():
            client.leave_will()
        self._close_connections()
        run(self._continue_sessions(self._core.storage.when_current))

    # What other nodes have stored.

    def follow(self, prefix: bytes, changed: Callable[[bytes], None]) -> None:
        self._followers[prefix] = changed

    def _apply_changes(self, puts: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Apply what other nodes have stored."""
        removed_users = set()
        for key, value in puts:
            kind = key[:2]
            if kind == BAN:
                self._admission.bans.note_stored(key)
                self._core.scheduler.call_soon(self._admission.disconnect_banned)
            elif kind == PRODUCER:
                self._dispatcher.producers.restore([(key, value)])
            elif kind in (RETAINED_MESSAGE, DELAYED_RETAINED):
                cast("SharedRetained", self._dispatcher.retained).follow(key, value)
            elif kind in (MESSAGE_COPY, HARMLESS_GAP):
                self._awaited.follow(key, value)
            elif key.startswith(GROUPS):
                group = self._sessions.groups.get(source_of(key))
                feed = self._router.logs.feeds.get(log_of(key))
                if group is not None and feed in group.cursors:
                    group.cursors[feed].wake()
            elif kind == STORED_USER and value is None:
                removed_users.add(key[2:].decode())
            for prefix, changed in self._followers.items():
                if key.startswith(prefix):
                    changed(key)
        if removed_users:
            self._core.scheduler.call_soon(lambda: run(self._admission.disconnect_removed(removed_users)))

    def nodes_changed(self) -> None:
        run(self._continue_sessions(self._core.scheduler.call_soon))

    async def _continue_sessions(self, when: Callable[[Callable[[], None]], object]) -> None:
        """Continue the sessions and wills that this node has got from one that is gone, as soon as `when` calls back."""
        self._sessions.wills.note_stop(self._sessions, self._clients)  # clients can return while sessions are loading
        await wait_for(when)
        stored = [key[2:].decode() for key, _ in self._core.storage.meta.items(SESSION)]
        missing = [client_id for client_id in stored if client_id not in self._sessions]
        self._loading += 1
        await self._core.for_each(missing, self._handover.load_if_here)
        self._loading -= 1
        self._sessions.wills.start(self._sessions, self._clients)
        self._shares.nodes_changed()
        delete_abandoned(self._core, self._cluster.claims, self._sessions.groups)
        for group in self._sessions.groups.values():
            for cursor in group.cursors.values():
                cursor.wake()  # the claims of a node that is gone are free
