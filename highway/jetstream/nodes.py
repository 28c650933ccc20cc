"""Cluster membership and failure detection.

Each node keeps renewing a lease: a key that expires on the servers. An expired lease only tells other nodes when to
take over. Fencing makes the takeover safe: the servers reject all further appends of the old node, regardless of any
clock.

One key in `HW_owners` lists the nodes, oldest first. A node adds itself before storing anything. It is removed when
it stops or is fenced, and is then called *gone*. The oldest node takes over its clients (`orphans.py`).
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from highway.errors import DiskFullError, StorageError

from .bucket import Bucket
from .calls import Calls
from .errors import MissingStreamError, RefusedError
from .node import Node
from .owners import Owners

LEASES = "HW_leases"
LEASE_S = 15.0  # a lease must outlast the election of a new NATS leader, which takes up to 9 s
_STEADY_S = 8.0  # after an outage of the servers, the other nodes have this long to renew their leases
_MEMBERS = b"members"

_logger = logging.getLogger(__name__)


class Nodes:
    """One node's view of the membership. Call `join` once, and then `renew`, `refresh` and `check` periodically."""

    def __init__(self, node: Node, calls: Calls, owners: Owners, fence: Callable[[str], Awaitable[None]]) -> None:
        self._node = node
        self._own = node.node
        self._calls = calls
        self.prepare: Callable[[], Awaitable[None]] | None = None  # called after each membership change
        self.on_prepared: Callable[[], None] = lambda: None
        # Set while this node can't join the cluster or take over clients, because the NATS servers refuse its writes
        # (usually for lack of space).
        self.refusal: StorageError | None = None
        self._owners = owners
        self._has_joined = False
        # The nodes that have left the cluster. This node has read everything that they stored.
        self._gone: set[str] = set()
        # The nodes that the next `refresh` looks up in the node list, to see whether they have left; may include this
        # node.
        self._seen: set[str] = set()
        self._oldest = ""
        self.revision = 0  # the version of the cluster's node list that this node last processed
        self._prepared = 0  # the last version of the node list for which `prepare` has finished
        self._is_preparing = self._is_refreshing = False
        self._fence = fence
        self._leases = Bucket(node.link, LEASES)
        # Monotonic time of the last lease renewal that the servers answered, even if they refused it.
        self._renewed_at = math.inf
        # Monotonic time since which every lease renewal has succeeded; infinity after a failure.
        self._steady_since = math.inf

    def is_gone(self, node: str) -> bool:
        """Return whether a node has left the cluster. An unknown node counts as present until the next `refresh`."""
        if node not in self._gone:
            self._seen.add(node)
        return node in self._gone

    async def gone_among(self, nodes: set[str]) -> set[str]:
        """Return those of `nodes` that have left the cluster. All of them must have joined before this call."""
        self._seen |= nodes
        await self.refresh()
        return nodes & self._gone

    def keeper(self, node: str) -> str:
        """Return the node that is responsible for the data of `node`. If `node` has left, that is the oldest node."""
        return self._oldest if self.is_gone(node) else node

    def _members(self) -> list[str]:
        return (self._owners.get(_MEMBERS) or b"").decode().split()

    def others(self) -> list[str]:
        """Return the other nodes of the cluster, as last seen by this node."""
        return [node for node in self._members() if node != self._own]

    @property
    def is_oldest(self) -> bool:
        return self._members()[:1] == [self._own]

    @property
    def is_changing(self) -> bool:
        """Whether a node has come or gone since the last `refresh`."""
        return self.revision != self._owners.revision(_MEMBERS)

    def view(self) -> int:
        """Return the version of the cluster's node list.

        Return 0 if this node is still joining, or hasn't finished processing the latest version.
        """
        if self.is_changing:
            self.refresh_soon()
            return 0
        return self.revision if self._has_joined and self._prepared == self.revision else 0

    def refresh_soon(self) -> None:
        async def refresh() -> None:
            with suppress(StorageError):
                await self.refresh()
            self._is_refreshing = False

        if not self._is_refreshing and not self._node.is_closed:  # after the close, nobody would stop the task
            self._is_refreshing = True
            self._node.start(refresh())

    async def refresh(self) -> None:
        """Read the membership, and start taking over from nodes that have left."""
        await self._read_members()
        if self._node.has_started and self._prepared != self.revision and not self._is_preparing:
            self._node.start(self._try_to_prepare())

    async def _try_to_prepare(self) -> None:
        with suppress(StorageError):  # the next `refresh` tries again
            await self._prepare()

    async def _prepare(self) -> None:
        if self._is_preparing or not self._has_joined or self.prepare is None:
            return
        self._is_preparing = True
        try:
            while (revision := self.revision) != self._prepared:
                await self.prepare()
                self._prepared, self.refusal = revision, None
                self.on_prepared()
        except (RefusedError, DiskFullError) as error:
            self._refuse(error)
        finally:
            self._is_preparing = False

    def _refuse(self, error: StorageError) -> None:
        self.refusal = DiskFullError(f"this node can't take clients: {error.detail}", error.hint)

    async def _read_members(self) -> None:
        seen = self._seen - {self._own}  # copy first, so that a node that joins during the read isn't considered gone
        await self._owners.refresh()
        members, revision = self._members(), self._owners.revision(_MEMBERS)
        gone = seen.difference(members)
        if not gone and revision == self.revision:
            return
        if self._has_joined and self._own not in members:
            self._node.expelled("another node has taken over from this one")
        await self._node.read_streams()
        if revision >= self.revision:  # don't overwrite the newer result of a concurrent call
            self.revision, self._oldest = revision, next(iter(members), "")
            self._gone = (self._gone | gone).difference(members)
            self._seen = (self._seen - gone).union(members)

    async def _change_members(self, removed: Collection[str] = (), added: Collection[str] = ()) -> None:
        while True:
            before = self._members()
            members = [node for node in dict.fromkeys([*before, *added]) if node not in removed]
            # The newline prevents an empty value, which would delete the key.
            value = " ".join(members).encode() + b"\n"
            if members == before or await self._owners.put(_MEMBERS, value, self._owners.revision(_MEMBERS)):
                return

    async def online(self) -> list[str]:
        """Return the other nodes that may be connected to NATS. This works even before the state is loaded."""
        nodes = set(self.others())
        with suppress(MissingStreamError):
            nodes |= await self._leases.keys() - {self._own}
        answers = await asyncio.gather(*map(self._calls.may_be_online, nodes))
        return [node for node, is_online in zip(nodes, answers, strict=True) if is_online]

    async def join(self, failed: Collection[str], *, waits_for_takeover: bool = True) -> None:
        """Join the cluster. If all other nodes are offline, take over from them without waiting for their leases.

        The nodes in `failed` are earlier attempts of this process to start, and are removed at once too.
        Without `waits_for_takeover`, that takeover begins at the first `refresh` after the start, as in a running node.
        """
        await self._calls.listen(self._own)
        await self._leases.create(self._node.replicas, LEASE_S)
        await self.renew()
        known = self.others()
        dead = [node for node in known if node in failed] if await self.online() else known
        try:
            for node in dead:
                await self._fence(node)
        except RefusedError:  # the store is full; start anyway, so that the operator can trim a log
            dead = []
        await self._enter(dead)
        self._seen |= self._node.meta.writers().union(known)
        await self.refresh()
        if waits_for_takeover or not self.is_oldest:  # the logins at all nodes wait for a further node's `_prepare`
            await self._prepare()

    async def _enter(self, dead: Collection[str] = ()) -> None:
        try:
            await self._change_members(dead, [self._own])
        except RefusedError as error:  # the periodic `check` will try to join again
            self._refuse(error)
        else:
            self._has_joined = True

    async def leave(self) -> None:
        """Leave the cluster, so that other nodes can take over at once. All appends must be stored first."""
        self._has_joined = False
        self._node.is_closed = True
        await self._change_members([self._own])

    @property
    def has_lease(self) -> bool:
        return time.monotonic() - self._renewed_at < LEASE_S

    async def renew(self) -> None:
        """Renew the lease of this node."""
        now = time.monotonic()
        since = min(now, self._steady_since) if self.has_lease else now
        try:
            await self._leases.put(self._own, b"online")
        except RefusedError:
            # The NATS servers are full, so no node can renew its lease. Keep serving subscribers, and don't treat the
            # other nodes as dead.
            since = math.inf
        except StorageError:
            self._steady_since = math.inf
            await self._leases.create(self._node.replicas, LEASE_S)  # the bucket may have been deleted
            raise
        self._renewed_at, self._steady_since = now, since

    async def check(self) -> None:
        """Take over from the nodes whose lease has expired. If this node couldn't join earlier, try again first."""
        if not self._has_joined and not self._node.is_closed:
            await self._enter()
        # List the nodes before the leases. Otherwise, a node that joins in between would seem to have no lease.
        others = self.others()
        if others and self.has_lease and time.monotonic() - self._steady_since >= _STEADY_S:
            leased = await self._leases.keys()
            for node in others:
                if node not in leased and self._own in leased:
                    await self.expel(node, "its lease has expired")

    async def expel(self, node: str, why: str) -> None:
        """Fence a node, and remove it from the cluster. Raises RefusedError if the NATS servers are full."""
        _logger.warning("taking over from another node, because %s: node=%s", why, node)
        await self._fence(node)
        await self._change_members([node])
        await self.refresh()
