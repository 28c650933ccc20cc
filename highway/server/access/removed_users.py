"""End what waits for a user name, at all nodes of a cluster: its sessions, and the commands in its mailboxes."""

import asyncio
from collections.abc import Awaitable, Collection
from contextlib import suppress
from functools import partial

from highway.broker import Broker
from highway.broker.logs.counting import Waiting, total
from highway.broker.mailboxes.addresses import Address
from highway.broker.mailboxes.mailboxes import mailboxes_of
from highway.broker.operations.user_removal import end_sessions_of
from highway.config.access import AuthSettings
from highway.errors import HighwayError, StorageError
from highway.foundations.coroutines import run
from highway.storage_access.callbacks import result_of

END_SESSIONS = "end sessions of users"  # the name of the nodes' handler
_END_S = 3.0
_INSIST_S = 25.0  # longer than the lease of a silent node
_ASK_AGAIN_S = 0.5


async def clear_names(broker: Broker, auth: AuthSettings, users: list[str]) -> Waiting:
    """End the sessions and commands of names that get new owners, and return what is dropped.

    Raises HighwayError if a node stays silent, because a new owner could later resume a session there.
    """
    cluster = broker.core.storage.cluster
    if cluster is None:
        return await clear_removed(broker, auth, users)
    try:
        async with asyncio.timeout(_INSIST_S):
            while (counts := await result_of(partial(cluster.collect, END_SESSIONS, users))) is None:  # noqa: ASYNC110
                await asyncio.sleep(_ASK_AGAIN_S)
    except TimeoutError as error:
        why = (
            f"the name {users[0]!r} has a new owner, but a node that doesn't answer may have the former one's sessions"
        )
        raise HighwayError(why, "try again when that node is back, or has been taken over") from error
    return total([*(Waiting(*count) for count in counts), await _withdraw_commands(broker, auth, users)])


async def clear_removed(broker: Broker, auth: AuthSettings, users: Collection[str]) -> Waiting:
    """Like `clear_names`, for stored users that are about to be removed. A silent node must not delay that."""
    return total([await _end_sessions_everywhere(broker, users), await _withdraw_commands(broker, auth, users)])


async def _withdraw_commands(broker: Broker, auth: AuthSettings, users: Collection[str]) -> Waiting:
    """A mailbox with `%c` belongs to a user only if `use_username_as_clientid` reserves that id."""
    kinds = (True, False) if any(access.names_clients for access in auth.listeners.values()) else (True,)
    addresses = {Address(is_user, user.encode()) for user in users for is_user in kinds}
    return Waiting(await result_of(partial(run, mailboxes_of(broker.core).withdraw_for(addresses))))


async def _end_sessions_everywhere(broker: Broker, users: Collection[str]) -> Waiting:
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
    """Do this node's part of ending the users' sessions, and return the members of `Waiting`."""
    dropped: Waiting = await result_of(partial(run, end_sessions_of(broker, set(users))))
    return dropped.messages, dropped.is_upper_bound
