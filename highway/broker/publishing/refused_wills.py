"""The wills that are due, but that the storage has refused, usually because the disk is full.

They are published before the storage accepts any other message, which might say that their device is online. A
reconnect under the same id cancels such a will. So does a new id of the same user with an identical will, because a
device with changing ids leaves one at each attempt. `left_wills` explains the *signature* that identical wills share.
"""

import logging
from collections.abc import Callable

from highway.broker.core import Core
from highway.broker.turns import TimerHandle
from highway.errors import StorageError
from highway.foundations.coroutines import run
from highway.foundations.log_lines import about

logger = logging.getLogger("highway.broker")

_RETRY_S = 10  # for a refusal whose end the storage doesn't announce, as in a cluster


class RefusedWills:
    """The client ids whose wills wait for the storage. `publish` makes another attempt, and must `remove` the id."""

    def __init__(self, core: Core, publish: Callable[[str], None]) -> None:
        self.waiting: dict[str, bytes] = {}  # client id -> signature, oldest first
        self._core = core
        self._publish = publish
        self._by_signature: dict[bytes, dict[str, None]] = {}
        self._logged: set[type[StorageError]] = set()  # the kinds of refusal since wills began to wait
        self._timer: TimerHandle | None = None
        self._is_closed = False
        core.storage.watch_for_space(self._publish_all)

    def add(self, client_id: str, signature: bytes, error: StorageError) -> bool:
        """Let a will wait; return False if too many do."""
        core, subject = self._core, about(client=client_id)
        if len(self.waiting) >= core.settings.max_connections + core.settings.max_sessions:
            what = "will dropped: as many wait as limits.max_connections and limits.max_sessions allow together: %s"
            logger.error(what, error, extra=subject)
            return False
        self.waiting[client_id] = signature
        self._by_signature.setdefault(signature, {})[client_id] = None
        if type(error) not in self._logged:
            self._logged.add(type(error))
            logger.error("will could not be stored; it waits, and so may others: %s", error, extra=subject)
        if self._timer is None:
            self._timer = core.scheduler.call_later(_RETRY_S, self._retry)
        return True

    def remove(self, client_id: str) -> None:
        signature = self.waiting.pop(client_id)
        del self._by_signature[signature][client_id]
        if not self._by_signature[signature]:
            del self._by_signature[signature]

    def newest_with(self, signature: bytes) -> str | None:
        """Return the client id of the newest waiting will with a signature."""
        return next(reversed(self._by_signature.get(signature, {})), None)

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _publish_all(self) -> None:
        """Publish all waiting wills in this turn, so that no other message precedes them."""
        for client_id in list(self.waiting):
            self._publish_if_waiting(client_id)

    def _retry(self) -> None:
        core = self._core
        if not self.waiting:
            self._timer = None
            self._logged.clear()
            return
        self._timer = core.scheduler.call_later(_RETRY_S, self._retry)
        if core.storage.fault is None:
            run(core.for_each(list(self.waiting), self._publish_if_waiting))

    def _publish_if_waiting(self, client_id: str) -> None:
        if client_id in self.waiting and not self._is_closed:
            with self._core.tasks.reporting("publish wills"):
                self._publish(client_id)
