"""End the connections and sessions of stored users that were removed."""

from collections.abc import Collection, Container
from typing import TYPE_CHECKING

from highway.broker.core import Core
from highway.broker.sessions.session import Session

from .all_sessions import Sessions
from .connected_clients import ConnectedClients

if TYPE_CHECKING:
    from .admission import Admission

_REMOVED_S = 600.0  # much longer than it takes to notice a dead node, and to take over its sessions


class RemovedUsers:
    """Goes through all clients and sessions, in many turns of the event loop."""

    def __init__(self, core: Core, admission: Admission, sessions: Sessions, clients: ConnectedClients) -> None:
        self._core = core
        self._admission = admission
        self._sessions = sessions
        self._clients = clients
        # In a cluster: when each stored user was removed, on the monotonic clock.
        self._removed_at: dict[str, float] = {}

    async def disconnect(self, users: Collection[str]) -> None:
        """Disconnect the clients of stored users that were removed, and end the sessions that they still have."""
        clients = [one for one in self._clients.values() if one.identity.owner in users and one.identity.is_stored]
        await self._core.for_each(clients, self._admission.check_login)
        if self._core.storage.is_shared:
            now_s = self._core.clock.monotonic()
            self._removed_at = {user: at_s for user, at_s in self._removed_at.items() if now_s - at_s < _REMOVED_S}
            self._removed_at |= dict.fromkeys(users, now_s)
        await self._core.peers.wait_for_sessions()
        await self._end_sessions_of(users)

    async def end_inherited_sessions(self) -> None:
        """End the sessions of recently removed users. Call it after taking over those of a node that missed the removal."""
        if self._removed_at:
            await self._end_sessions_of(self._removed_at)

    async def _end_sessions_of(self, users: Container[str]) -> None:
        await self._core.for_each([one for one in self._sessions.values() if one.owner in users], self._end_if_removed)

    def _end_if_removed(self, session: Session) -> None:
        """End a removed user's session, unless it belongs to a namesake with a certificate or in a password file."""
        if session.by_password and not self._admission.authenticator.may_know(session.owner or "", by_password=True):
            self._admission.end_with_user(session)
