"""Let only one request at a time change the stored users, also in a cluster.

Otherwise two requests could answer with different secrets for one new user, of which only one is stored. And a rotation
could bring back a user that is being removed.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

from highway.callbacks import result_of
from highway.errors import StorageError
from highway.storage import Cluster, Durability

from .api import Api
from .problems import Problem

_TASK = "=users"  # no bridge or sink can have this name
_CLAIM_S = 25.0  # longer than the lease of a node that has died during a change
_RETRY_S = 0.1


@asynccontextmanager
async def changing_users(api: Api) -> AsyncIterator[None]:
    """Begin the block when all earlier changes are known here. End it when its own are durable, and known everywhere."""
    storage = api.broker.core.storage
    async with api.users_lock, _among_nodes(storage.cluster, api.users_lock):
        yield
        try:
            await result_of(partial(storage.after, Durability.SAFE))
        except StorageError as error:
            why = f"the change is in effect, but a restart may undo it, so repeat it later: {error}"
            raise Problem(503, "storage error", why) from error


@asynccontextmanager
async def _among_nodes(cluster: Cluster | None, lock: asyncio.Lock) -> AsyncIterator[None]:
    if cluster is None:
        yield
        return
    try:
        deadline = time.monotonic() + _CLAIM_S
        while not await cluster.claim(_TASK):  # it also reads what the last holder has stored
            if time.monotonic() > deadline:
                raise Problem(503, "another node is busy", "another node is changing users; try again")
            await asyncio.sleep(_RETRY_S)
        yield
        # A node that doesn't answer learns the change from the servers, like any other.
        await result_of(partial(cluster.ask_any, "catch_up", None))
    finally:
        try:
            await cluster.resign(_TASK)
        except StorageError:
            cluster.start(_resign_later(cluster, lock))


async def _resign_later(cluster: Cluster, lock: asyncio.Lock) -> None:
    """Let other nodes change users again, as soon as the servers answer."""
    while True:
        await asyncio.sleep(1)
        with suppress(StorageError):
            async with lock:
                await cluster.resign(_TASK)
            return
