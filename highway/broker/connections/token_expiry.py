"""Disconnect each client when the token or the certificate of its login expires. Its session stays.

An expiry is a time of the wall clock, which may be set at any moment. So one timer looks at that clock every
second, and only while such a client is connected.
"""

import logging

from highway.broker.core import Core, serve
from highway.broker.turns import TimerHandle
from highway.clock import END_OF_TIME_MS
from highway.foundations.coroutines import run
from highway.foundations.log_lines import about
from highway.mqtt import ReasonCode

from .client import Client

logger = logging.getLogger("highway.broker")

_LOOK_S = 1.0


class TokenExpiry:
    """The connected clients that have logged in with a token or a certificate."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._clients: dict[int, set[Client]] = {}  # by the Unix time of the expiry
        self._earliest_ms = END_OF_TIME_MS  # no token expires before this time
        self._timer: TimerHandle | None = None

    def add(self, client: Client, expires_ms: int) -> None:
        self._clients.setdefault(expires_ms, set()).add(client)
        self._earliest_ms = min(self._earliest_ms, expires_ms)
        if self._timer is None:
            self._look_later()

    def remove(self, client: Client, expires_ms: int) -> None:
        clients = self._clients.get(expires_ms)
        if clients is not None:
            clients.discard(client)
            if not clients:
                del self._clients[expires_ms]

    def _look_later(self) -> None:
        left_s = (self._earliest_ms - self._core.clock.now_ms()) / 1000
        self._timer = self._core.scheduler.call_later(max(0, min(left_s, _LOOK_S)), self._look)

    def _look(self) -> None:
        now_ms, expired = self._core.clock.now_ms(), list[Client]()
        if now_ms >= self._earliest_ms:
            for expires_ms in [one for one in self._clients if one <= now_ms]:
                expired += self._clients.pop(expires_ms)
            self._earliest_ms = min(self._clients, default=END_OF_TIME_MS)
        self._timer = None
        if self._clients:
            self._look_later()
        run(self._core.for_each(expired, _end))


def _end(client: Client) -> None:
    if client.recipient is not None:
        why = f"the {'certificate' if client.identity.claims is None else 'token'} has expired"
        logger.info("closed: %s", why, extra=about(client=client.client_id, user=client.identity.user))
        serve(client, client.end, ReasonCode.MAXIMUM_CONNECT_TIME, why)
