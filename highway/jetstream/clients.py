"""The bucket `HW_clients`: the node that each client id has connected to last.

A node reads the key from the leader, has that node hand the client over, and then changes the key by revision. So of
several nodes that want a client at the same time, one gets it, and the others ask that one.

Keys expire, because many client ids are used only once. A stored session or will names its node by itself: that is the
one which wrote it. The keys of other clients are renewed while they are connected.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from highway.errors import StorageError
from highway.storage.interface import ClusterMember

from .bucket import Bucket, hashed
from .errors import MissingStreamError, RefusedError
from .node import Node

EXPIRY_S = 1800.0
RENEW_S = EXPIRY_S / 3
_RETRY_S = 0.2
_REQUESTS = 256  # at a time; with more, the last answers for a returning fleet would come too late
_RENEWED_AT_ONCE = 32


class ClientKeys:
    """The keys of all clients."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._bucket = Bucket(node.link, "HW_clients")
        self._requests = asyncio.Semaphore(_REQUESTS)
        # The revisions of the keys that a full store has kept this node from changing.
        self._refused: dict[str, int] = {}

    async def open(self) -> None:
        await self._bucket.create(self._node.replicas, EXPIRY_S)

    async def find(self, client_id: str) -> tuple[str, int]:
        """Return the node of a client or "", and the revision of its key. Wait until the servers answer."""
        async with self._requests:
            while True:
                with suppress(StorageError):
                    return await self._read(client_id)
                await asyncio.sleep(_RETRY_S)

    async def _read(self, client_id: str) -> tuple[str, int]:
        try:
            found = await self._bucket.get(hashed(client_id.encode()))
        except MissingStreamError:
            await self.open()
            raise
        return ("", 0) if found is None else (found.data.decode(), found.sequence)

    async def own(self, client_id: str, revision: int) -> bool | None:
        """Make this node that of a client; return False if the key must be read again, and None if the store is full."""
        try:
            async with self._requests:
                await self._bucket.put(hashed(client_id.encode()), self._node.node.encode(), revision)
        except RefusedError:
            self._refused[client_id] = revision
            return None
        except StorageError:
            await asyncio.sleep(_RETRY_S)
            return False
        self._refused.pop(client_id, None)
        return True

    async def store_refused(self, member: ClusterMember) -> None:
        """Change the keys that were refused, and give up the clients that another node has got meanwhile."""
        self._refused = {one: revision for one, revision in self._refused.items() if member.has_client(one)}
        refused = list(self._refused.items())
        for start in range(0, len(refused), _RENEWED_AT_ONCE):
            some = dict(refused[start : start + _RENEWED_AT_ONCE])
            await asyncio.gather(*(self._store_refused(member, *one) for one in some.items()))
            if some.keys() <= self._refused.keys():
                return  # the store is still full

    async def _store_refused(self, member: ClusterMember, client_id: str, refused_revision: int) -> None:
        node, revision = await self.find(client_id)
        if self._refused.get(client_id) != refused_revision or not member.has_client(client_id):
            return  # it has connected again, or has left
        if revision == refused_revision or node in ("", self._node.node):
            await self.own(client_id, revision)
        else:
            del self._refused[client_id]
            member.release(client_id, ends_session=False)

    async def renew(self, client_ids: Sequence[str]) -> None:
        """Keep the keys of some clients from expiring, unless they have moved."""
        for start in range(0, len(client_ids), _RENEWED_AT_ONCE):
            await asyncio.gather(*map(self._renew, client_ids[start : start + _RENEWED_AT_ONCE]))

    async def _renew(self, client_id: str) -> None:
        node, revision = await self.find(client_id)
        if node in ("", self._node.node):
            await self.own(client_id, revision)
