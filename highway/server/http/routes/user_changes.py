"""Let only one request at a time change the stored users, even across the nodes of a cluster.

Otherwise two requests could answer with different secrets for one new user, of which only one is stored. And a rotation
could bring back a user that is being removed.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

from highway.errors import StorageError
from highway.server.http.api import Api
from highway.server.http.problems import Problem
from highway.storage import Cluster, Durability
from highway.storage_access.callbacks import result_of

from .cluster_locks import unlock

_TASK = "=users"  # the name of the cluster-wide claim; no bridge or sink can have this name
_LOCK_S = 25.0  # how long to wait for the claim; longer than the lease of a node that has died during a change
_RETRY_S = 0.1
_CONFIRM_S = 25.0  # how long to wait for the other nodes; longer than the lease of a silent one
_ASK_AGAIN_S = 0.5


@asynccontextmanager
async def changing_users(api: Api, *, insists: bool = True) -> AsyncIterator[None]:
    """Serialise a change of the stored users across requests and nodes.

    The `with` block starts once this node has loaded all earlier changes. On exit, wait until the block's changes are
    durable, and in effect at all nodes. Without `insists`, silent nodes are skipped: an answer that has the only copy
    of new secrets must not be late, or fail.
    """
    storage = api.broker.core.storage
    async with api.users_lock, _among_nodes(storage.cluster, api.users_lock, insists=insists):
        yield
        try:
            await result_of(partial(storage.after, Durability.SAFE))
        except StorageError as error:
            why = f"the change is in effect, but a restart may undo it, so repeat it later: {error}"
            raise Problem(503, "storage error", why) from error


@asynccontextmanager
async def _among_nodes(cluster: Cluster | None, lock: asyncio.Lock, *, insists: bool = True) -> AsyncIterator[None]:
    if cluster is None:
        yield
        return
    try:
        deadline = time.monotonic() + _LOCK_S
        while not await cluster.try_lock(_TASK):  # taking the lock also loads the previous holder's changes
            if time.monotonic() > deadline:
                raise Problem(503, "another node is busy", "another node is changing users; try again")
            await asyncio.sleep(_RETRY_S)
        yield
        if insists:
            await _confirm(cluster)
        else:
            await result_of(partial(cluster.ask_any, "catch_up", None))
    finally:
        await unlock(cluster, _TASK, lock)


async def _confirm(cluster: Cluster) -> None:
    """Wait until each node has applied the change, or has left the cluster. Raises Problem.

    A silent node may still have connections. When it continues, it would deliver by the former permissions.
    """
    try:
        async with asyncio.timeout(_CONFIRM_S):
            while await result_of(partial(cluster.collect, "catch_up", None)) is None:  # noqa: ASYNC110
                await asyncio.sleep(_ASK_AGAIN_S)
    except TimeoutError as error:
        why = "the change is stored, but a node that doesn't answer may not have applied it; repeat it later"
        raise Problem(503, "a node is silent", why) from error
