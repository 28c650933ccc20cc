"""End the sessions of stored users that are about to be removed, at all nodes of a cluster."""

import asyncio
from collections.abc import Awaitable, Collection
from contextlib import suppress
from functools import partial

from highway.broker import Broker
from highway.broker.logs.counting import Waiting, total
from highway.broker.operations.user_removal import end_sessions_of
from highway.errors import StorageError
from highway.foundations.coroutines import run
from highway.storage_access.callbacks import result_of

END_SESSIONS = "end sessions of users"  # the name of the nodes' handler
_END_S = 3.0


async def end_sessions_everywhere(broker: Broker, users: Collection[str]) -> Waiting:
    """End the sessions of users that are about to be removed, and return the messages that waited there.

    A node that doesn't answer in time isn't counted. Its sessions end when it learns of the removal, or at the node that
    takes them over.
    """
    if not users:
        return Waiting()
    cluster, names = broker.core.storage.cluster, list(users)
    if cluster is None:
        return Waiting(*await end_own_sessions(broker, names))

    async def count(call: Awaitable[tuple[int, bool]]) -> Waiting:
        with suppress(StorageError, TimeoutError):
            async with asyncio.timeout(_END_S):
                return Waiting(*await call)
        return Waiting()

    calls = [cluster.call(node, END_SESSIONS, names, _END_S) for node in cluster.others()]
    return total(await asyncio.gather(*map(count, [end_own_sessions(broker, names), *calls])))


async def end_own_sessions(broker: Broker, users: list[str]) -> tuple[int, bool]:
    """Do this node's part of `end_sessions_everywhere`, and return the members of `Waiting`."""
    dropped: Waiting = await result_of(partial(run, end_sessions_of(broker, set(users))))
    return dropped.messages, dropped.is_upper_bound
