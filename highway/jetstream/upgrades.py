"""What only earlier releases need: move what they stored in other places, and keep the methods that they exported.

Up to version 0.2.0, the keys of clients were part of the shared state. They move to the oldest node, like those of a node
that is gone. The bucket `HW_clients`, which named the node of each client, is deleted.

Version 0.1.0 kept nodes and groups in the state, under keys with the prefix `c/`; they move to the bucket `HW_owners`. Its
stream also has the changes that came too late: those whose version doesn't follow the last one.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from highway.errors import StorageError
from highway.storage.interface import Arrival, Wish
from highway.storage.upgrades import content_of, version_of
from highway.stored_keys import COMPARED

from .client_keys import ClientKeys, is_client_key
from .errors import MissingStreamError
from .format import Put
from .link import Link
from .node import Node
from .owners import Owners
from .state import State

_NODES = COMPARED + b"node\0"
_GROUPS = COMPARED + b"group\0"


def came_too_late(state: State, key: bytes, value: bytes | None) -> bool:
    """Return whether a put in a stream had no effect."""
    return key.startswith(COMPARED) and value is not None and version_of(value) != version_of(state.get(key)) + 1


def earlier_nodes(state: State) -> set[str]:
    """Return the nodes of that version which may still run."""
    keepers = {key.removeprefix(_NODES): content_of(value) for key, value in state.items(_NODES)}
    return {node.decode() for node, keeper in keepers.items() if node == keeper}


def read_groups(state: State, owners: Owners) -> None:
    """Show the claims of groups that aren't moved yet as values of the bucket."""
    for key, value in state.items(_GROUPS):
        owners.assume(key, content_of(value))


async def move_groups(state: State, owners: Owners) -> list[Put]:
    """Copy the claims of groups to the bucket; return the puts that delete the old keys. This can be repeated."""
    for key, value in state.items(_GROUPS):
        await owners.put(key, content_of(value), 0)
    return [(key, None) for prefix in (_NODES, _GROUPS) for key, _ in state.items(prefix)]


def earlier_clients(state: State) -> dict[bytes, dict[bytes, bytes]]:
    """Return the clients whose keys are in the shared state, with these keys."""
    clients = ClientKeys()
    clients.put((key, value) for key, (_, value) in state.values() if is_client_key(key))
    return clients


async def delete_client_bucket(link: Link) -> None:
    """Delete what only the running nodes of version 0.2.0 needed."""
    with suppress(MissingStreamError):
        await link.request("STREAM.DELETE.KV_HW_clients")


class ReleasedSteps:
    """The steps of a hand-over that 0.2.0 exported, as a part of `NatsCluster`. The broker uses none of them.

    They rest on `Clients.take`, which does a whole hand-over. `storage.interface.Cluster` describes the methods.
    """

    _node: Node
    # The modules of `Clients` and `Nodes` depend on this one, so it can't import these types.
    clients: Any
    nodes: Any

    def node_of(self, key: bytes) -> str:
        meta = self._node.meta
        keeper = "" if is_client_key(key) or meta.get(key) is None else self.nodes.keeper(meta.writer_of(key))
        return "" if keeper == self._node.node else keeper

    async def _has_client(self, client_id: str) -> str:
        return self._node.node if self.clients.has(client_id) else ""

    def search_client(self, client_id: str, done: Callable[[list[str]], None]) -> None:
        async def search() -> None:
            with suppress(StorageError):
                await self.nodes.refresh()
            done([node for node in await self._node.ask_others("has_client", client_id) if node])

        self._node.start(search())

    def find_client(self, client_id: str, done: Callable[[tuple[str, int]], None]) -> None:
        self.search_client(client_id, lambda nodes: done((next(iter(nodes), ""), 0)))

    def own_client(self, client_id: str, revision: int, done: Callable[[bool | None], None]) -> None:  # noqa: ARG002
        self.clients.take(Wish(client_id), lambda arrival: done(None if arrival.error else arrival.is_here))

    def take_client(self, node: str, client_id: str, done: Callable[[], None], *, ends_session: bool) -> None:  # noqa: ARG002
        async def take() -> None:
            arrivals: asyncio.Queue[Arrival] = asyncio.Queue()
            while True:
                self.clients.take(Wish(client_id, ends_session), arrivals.put_nowait)
                if (arrival := await arrivals.get()).is_here:
                    break
                await asyncio.sleep(bool(arrival.error))
            done()

        self._node.start(take())
