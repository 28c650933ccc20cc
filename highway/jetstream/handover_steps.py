"""The steps of a hand-over that version 0.2.0 has exported, for programs written against it.

The broker uses none of them. They all rest on `Clients.take`, which does a whole hand-over.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from highway.errors import StorageError
from highway.storage.interface import Arrival, Wish

from .client_keys import is_client_key
from .clients import Clients
from .node import Node
from .nodes import Nodes


class ReleasedSteps:
    """A part of `NatsCluster`. `storage.interface.Cluster` describes the methods."""

    _node: Node
    clients: Clients
    nodes: Nodes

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
