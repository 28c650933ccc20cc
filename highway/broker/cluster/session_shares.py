"""Keep the shares of the nodes even, so that the memory of each grows with its share of the sessions.

Clients even the shares out by themselves, because a session stays where it had its last connection. But a node that starts
has none, and the oldest node gets those of all that are gone. So after the members have changed, a node with too many
sessions has the others take some that are offline.
"""

from collections.abc import Callable
from itertools import islice

from highway.broker.connections.all_sessions import Sessions
from highway.broker.core import Core
from highway.errors import StorageError
from highway.storage import Cluster, Wish
from highway.stored_keys import WILL

from .handover import Handover

MIN_SURPLUS = 100  # fewer sessions aren't worth moving
_TOLERANCE = 1.1
_AT_ONCE = 200
_TAKE_S = 10.0


class SessionShares:
    """The sessions that this node has, compared with the others."""

    def __init__(self, cluster: Cluster, core: Core, sessions: Sessions, handover: Handover) -> None:
        self._cluster = cluster
        self._core = core
        self._sessions = sessions
        self._handover = handover
        self._may_be_uneven = self._is_moving = False
        cluster.handlers["share"] = self._share
        cluster.answer("take", self._take)

    def nodes_changed(self) -> None:
        self._may_be_uneven = True

    def check(self) -> None:
        """Begin to give sessions away if that may be due."""
        if self._may_be_uneven and not self._is_moving:
            self._may_be_uneven, self._is_moving = False, True
            self._cluster.start(self._even_out())

    async def _even_out(self) -> None:
        try:
            while await self._move_some():
                pass
        except StorageError:  # mostly a node is still starting
            self._may_be_uneven = True
        finally:
            self._is_moving = False

    async def _move_some(self) -> bool:
        """Have the node with the fewest sessions take some of this one; return whether more may have to move."""
        sessions, meta = self._sessions, self._core.storage.meta
        if len(sessions) < MIN_SURPLUS:
            return False
        shares = await self._cluster.ask_each("share", None)
        (least, node), mean = min(shares), sum(count for count, _ in shares) / len(shares)
        if len(sessions) - mean * _TOLERANCE < MIN_SURPLUS:
            return False
        # The delay of a will would begin again at the other node.
        movable = (
            client_id
            for client_id, session in sessions.items()
            if session.connection is None and meta.get(WILL + client_id.encode()) is None
        )
        some = list(islice(movable, min(_AT_ONCE, int(len(sessions) - mean), int(mean - least) + 1)))
        return bool(some and await self._cluster.call(node, "take", some, _TAKE_S))

    async def _share(self, _: None) -> list[int | str]:
        return [len(self._sessions), self._core.storage.node]

    def _take(self, client_ids: list[str], answer: Callable[[int], None]) -> None:
        """Take offline sessions from their node, and answer how many have arrived."""
        refusals: list[object] = []

        def ended(refusal: object) -> None:
            refusals.append(refusal)
            if len(refusals) == len(client_ids):
                answer(refusals.count(None))

        for client_id in client_ids:
            self._handover.take(Wish(client_id, is_for_offline=True), ended)
