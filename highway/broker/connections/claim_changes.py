"""Apply changes of stored claims to the sessions of their users.

One request can change 10,000 users, so the work is spread over turns of the event loop. Another node's request arrives in
many parts, which share a pass over the sessions. An index by user would avoid that pass, but cost every login time
and memory.
"""

from collections.abc import Callable, Iterable

from highway.broker.core import Core
from highway.broker.sessions.session import Session
from highway.foundations.coroutines import run, wait_for

from .all_sessions import Sessions


class ClaimChanges:
    """The users whose changed claims have yet to be applied."""

    def __init__(self, core: Core, sessions: Sessions, apply: Callable[[Session], None]) -> None:
        self._core = core
        self._sessions = sessions
        self._apply = apply
        self._users: set[str] = set()
        self._is_applying = False
        self._waiting: list[Callable[[], None]] = []

    def note(self, users: Iterable[str]) -> None:
        """Begin to apply the current claims of stored users that were created, changed or removed."""
        if not self._core.settings.stored_claims:
            return
        self._users.update(users)
        if self._users and not self._is_applying:
            self._is_applying = True
            run(self._apply_all())

    def when_applied(self, done: Callable[[], None]) -> None:
        """Call `done` once all noted changes are in effect at this node."""
        if self._is_applying:
            self._waiting.append(done)
        else:
            done()

    async def _apply_all(self) -> None:
        try:
            await wait_for(self._core.scheduler.call_soon)  # the storage engine may be in the middle of a change
            while self._users:
                users, self._users = self._users, set()
                affected = [session for session in self._sessions.values() if session.owner in users]
                await self._core.for_each(affected, self._apply)
        finally:
            self._is_applying = False  # otherwise one failure would block all later changes
        waiting, self._waiting = self._waiting, []
        for done in waiting:
            done()
