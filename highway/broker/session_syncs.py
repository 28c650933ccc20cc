"""Wait until changes of sessions are durable, with one write and one callback for all sessions of a turn."""

from collections.abc import Callable
from functools import partial

from highway.errors import DiskFullError, StorageError
from highway.foundations.coroutines import answer_to, run, wait_for
from highway.storage import Durability, Engine

from .turns import Scheduler

STORE_RETRY_S = 1.0

type Puts = list[tuple[bytes, bytes | None]]
"""Changes of the stored state: keys with their new values, or None to delete a key."""


class SessionSyncs:
    """Combines the sync requests from one turn of the event loop into one write."""

    def __init__(self, storage: Engine, scheduler: Scheduler, store: Callable[[Puts, Durability], None]) -> None:
        self._storage = storage
        self._scheduler = scheduler
        self._store = store
        self._changes: dict[Callable[[], Puts], None] = {}
        self._callbacks: list[Callable[[], None]] = []

    def request(self, done: Callable[[], None], changes: Callable[[], Puts] = list) -> None:
        """Call `changes` in the next turn of the event loop, and store the key-value changes that it returns.

        `done` is called once these and all earlier changes are durable. While the disk is full, the sync is retried.
        After any other storage error, `done` is never called.
        """
        if not self._callbacks:
            run(self._sync())
        self._callbacks.append(done)
        self._changes[changes] = None

    async def _sync(self) -> None:
        await wait_for(self._scheduler.call_soon)  # wait for the other requests of this turn
        requested, self._changes = self._changes, {}
        callbacks, self._callbacks = self._callbacks, []
        self._store([put for changes in requested for put in changes()], Durability.SAFE)

        when_synced = partial(self._storage.after, Durability.SAFE)
        error: StorageError | None = await answer_to(when_synced)
        while isinstance(error, DiskFullError):
            await wait_for(partial(self._scheduler.call_later, STORE_RETRY_S))
            error = await answer_to(when_synced)
        if error is None:
            for callback in callbacks:
                callback()
