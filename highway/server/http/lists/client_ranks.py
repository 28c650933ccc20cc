"""Select and order one node's sessions for the list of clients, quickly however many there are.

A request asks `health.census` for a count, and waits briefly for it. In a large fleet, it ranks by the counts so far.

Owner: the event loop.
"""

from collections.abc import Callable
from typing import Any, TypedDict

from highway.broker import Broker
from highway.broker.operations.administration import is_catching_up, user_of
from highway.broker.sessions.session import Session
from highway.foundations.turns import Turns, first_in_order, in_turns
from highway.server.health.census import Census, Depth

from .name_order import name_key

ORDERS = ("waiting", "client", "user", "since")
STATES = ("all", "connected", "offline", "behind")
WAIT_S = 0.25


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


def _searched_text(session: Session) -> str:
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
        selected = await self.select(state, question["search"])
        key = self._key(sort)
        first = await first_in_order(selected, key, question["count"], is_reversed=question["is_reversed"])
        ranks = [list(key(session)) async for session in in_turns(first)]
        return {"total": len(selected), "complete": is_complete, "first": ranks}

    async def select(self, state: str, search: str) -> list[Session]:
        """Return the sessions that have one of the STATES, and contain the casefolded text `search`."""
        sessions = await self._behind() if state == "behind" else self._broker.sessions.values()
        is_connected = {"connected": True, "offline": False}.get(state)
        selected: list[Session] = []
        async for part in Turns().parts_of(sessions):
            in_state = (
                part if is_connected is None else [one for one in part if (one.connection is not None) == is_connected]
            )
            selected += [one for one in in_state if search in _searched_text(one)] if search else in_state
        return selected

    async def _behind(self) -> list[Session]:
        sessions = self._broker.sessions
        stuck = [one.client_id for one in sessions.stuck.current() if one.client_id not in self._counts]
        # Each session is looked up just before its examination, because it may end between two turns.
        return [
            session
            async for client_id in in_turns([*self._counts, *stuck])
            if (session := sessions.get(client_id)) is not None and self._is_behind(session)
        ]

    def _is_behind(self, session: Session) -> bool:
        """Return whether more waits for a session than the live messages on their way, or the backlog of its group."""
        if session.inflight.stuck_id:
            return True
        if session.client_id not in self._counts:
            return False
        if session.connection is None:
            return any(reader.subscriptions for reader in session.subscriptions.readers)
        return is_catching_up(session)

    def _key(self, sort: str) -> Callable[[Session], tuple[int | str, str]]:
        """Return the function for the sort keys. They consist of JSON values, so that nodes can exchange them."""
        keys: dict[str, Callable[[Session], tuple[int | str, str]]] = {
            "waiting": lambda session: (-self._counts.get(session.client_id, 0), session.client_id),
            "client": lambda session: (name_key(session.client_id), session.client_id),
            "user": lambda session: (user_of(session) or "", session.client_id),
            "since": lambda session: (-session.since_ms, session.client_id),
        }
        return keys[sort]
