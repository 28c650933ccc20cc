"""Find one user's sessions without looking at all sessions."""

from collections.abc import Mapping

from highway.broker.lookups import STEP_ITEMS
from highway.broker.sessions.session import Session
from highway.broker.small_mappings import NO_ITEMS, with_item, without


class UserIndex:
    """The client ids of the sessions, by their owner and by their last client's user name.

    It takes about 100 bytes for each user, so `Sessions` has one only after an operator has asked for a user.
    """

    def __init__(self, sessions: Mapping[str, Session]) -> None:
        self._sessions = sessions
        self._unlisted = list(sessions)
        self._by_name: dict[str, Mapping[str, None]] = {}

    def build_step(self) -> bool:
        """List some of the sessions that are older than the index; return whether more are left."""
        for client_id in self._unlisted[-STEP_ITEMS:]:
            if (session := self._sessions.get(client_id)) is not None:
                self.add(session)
        del self._unlisted[-STEP_ITEMS:]
        return bool(self._unlisted)

    def client_ids(self, user: str) -> list[str]:
        """Return the client ids of a user. They are complete once `build_step` has returned False."""
        return list(self._by_name.get(user, ()))

    def add(self, session: Session) -> None:
        for name in filter(None, (session.owner, session.user)):
            self._by_name[name] = with_item(self._by_name.get(name, NO_ITEMS), session.client_id, None)

    def remove(self, session: Session) -> None:
        """Remove a session that has ended, or whose names are about to change."""
        for name in filter(None, (session.owner, session.user)):
            if without(self._by_name.get(name, NO_ITEMS), session.client_id) is NO_ITEMS:
                self._by_name.pop(name, None)
