"""Disconnect the clients of a stored user once their secret has ended.

While a fleet switches to new secrets, each login changes a user. So the changes of half a second share one pass over
the clients.
"""

import heapq
from collections.abc import Callable, Iterable

from highway.broker.core import Core
from highway.foundations.coroutines import run

from .client import Client
from .connected_clients import ConnectedClients

_LOOK_S = 0.5


class OldSecrets:
    """The users whose secrets have changed, and the deadlines of the old secrets that clients have logged in with."""

    def __init__(self, core: Core, clients: ConnectedClients, check: Callable[[Client], None]) -> None:
        """`check` disconnects a client whose login has ended."""
        self._core = core
        self._clients = clients
        self._check = check
        self._changed: set[str] = set()
        self._deadlines: list[tuple[int, str]] = []  # a heap of (Unix time, user)
        self._in_heap: set[tuple[int, str]] = set()  # a device may log in many times before its deadline
        self._is_looking = False

    def note_changed(self, users: Iterable[str]) -> None:
        """Check the clients of these users soon."""
        self._changed.update(users)
        self._look_later()

    def note_deadline(self, client: Client) -> None:
        """Check a stored user's client again when its secret expires."""
        user, kept = client.identity.owner, client.identity.kept_password
        if user is None or kept is None or kept.fits is not None:  # a user's newest secret has no deadline
            return
        deadline_ms = self._core.stored_users.deadline_of(user, kept.password)
        if deadline_ms is not None and (deadline_ms, user) not in self._in_heap:
            self._in_heap.add((deadline_ms, user))
            heapq.heappush(self._deadlines, (deadline_ms, user))
            self._look_later()

    def _look_later(self) -> None:
        if not self._is_looking and (self._changed or self._deadlines):
            self._is_looking = True
            self._core.scheduler.call_later(_LOOK_S, self._look)  # a longer timer would miss a step of the clock

    def _look(self) -> None:
        users, self._changed, self._is_looking = self._changed, set(), False
        now_ms = self._core.clock.now_ms()
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            due = heapq.heappop(self._deadlines)
            self._in_heap.remove(due)
            users.add(due[1])
        self._look_later()
        if users:
            clients = [one for one in self._clients.values() if one.identity.is_stored and one.identity.owner in users]
            run(self._core.for_each(clients, self._examine))

    def _examine(self, client: Client) -> None:
        self._check(client)
        if client.recipient is not None:
            self.note_deadline(client)
