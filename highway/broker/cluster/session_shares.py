"""Rebalance sessions between the nodes, so that they use similar amounts of memory.

A session stays at the node of its last connection, which normally spreads the sessions evenly. However, a new node has
no sessions, and the oldest node inherits those of every node that leaves. After a membership change, a node with too
many sessions therefore asks other nodes to take over some offline ones.
"""

from collections.abc import Callable

from highway.broker.connections.all_sessions import Sessions
from highway.broker.core import Core
from highway.errors import StorageError
from highway.foundations.stored_keys import WILL
from highway.foundations.turns import Turns
from highway.storage import Cluster, TakeoverRequest

from .handover import Handover

MIN_SURPLUS = 100  # fewer sessions aren't worth moving
_TOLERANCE = 1.1
_AT_ONCE = 200
_TAKE_S = 10.0


class SessionShares:
    """Hands surplus sessions to other nodes. Call `nodes_changed` on membership changes, and `check` periodically."""

    def __init__(self, cluster: Cluster, core: Core, sessions: Sessions, handover: Handover) -> None:
        self._cluster = cluster
        self._core = core
        self._sessions = sessions
        self._handover = handover
        self._may_be_uneven = self._is_running = False
        # The client ids that the current rebalancing hasn't looked at yet; None until it has found a surplus.
        self._candidates: list[str] | None = None
        cluster.handlers["share"] = self._share
        cluster.answer("take", self._take)

    @property
    def is_moving_sessions(self) -> bool:
        return self._candidates is not None

    def nodes_changed(self) -> None:
        self._may_be_uneven = True

    def check(self) -> None:
        """Start rebalancing if the membership has changed, unless rebalancing is already running."""
        if self._may_be_uneven and not self._is_running:
            self._may_be_uneven, self._is_running = False, True
            self._cluster.start(self._even_out())

    async def _even_out(self) -> None:
        try:
            while await self._move_some():
                pass
        except StorageError:  # usually another node is still starting; retry at the next check
            self._may_be_uneven = True
        finally:
            self._is_running = False
            self._candidates = None

    async def _move_some(self) -> bool:
        """Move a batch of offline sessions to the node with the fewest. Return whether any have moved."""
        sessions = self._sessions
        if len(sessions) < MIN_SURPLUS or self._core.peers.has_unloaded_sessions:  # `nodes_changed` follows a takeover
            return False
        shares = await self._cluster.ask_each("share", None)
        (least, node), mean = min(shares), sum(count for count, _ in shares) / len(shares)
        if len(sessions) - mean * _TOLERANCE < MIN_SURPLUS:
            return False
        some = await self._next_movable(min(_AT_ONCE, int(len(sessions) - mean), int(mean - least) + 1))
        return bool(some and await self._cluster.call(node, "take", some, _TAKE_S))

    async def _next_movable(self, count: int) -> list[str]:
        """Return up to `count` offline sessions that this rebalancing hasn't offered yet, the oldest first."""
        if self._candidates is None:
            self._candidates = list(reversed(self._sessions))
        candidates, meta, turns = self._candidates, self._core.storage.meta, Turns()
        found: list[str] = []
        while candidates and len(found) < count:
            client_id = candidates.pop()
            session = self._sessions.get(client_id)
            # Sessions with a pending will stay, because moving them would restart the will delay.
            if session is not None and session.connection is None and meta.get(WILL + client_id.encode()) is None:
                found.append(client_id)
            await turns.give_way()
        return found

    async def _share(self, _: None) -> list[int | str]:
        return [len(self._sessions), self._core.storage.node]

    def _take(self, client_ids: list[str], answer: Callable[[int], None]) -> None:
        """Take over offline sessions at another node's request, and answer with the number that have moved."""
        refusals: list[object] = []

        def ended(refusal: object) -> None:
            refusals.append(refusal)
            if len(refusals) == len(client_ids):
                answer(refusals.count(None))

        for client_id in client_ids:
            self._handover.take(TakeoverRequest(client_id, is_for_offline=True), ended)
