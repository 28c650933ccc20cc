"""Release a cluster-wide lock that a node has taken for one of its requests."""

import asyncio
from contextlib import suppress

from highway.errors import StorageError
from highway.storage import Cluster


async def unlock(cluster: Cluster, task: str, lock: asyncio.Lock) -> None:
    """Release `task` now, or as soon as the NATS servers answer. Requests hold `lock` while they need `task`."""
    try:
        await cluster.unlock(task)
    except StorageError:
        cluster.start(_unlock_later(cluster, task, lock))


async def _unlock_later(cluster: Cluster, task: str, lock: asyncio.Lock) -> None:
    while True:
        await asyncio.sleep(1)
        with suppress(StorageError):
            async with lock:
                await cluster.unlock(task)
            return
