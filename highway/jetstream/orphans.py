"""Take over the clients of nodes that have left the cluster.

Only the oldest node does this. It remains the oldest until it leaves, so two nodes never take over at once. Until the
takeover has finished, logins of unknown clients must retry, because their sessions may still be loading.
`highway/broker/cluster/session_shares.py` rebalances the sessions afterwards.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from highway.errors import StorageError

from .client_copy import ClientCopy, delete_copy, nodes_with_copy, read_clients
from .clients import Clients
from .format import in_chunks
from .node import Node
from .nodes import Nodes
from .streams import Streams
from .upgrades import earlier_clients

_AT_ONCE = 500  # clients that are stored in one turn of the event loop


class Orphans:
    """Takes over the clients of nodes that have left the cluster.

    Whenever a node joins or leaves, `adopt` must finish before this node accepts new clients.
    """

    def __init__(self, node: Node, streams: Streams, nodes: Nodes, clients: Clients, copy: ClientCopy) -> None:
        self._node = node
        self._streams = streams
        self._nodes = nodes
        self._clients = clients
        self._copy = copy

    async def adopt(self) -> None:
        """If this node is the oldest, take over the clients of all nodes that have left. Raises StorageError."""
        if not self._copy.exists:
            await self._copy.update()
        if not self._nodes.is_oldest:
            return
        node = self._node
        gone = await self._nodes.gone_among(await nodes_with_copy(node.link))
        found: dict[bytes, dict[bytes, bytes]] = {}
        if gone:
            await self._clients.wait_for_arrivals()
            found = await read_clients(node, gone, self._read_streams)
        earlier = earlier_clients(node.meta)
        orphans = [item for item in (earlier | found).items() if item[0] not in node.meta.clients]
        for start in range(0, len(orphans), _AT_ONCE):
            self._clients.store(dict(orphans[start : start + _AT_ONCE]))
            await asyncio.sleep(0)
        deletions = [(key, None) for keys in earlier.values() for key in keys]
        for chunk in in_chunks(deletions, node.link.max_message_bytes // 2):
            self._streams.state.add(shared=chunk)
        if gone:
            self._node.start(self._delete_copies(gone, node.number))

    async def _read_streams(self) -> Mapping[str, int]:
        await self._node.read_streams()
        return self._streams.sequences()

    async def _delete_copies(self, nodes: set[str], number: int) -> None:
        """Delete the checkpoints of `nodes`, whose clients this node has taken over.

        First wait until the takeover is stored. `number` is the takeover's last append.

        A failed deletion is harmless. Any node that reads a leftover checkpoint also replays the later appends, which
        show that the clients have moved.
        """
        await self._streams.state.wait_for(number)
        with suppress(StorageError):
            for node in nodes:
                await delete_copy(self._node.link, node)
