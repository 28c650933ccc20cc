"""Compatibility with earlier releases: migrate their stored data, and keep the methods that they exported.

Up to release 0.2.0, client keys were part of the shared state. The oldest node takes over those clients in the same way
as the clients of a dead node. The bucket `HW_clients`, which mapped clients to nodes, is deleted.

Release 0.1.0 kept membership and group claims in the state, under the prefix `c/`. They are now in the bucket
`HW_owners`. That release also left failed compare-and-set updates in the stream, which must be skipped during replay.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from highway.errors import StorageError
from highway.foundations.stored_keys import COMPARED
from highway.storage.interface import Arrival, Wish
from highway.storage.upgrades import content_of, version_of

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
    """Return whether a state change is a failed compare-and-set update of release 0.1.0."""
    return key.startswith(COMPARED) and value is not None and version_of(value) != version_of(state.get(key)) + 1


def earlier_nodes(state: State) -> set[str]:
    """Return the nodes of release 0.1.0 that may still be running."""
    keepers = {key.removeprefix(_NODES): content_of(value) for key, value in state.items(_NODES)}
    return {node.decode() for node, keeper in keepers.items() if node == keeper}


def read_groups(state: State, owners: Owners) -> None:
    """Make the group claims of release 0.1.0 readable through `owners`, without writing to the bucket."""
    for key, value in state.items(_GROUPS):
        owners.assume(key, content_of(value))


async def move_groups(state: State, owners: Owners) -> list[Put]:
    """Copy old group claims to the bucket, and return the changes that delete the old keys. Safe to repeat."""
    for key, value in state.items(_GROUPS):
        await owners.put(key, content_of(value), 0)
    return [(key, None) for prefix in (_NODES, _GROUPS) for key, _ in state.items(prefix)]


def earlier_clients(state: State) -> dict[bytes, dict[bytes, bytes]]:
    """Return the client keys that releases up to 0.2.0 left in the shared state, by client id."""
    clients = ClientKeys()
    clients.put((key, value) for key, (_, value) in state.values() if is_client_key(key))
    return clients


async def delete_client_bucket(link: Link) -> None:
    """Delete the bucket `HW_clients`, which only release 0.2.0 used."""
    with suppress(MissingStreamError):
        await link.request("STREAM.DELETE.KV_HW_clients")


class ReleasedSteps:
    """A mixin for `NatsCluster` with the handover methods that release 0.2.0 exported. The broker doesn't use them.

    `storage.interface.Cluster` describes the methods. Those that move a client delegate to `Clients.take`.
    """

    _node: Node
    # Typed as Any, because importing `Clients` and `Nodes` would create an import cycle.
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
