"""Select and order one node's sessions for the list of clients, quickly however many there are.

Counting the waiting messages of 100,000 sessions takes seconds. Each request therefore counts for a limited time,
continuing where the last one has stopped, and ranks the other sessions by their earlier counts. At a smaller site,
each request counts them all. Nothing is counted while nobody asks.

Owner: the event loop.
"""

from collections.abc import Callable
from typing import Any, TypedDict

from highway.broker import Broker
from highway.broker.operations.administration import user_of
from highway.broker.operations.lag import session_lag, waiting_for
from highway.broker.sessions.session import Session
from highway.turns import Turns, in_turns

from .name_order import first_in_order, name_key

ORDERS = ("waiting", "client", "user", "since")
STATES = ("all", "connected", "offline", "behind")
COUNT_S = 0.25
_FORGET_S = 60.0  # after this time without a request, the counts are too old to rank by
_STEP_SESSIONS = 500


class Question(TypedDict):
    """Asks for the first `count` sessions that have a state, and contain the casefolded text `search`."""

    state: str
    search: str
    sort: str
    is_reversed: bool
    count: int


class Ranks(TypedDict):
    """The first of the `total` selected sessions, each as [sort key, client id]."""

    total: int
    complete: bool
    first: list[list[Any]]


def searched_text(session: Session) -> str:
    """Return the names that a search looks at, casefolded and one per line."""
    peer = "" if session.connection is None else session.connection.link.peer
    return f"{session.client_id}\n{user_of(session) or ''}\n{peer}".casefold()


class ClientRanks:
    """Ranks the sessions of this node."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._due: list[str] = []  # the client ids that this round has yet to count
        # Counts above 0 by client id, from this round and the one before. A new round drops those of ended sessions.
        self._counts: dict[str, int] = {}
        self._earlier: dict[str, int] = {}
        self._has_counted_all = False
        self._asked_at = float("-inf")

    async def first(self, question: Question) -> Ranks:
        """Return the first of the sessions that a question selects."""
        state, sort = question["state"], question["sort"]
        needs_counts = sort == "waiting" or state == "behind"
        if needs_counts:
            await self._count_some()
        selected = await self._select(state, question["search"])
        key = self._key(sort)
        first = await first_in_order(selected, key, question["count"], is_reversed=question["is_reversed"])
        ranks = [list(key(session)) async for session in in_turns(first)]
        return {"total": len(selected), "complete": self._has_counted_all or not needs_counts, "first": ranks}

    def note(self, client_id: str, waiting: int) -> None:
        """Remember the number of messages that wait for a session."""
        self._earlier.pop(client_id, None)
        if waiting:
            self._counts[client_id] = waiting
        else:
            self._counts.pop(client_id, None)

    def _waiting(self, client_id: str) -> int:
        return self._counts.get(client_id) or self._earlier.get(client_id, 0)

    async def _count_some(self) -> None:
        sessions, monotonic = self._broker.sessions, self._broker.core.clock.monotonic
        if monotonic() - self._asked_at > _FORGET_S:
            self._due, self._counts, self._has_counted_all = [], {}, False
        self._asked_at = began = monotonic()
        if not self._due:
            self._due = list(sessions)
            self._earlier, self._counts = self._counts, {}
        turns = Turns()
        while self._due:
            if (session := sessions.get(self._due.pop())) is not None:
                self.note(session.client_id, waiting_for(session, session_lag(session)))
            await turns.give_way()
            if self._due and monotonic() - began >= COUNT_S:
                return
        self._has_counted_all = True

    async def _select(self, state: str, search: str) -> list[Session]:
        has_state: Callable[[Session], bool] | None = {
            "connected": lambda session: session.connection is not None,
            "offline": lambda session: session.connection is None,
            "behind": self._is_behind,
        }.get(state)
        sessions = list(self._broker.sessions.values())
        selected: list[Session] = []
        async for at in in_turns(range(0, len(sessions), _STEP_SESSIONS)):
            step = sessions[at : at + _STEP_SESSIONS]
            if has_state is not None:
                step = list(filter(has_state, step))
            selected += [session for session in step if search in searched_text(session)] if search else step
        return selected

    def _is_behind(self, session: Session) -> bool:
        """Return whether more waits for a session than the live messages on their way, or the backlog of its group."""
        if session.inflight.stuck_id:
            return True
        if not self._waiting(session.client_id):
            return False
        if session.connection is None:
            return any(reader.subscriptions for reader in session.subscriptions.readers)
        return any(not cursor.live for cursor in session.subscriptions.cursors())

    def _key(self, sort: str) -> Callable[[Session], tuple[int | str, str]]:
        """Return the function for the sort keys. They consist of JSON values, so that nodes can exchange them."""
        keys: dict[str, Callable[[Session], tuple[int | str, str]]] = {
            "waiting": lambda session: (-self._waiting(session.client_id), session.client_id),
            "client": lambda session: (name_key(session.client_id), session.client_id),
            "user": lambda session: (user_of(session) or "", session.client_id),
            "since": lambda session: (-session.since_ms, session.client_id),
        }
        return keys[sort]
