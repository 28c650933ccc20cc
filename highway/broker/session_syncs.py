"""Wait until changes of sessions are durable, with one write and one callback for all sessions of a turn."""

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from highway.errors import DiskFullError, StorageError
from highway.storage import Durability, Engine

from .turns import Scheduler

STORE_RETRY_S = 1.0

Puts: TypeAlias = "list[tuple[bytes, bytes | None]]"
"""Changes of the stored state: keys with their new values, or None to delete a key."""


class SessionSyncs:
    """The requests of the current turn of the event loop."""

    def __init__(self, storage: Engine, scheduler: Scheduler, store: Callable[[Puts, Durability], None]) -> None:
        self._storage = storage
        self._scheduler = scheduler
        self._store = store
        self._changes: dict[Callable[[], Puts], None] = {}
        self._callbacks: list[Callable[[], None]] = []

    def request(self, done: Callable[[], None], changes: Callable[[], Puts] = list) -> None:
        """Store what `changes` returns in the next turn, and call `done` when that and all earlier changes are durable.

        With a full disk this may take long, and with a failed disk it never happens.
        """
        if not self._callbacks:
            self._scheduler.call_soon(self._write)
        self._callbacks.append(done)
        self._changes[changes] = None

    def _write(self) -> None:
        requested, self._changes = self._changes, {}
        callbacks, self._callbacks = self._callbacks, []
        self._store([put for changes in requested for put in changes()], Durability.SAFE)
        self._wait(callbacks)

    def _wait(self, callbacks: list[Callable[[], None]]) -> None:
        self._storage.after(Durability.SAFE, partial(self._synced, callbacks))

    def _synced(self, callbacks: list[Callable[[], None]], error: StorageError | None) -> None:
        if error is None:
            for callback in callbacks:
                callback()
        elif isinstance(error, DiskFullError):
            self._scheduler.call_later(STORE_RETRY_S, self._wait, callbacks)
