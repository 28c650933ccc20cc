"""Move clients between the nodes of a cluster, so that at most one node has the connection, session and will of each.

The new node asks each node that may have something of the client. Unless the client has no claim to the id, that one
closes the connection, stores what it has, and forgets the session. The new node then reads the streams to their ends, so
its puts rank above those of the old one.
It loads the session only if the servers confirm that no other node has taken the client since it began.
"""

import logging
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import takewhile

from highway.broker.access.authentication import Login
from highway.broker.connections import ownership
from highway.broker.connections.loading import load_foreign_session
from highway.broker.connections.receiving import handle_last_packets
from highway.broker.connections.registry import Registry
from highway.broker.core import serve
from highway.broker.scheduling import Steps
from highway.errors import ProtocolError
from highway.log_lines import about
from highway.mqtt import ReasonCode
from highway.storage import Cluster

logger = logging.getLogger("highway.broker")

# A node that was given a session has stored it again within this time, or the login there has failed.
TAKEN_S = 20.0

Done = Callable[[ProtocolError | None], None]


def _keys_of(client_id: str) -> tuple[bytes, bytes]:
    """Return the keys of the session and of the will of a client."""
    name = client_id.encode()
    return b"s/" + name, b"w/" + name


def _no_lease() -> ProtocolError:
    return ProtocolError("this node can't reach the NATS servers", ReasonCode.SERVER_UNAVAILABLE)


def _run(steps: Steps[None], result: object = None) -> None:
    """Run steps that each wait for a callback."""
    with suppress(StopIteration):
        call = steps.send(result)
        assert call is not None
        call(partial(_run, steps))


class Handover:
    """The clients that come to this node, or leave it."""

    def __init__(self, cluster: Cluster, registry: Registry) -> None:
        # When each client was handed over, the oldest first. The state names this node until the other one writes.
        self.released: dict[str, float] = {}
        self._cluster = cluster
        self._registry = registry
        self._core = registry.core
        self._logins: dict[str, deque[Steps[None]]] = {}  # by client id; the first one runs
        self._owning: set[str] = set()  # clients whose key this node is changing, unless they were released since

    # Coming.

    def take(self, login: Login, claim: Sequence[object], done: Done) -> None:
        """Call `done` when this node has a client, or with the reason to refuse it. See `Peers.take_client`.

        Logins with one client id keep their order. Otherwise an attempt that the client gave up could close its next one.
        """
        if not self._cluster.has_lease:  # an earlier login may wait until the servers are back
            self._core.scheduler.call_soon(done, _no_lease())
            return
        waiting = self._logins.setdefault(login.client_id, deque())
        waiting.append(self._take_in_turn(login, claim, done))
        if len(waiting) == 1:
            _run(waiting[0])

    def _take_in_turn(self, login: Login, claim: Sequence[object], done: Done) -> Steps[None]:
        refusal = None
        rivals: list[str] = []
        try:
            while not login.is_abandoned and not (yield from self._try_to_take(login, claim, rivals)):
                pass
        except ProtocolError as error:
            refusal = error
        except Exception:  # later logins of this client must get their turn
            logger.exception("internal error", extra=about(client=login.client_id))
            refusal = ProtocolError("the session could not be loaded", ReasonCode.SERVER_UNAVAILABLE)
        waiting = self._logins[login.client_id]
        waiting.popleft()
        if waiting:
            self._core.scheduler.call_soon(_run, waiting[0])
        else:
            del self._logins[login.client_id]
        done(refusal)

    def _try_to_take(self, login: Login, claim: Sequence[object], rivals: list[str]) -> Steps[bool]:
        """`rivals` are nodes that have the client although nothing stored says so; this sets them for the next attempt."""
        cluster, client_id = self._cluster, login.client_id
        if not cluster.has_lease:
            raise _no_lease()
        last_node, revision = yield partial(cluster.find_client, client_id)
        asked, keys = {""}, _keys_of(client_id)
        # Meanwhile a third node may take over the sessions of the one that is asked.
        while nodes := {last_node, *rivals, *map(cluster.node_of, keys)} - asked:
            if login.is_abandoned:  # the client may have connected to that node since
                return False
            node = nodes.pop()
            asked.add(node)
            why = yield partial(self._ask, node, login, claim)
            if why:
                raise ownership.refusal(why)
        self._owning.add(client_id)
        is_owned = yield partial(cluster.own_client, client_id, revision)
        if is_owned is None:  # the store is full, and readers must still be able to connect
            rivals[:] = yield partial(cluster.search_client, client_id)
            is_owned = not rivals
        # Another node may have read the new key, and asked for the client, before the answer arrived here.
        is_taken = bool(is_owned) and client_id in self._owning
        self._owning.discard(client_id)
        if is_taken:
            self.released.pop(client_id, None)
            self._load_session(client_id)
        return is_taken

    def _ask(self, node: str, login: Login, claim: Sequence[object], done: Callable[..., None]) -> None:
        """Call `done` when a node has given up a client, or with the reason why it refuses."""
        self._cluster.take_client(
            node, login.client_id, done, ends_session=login.clean_start, claim=claim, refused=done
        )

    def logins(self) -> list[deque[Steps[None]]]:
        """Return the logins that run now, by client. Each queue becomes empty when they have ended."""
        return list(self._logins.values())

    def has_client(self, client_id: str) -> bool:
        """See `storage.interface.ClusterMember`."""
        return client_id in self._registry or client_id in self._owning

    def continue_session(self, client_id: str) -> None:
        """Load the session of a node that is gone, unless its client is at another node by now."""
        if client_id not in self.released and self._core.storage.keeps(_keys_of(client_id)[0]):
            self._load_session(client_id)

    def _load_session(self, client_id: str) -> None:
        session = None if client_id in self._registry else load_foreign_session(self._registry.groups, client_id)
        if session is None:
            return
        self._registry.add_offline(session)
        storage, (key, _) = self._core.storage, _keys_of(client_id)
        if not storage.keeps(key):
            self._core.store([(key, storage.meta.get(key))])  # it stays here, also if the login fails

    # Leaving.

    def release(self, client_id: str, *, ends_session: bool) -> None:
        """See `storage.interface.ClusterMember`."""
        registry = self._registry
        self._owning.discard(client_id)
        if (client := registry.clients.get(client_id)) is not None:
            serve(client, handle_last_packets, client)
        registry.dispatcher.buffer.flush()
        if (client := registry.clients.get(client_id)) is not None:
            serve(client, client.end, ReasonCode.SESSION_TAKEN_OVER)
            if ends_session or client_id not in registry:
                registry.wills.session_ended(client_id)
        self._give_up(client_id)
        self.released.pop(client_id, None)
        self.released[client_id] = self._core.clock.monotonic()

    def note_stored(self, client_id: str) -> None:
        """Note that another node has stored or ended the session of a client, or has stored its will."""
        self._give_up(client_id)
        if not self._is_kept(client_id):
            self.released.pop(client_id, None)

    def _give_up(self, client_id: str) -> None:
        """Forget a client that is connected to another node, or whose session has ended there.

        What is stored belongs to that node.
        """
        session, client = self._registry.get(client_id), self._registry.clients.get(client_id)
        self._registry.wills.resumed(client_id)
        if session is not None:
            session.give_up()
        if client is not None:
            client.leaves_will = True
            client.end(ReasonCode.SESSION_TAKEN_OVER)
        elif session is not None:
            self._registry.end_session(session, "the client connected to another node")
        self._registry.histories.pop(client_id.encode(), None)  # the other node continues it

    @property
    def has_moving_sessions(self) -> bool:
        """Whether this node has given up a session or will that no other one is known to have."""
        return any(map(self._is_kept, self.released))

    def _is_kept(self, client_id: str) -> bool:
        """Return whether the state says that this node has the session or the will of a client."""
        storage = self._core.storage
        return any(storage.meta.get(key) is not None and storage.keeps(key) for key in _keys_of(client_id))

    def check_released(self) -> None:
        """Take back the sessions and wills that no other node has continued, because one must end them in time."""
        released, now = self.released, self._core.clock.monotonic()
        for client_id in list(takewhile(lambda client_id: now - released[client_id] >= TAKEN_S, released)):
            del released[client_id]
            if self._is_kept(client_id):
                released[client_id] = now
                _run(self._take_back(client_id))

    def _take_back(self, client_id: str) -> Steps[None]:
        yield self._core.storage.when_current
        if not self._is_kept(client_id):
            return
        refusal = yield partial(self.take, Login(client_id, clean_start=False), ())
        if refusal is None and client_id not in self._registry.clients:  # after a refusal, the next check tries again
            wills, grace_s = self._registry.wills, self._core.settings.will_grace_ms / 1000
            wills.resumed(client_id)
            wills.connection_lost(client_id, self._registry.get(client_id), grace_s)
