"""Select and order one node's sessions for the list of clients, quickly however many there are.

A request asks `health.census` for a count, and waits briefly for it. In a large fleet, it ranks by the counts so far.

Owner: the event loop.
"""

from collections.abc import Callable
from typing import Any, TypedDict

from highway.broker import Broker
from highway.broker.operations.administration import user_of
from highway.broker.sessions.session import Session
from highway.foundations.turns import in_turns
from highway.server.health.census import Census, Depth

from .name_order import first_in_order, name_key

ORDERS = ("waiting", "client", "user", "since")
STATES = ("all", "connected", "offline", "behind")
WAIT_S = 0.25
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

    def __init__(self, broker: Broker, census: Census) -> None:
        self._broker = broker
        self._census = census
        self._counts = census.waiting

    async def first(self, question: Question) -> Ranks:
        """Return the first of the sessions that a question selects."""
        state, sort = question["state"], question["sort"]
        needs_counts = sort == "waiting" or state == "behind"
        if needs_counts:
            await self._census.count(Depth.ALL, WAIT_S)
        is_complete = self._census.has_counted_all or not needs_counts
        selected = await self._select(state, question["search"])
        key = self._key(sort)
        first = await first_in_order(selected, key, question["count"], is_reversed=question["is_reversed"])
        ranks = [list(key(session)) async for session in in_turns(first)]
        return {"total": len(selected), "complete": is_complete, "first": ranks}

    async def _select(self, state: str, search: str) -> list[Session]:
        has_state: Callable[[Session], bool] | None = {
            "connected": lambda session: session.connection is not None,
            "offline": lambda session: session.connection is None,
            "behind": self._is_behind,
        }.get(state)
        sessions = self._broker.sessions
        if state == "behind":  # usually few of the sessions
            client_ids = list(self._counts.keys() | {session.client_id for session in sessions.stuck.current()})
            candidates = [session async for one in in_turns(client_ids) if (session := sessions.get(one)) is not None]
        else:
            candidates = list(sessions.values())
        selected: list[Session] = []
        async for at in in_turns(range(0, len(candidates), _STEP_SESSIONS)):
            step = candidates[at : at + _STEP_SESSIONS]
            if has_state is not None:
                step = list(filter(has_state, step))
            selected += [session for session in step if search in searched_text(session)] if search else step
        return selected

    def _is_behind(self, session: Session) -> bool:
        """Return whether more waits for a session than the live messages on their way, or the backlog of its group."""
        if session.inflight.stuck_id:
            return True
        if session.client_id not in self._counts:
            return False
        if session.connection is None:
            return any(reader.subscriptions for reader in session.subscriptions.readers)
        return any(not cursor.live for cursor in session.subscriptions.cursors())

    def _key(self, sort: str) -> Callable[[Session], tuple[int | str, str]]:
        """Return the function for the sort keys. They consist of JSON values, so that nodes can exchange them."""
        keys: dict[str, Callable[[Session], tuple[int | str, str]]] = {
            "waiting": lambda session: (-self._counts.get(session.client_id, 0), session.client_id),
            "client": lambda session: (name_key(session.client_id), session.client_id),
            "user": lambda session: (user_of(session) or "", session.client_id),
            "since": lambda session: (-session.since_ms, session.client_id),
        }
        return keys[sort]
