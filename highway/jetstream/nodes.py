"""Which nodes are online, and which one keeps the sessions and wills of the clients of a node that is gone.

Each node renews a lease, a key that the servers delete after some time. Leases only say when to take over. What makes
that safe is the fence: afterwards the servers store nothing more from the old node, whatever its clock says.

One key of `HW_owners` lists the members of the cluster, the oldest first. A node adds itself before it stores anything,
and is removed when it has stopped or is fenced. The oldest member keeps what former ones have stored.
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from highway.errors import StorageError

from .bucket import Bucket
from .calls import Calls
from .errors import MissingStreamError, RefusedError
from .node import Node
from .owners import Owners
from .upgrading import earlier_nodes

LEASES = "HW_leases"
LEASE_S = 15.0  # the servers need up to 9 s to notice that a leader is gone and to elect another one
_STEADY_S = 8.0  # after an outage of the servers, the other nodes have this long to renew their leases
_TELL_S = 2.0
_MEMBERS = b"members"

_logger = logging.getLogger(__name__)


class Nodes:
    """All nodes that have stored something, as one of them sees them."""

    def __init__(
        self,
        node: Node,
        calls: Calls,
        owners: Owners,
        fence: Callable[[str], Awaitable[None]],
        read_streams: Callable[[], Awaitable[None]],
    ) -> None:
        self._node = node
        self._own = node.node
        self._calls = calls
        self.on_gone: Callable[[], None] = lambda: None
        self._owners = owners
        self._read_streams = read_streams
        self._has_joined = False
        self._gone: set[str] = set()  # former members; this node has read all that they have stored
        self._seen: set[str] = set()  # all other nodes that this one has heard of
        self._oldest = ""
        self._revision = 0  # of the list of members that these three follow
        self._fence = fence
        self._leases = Bucket(node.link, LEASES)
        self._renewed_at = math.inf  # monotonic time at which the last successful renewal was sent
        self._steady_since = math.inf  # no renewal has failed since then

    def is_gone(self, node: str) -> bool:
        """Return whether a node stores nothing more. An unknown one may be new: the next `refresh` finds that out."""
        if node not in self._gone:
            self._seen.add(node)
        return node in self._gone

    def keeper(self, node: str) -> str:
        """Return the node that keeps what a node has stored; "" if there is none."""
        return self._oldest if self.is_gone(node) else node

    def _members(self) -> list[str]:
        return (self._owners.get(_MEMBERS) or b"").decode().split()

    def others(self) -> list[str]:
        """Return the other nodes that aren't known to be gone."""
        return [node for node in self._members() if node != self._own]

    @property
    def is_oldest(self) -> bool:
        return self._members()[:1] == [self._own]

    @property
    def is_changing(self) -> bool:
        """Whether a node has come or gone since the last `refresh`."""
        return self._revision != self._owners.revision(_MEMBERS)

    async def refresh(self) -> None:
        """Find out which nodes are gone."""
        seen = self._seen - {self._own}  # these had joined before the list is read
        await self._owners.refresh()
        members, revision = self._members(), self._owners.revision(_MEMBERS)
        gone = seen.difference(members)
        if not gone and revision == self._revision:
            return
        if self._has_joined and self._own not in members:
            self._node.expelled("another node has taken over from this one")
        await self._read_streams()
        if revision >= self._revision:  # otherwise a later call was faster
            self._revision, self._oldest = revision, next(iter(members), "")
            self._gone = (self._gone | gone).difference(members)
            self._seen = (self._seen - gone).union(members)
            self.on_gone()

    async def _change_members(self, removed: Collection[str] = (), added: Collection[str] = ()) -> None:
        while True:
            before = self._members()
            members = [node for node in dict.fromkeys([*before, *added]) if node not in removed]
            value = " ".join(members).encode() + b"\n"  # an empty one would delete the key
            if members == before or await self._owners.put(_MEMBERS, value, self._owners.revision(_MEMBERS)):
                return

    async def online(self) -> list[str]:
        """Return the other nodes that may be connected to the servers, also before the state is read."""
        nodes = earlier_nodes(self._node.meta).union(self.others())
        with suppress(MissingStreamError):
            nodes |= await self._leases.keys() - {self._own}
        answers = await asyncio.gather(*map(self._calls.may_be_online, nodes))
        return [node for node, is_online in zip(nodes, answers, strict=True) if is_online]

    async def join(self) -> None:
        """Make this node known, and take over from the others at once if none of them is online."""
        self._calls.handlers["expel"] = self._be_expelled
        await self._calls.listen(self._own)
        await self._leases.create(self._node.replicas, LEASE_S)
        await self.renew()
        known = self.others()
        dead = [] if await self.online() else known
        for node in dead:
            await self._fence(node)
        await self._enter(dead)
        self._seen |= self._node.meta.writers().union(known)
        await self.refresh()

    async def _enter(self, dead: Collection[str] = ()) -> None:
        with suppress(RefusedError):  # readers are served while the store is full, and `check` tries again
            await self._change_members(dead, [self._own])
            self._has_joined = True

    async def leave(self) -> None:
        """Let the other nodes take over at once. Everything else of this node must be stored."""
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
        except RefusedError:  # with a full store no node has a lease, and readers are still served
            since = math.inf
        except StorageError:
            self._steady_since = math.inf
            await self._leases.create(self._node.replicas, LEASE_S)  # it may have been deleted
            raise
        self._renewed_at, self._steady_since = now, since

    async def check(self) -> None:
        """Take over from the nodes whose lease has expired."""
        if not self._has_joined and not self._node.is_closed:
            await self._enter()
        others = self.others()  # before the leases are read, because a node gets its lease before it is known
        if others and self.has_lease and time.monotonic() - self._steady_since >= _STEADY_S:
            leased = await self._leases.keys()
            for node in others:
                if node not in leased and self._own in leased:
                    await self.expel(node, "its lease has expired")

    async def expel(self, node: str, why: str) -> None:
        """Fence a node, and remove it from the members."""
        _logger.warning("taking over from another node, because %s: node=%s", why, node)
        await self._fence(node)
        try:
            await self._change_members([node])
        except RefusedError:
            # Readers must be able to move while the store is full. It has no space for a fence either, so the node is
            # told to drop its appends before the servers accept them again.
            with suppress(StorageError):
                await self._calls.call(node, "expel", None, _TELL_S)
        await self.refresh()

    async def _be_expelled(self, _: None) -> None:
        self._node.expelled("another node has taken over from this one")
