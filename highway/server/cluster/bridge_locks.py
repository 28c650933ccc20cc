"""The bridges and sinks of a cluster: each runs on the node that locks it first. Owner: the event loop."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from highway.broker import Broker
from highway.config.forwarders.bridges import BridgeSection
from highway.config.forwarders.sinks import SinkSection
from highway.errors import StorageError
from highway.forwarding.forwarder import TICK_S, Forwarder
from highway.server.bridges import Bridges
from highway.storage import Cluster
from highway.tasks import stop_tasks

# The timeout for releasing locks. Without it, a node that can't reach NATS would keep waiting, and not notice that its
# lease has expired.
_UNLOCK_S = 5.0
_ASK_S = 2.0
_HAS_NAME = "has bridge or sink"


class ClusterBridges(Bridges):
    """The bridges and sinks that this node runs."""

    def __init__(self, cluster: Cluster, broker: Broker, data_name: str, *, is_isolated: bool = False) -> None:
        super().__init__(broker, data_name, is_isolated=is_isolated)
        self._cluster = cluster
        # All configured bridges and sinks, including those that other nodes run.
        self._sections: Mapping[str, BridgeSection | SinkSection] = {}
        # Bridge or sink name -> the commit time at which this node loaded its current configuration.
        self._loaded_ms: dict[str, int] = {}
        self._locked: set[str] = set()
        # The bridges and sinks that this node has tried to lock. An attempt may have succeeded even though the reply was
        # lost, so it must still be released.
        self._asked: set[str] = set()
        # Prevents a reload from locking a bridge or sink while its lock is being released.
        self._asking = asyncio.Lock()
        self._locker: asyncio.Task[None] | None = None
        cluster.handlers[_HAS_NAME] = self._has_name

    async def _apply(self, sections: Mapping[str, BridgeSection | SinkSection]) -> None:
        now_ms = self._broker.core.storage.time.now_ms()
        self._loaded_ms = {
            name: self._loaded_ms[name] if (name, section) in self._sections.items() else now_ms
            for name, section in sections.items()
        }
        self._sections = sections
        if sections:
            await self._lock_wanted()
            if self._locker is None:
                self._locker = self._tasks.keep("lock the bridges and sinks", self._keep_locking)
        await self._start_and_stop()

    def _new(self, name: str, section: BridgeSection | SinkSection) -> Forwarder:
        forwarder = super()._new(name, section)
        # Apply newly added topic filters from the time at which the configuration was loaded. This node may have
        # accepted matching messages since then, while waiting for a dead node's lease to expire.
        if name in self._loaded_ms:  # the name is missing if a reload has just removed this bridge or sink
            forwarder.positions.start_added_filters(self._loaded_ms[name])
        return forwarder

    def _wanted(self) -> set[str]:
        """Return the names to lock: those of the file that weren't renamed, and the old names that they wait for."""
        names = self._sections.keys() - self.renames.by_old_name().keys()
        return names | {old for old, new in self.renames.incomplete().items() if new in names & self._locked}

    def _has_stopped(self, name: str) -> bool:
        return name in self._locked

    async def is_at_other_node(self, name: str) -> bool:
        # The lock can't tell, because it outlives a killed node. A node that doesn't answer counts as lacking the name.
        calls = [self._cluster.call(node, _HAS_NAME, name, _ASK_S) for node in self._cluster.others()]
        return any(answer is True for answer in await asyncio.gather(*calls, return_exceptions=True))

    async def _not_elsewhere(self, names: set[str]) -> set[str]:
        if not names or self._locker is None or not self._cluster.has_lease:
            return names
        await self._lock_wanted()  # their node may just have left
        return names & self._locked

    async def _has_name(self, name: str) -> bool:
        return name in self._sections

    async def _lock_wanted(self) -> None:
        """Lock the bridges and sinks that no other node runs."""
        async with self._asking:
            with suppress(StorageError):  # `_keep_locking` retries periodically
                await self._lock_each(self._wanted() - self._locked)
                await self._lock_each(self._wanted() - self._locked - self._sections.keys())  # their old names

    async def _lock_each(self, names: set[str]) -> None:
        for name in names:
            self._asked.add(name)
            if await self._cluster.try_lock(name):
                self._locked.add(name)

    async def _unlock_removed(self) -> None:
        """Release the locks on bridges and sinks that a reload has removed here, so that other nodes can run them."""
        async with self._asking:
            removed = self._asked - self._wanted() - self.by_name.keys()
            self._locked -= removed
            with suppress(StorageError, TimeoutError):  # `_keep_locking` retries periodically
                async with asyncio.timeout(_UNLOCK_S):
                    for name in removed:
                        await self._cluster.unlock(name)
                        self._asked.discard(name)

    async def _keep_locking(self) -> None:
        while True:
            await asyncio.sleep(TICK_S)
            if self._cluster.has_lease:
                await self._lock_wanted()
            else:  # this node's lease has expired, so another node is about to take over its bridges and sinks
                self._locked.clear()
                self.lapses += 1
            await self._start_and_stop()
            # Other nodes change the descriptions of the bridges that they run.
            self._broker.core.links.load(name for name, one in self._sections.items() if isinstance(one, BridgeSection))
            await self._unlock_removed()

    async def _start_and_stop(self) -> None:
        async with self._changing:
            # A new name must not start before the old one has stopped, and stored its last positions.
            waiting = {new for old, new in self.renames.incomplete().items() if not self._has_stopped(old)}
            names = self._locked - self.renames.by_old_name().keys() - (waiting - self.by_name.keys())
            await self._run_only({name: one for name, one in self._sections.items() if name in names})

    async def close(self) -> None:
        if self._locker is not None:
            async with self._changing:  # take the lock, so that the task isn't cancelled while it closes a bridge
                await stop_tasks(self._locker)
        await super().close()
