"""Open the source and the target of a migration, and wait for the target's writes."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from functools import partial
from pathlib import Path

from highway.broker.history_logs import is_history_log
from highway.clock import SystemClock
from highway.config import Settings
from highway.config.topics.history import FRAME_BYTES
from highway.errors import StorageError
from highway.server.engines import (
    check_migration,
    check_mounts,
    close_storage,
    jetstream_engine,
    location_of,
    open_storage,
)
from highway.storage import DISK, Durability, Engine, LogSettings, Storage
from highway.storage.backup.protection import is_backup
from highway.storage.checking.directory_view import is_data_directory
from highway.storage.disk.directory_lock import locked, locked_without_file
from highway.storage.disk.filesystem import read_only
from highway.storage.disk.layout import Layout
from highway.storage.settings import StorageSettings
from highway.storage_access.callbacks import result_of

_JOURNAL_BYTES = 8 << 20  # keep journal files small, because they are preallocated even for a tiny copy
_CACHE_BYTES = 4 << 20  # each batch is read only once
_NEVER_MS = 1 << 62


def in_directory(settings: Settings, directory: Path) -> Settings:
    """Return a cluster node's settings, changed to use the embedded engine in `directory`."""
    storage = replace(settings.storage, engine="embedded", reserve_bytes=0, journal_file_bytes=_JOURNAL_BYTES)
    return replace(settings, data_dir=directory, storage=storage)


@asynccontextmanager
async def open_cluster(cluster: Settings, *, with_clients: bool) -> AsyncIterator[Engine]:
    """Open a cluster, whose nodes may be running, without changing it. Raises StorageError."""
    async with open_to_read(cluster, may_run=True, with_clients=with_clients) as engine:
        if engine is None:
            raise StorageError(f"{location_of(cluster)} has no messages and no sessions", "check storage.servers")
        check_migration(engine)
        yield engine


@asynccontextmanager
async def open_to_read(
    settings: Settings, *, may_run: bool = False, with_clients: bool = True, erasure: str = ""
) -> AsyncIterator[Engine | None]:
    """Open a data directory or cluster read-only. Yield None if it holds no data.

    Raises StorageError if a broker is using the storage, or an erasure whose name isn't `erasure`. `may_run` allows a
    cluster's nodes to be running.
    """
    clock, directory = SystemClock(), settings.data_dir
    if settings.storage.engine == "jetstream":
        kind = jetstream_engine()
        engine = await kind.open_unused(
            settings.storage.servers,
            clock,
            kind.access_of(settings.storage),
            may_run=may_run,
            with_clients=with_clients,
            erasure=erasure,
        )
        try:
            yield engine
        finally:
            if engine is not None:
                await engine.abort()
    elif not is_data_directory(directory):
        yield None
    else:
        check_mounts(directory)
        layout = Layout(directory)
        # A LOCK file would make a backup look started, and rotation would never delete it.
        with locked_without_file(DISK, layout) if is_backup(layout, DISK) else locked(DISK, layout, clock):
            loop = asyncio.get_running_loop()
            frugal = StorageSettings(cache_bytes=_CACHE_BYTES)
            with closing(
                Storage.open(directory, [], settings=frugal, scheduler=loop, clock=clock, filesystem=read_only(DISK))
            ) as storage:
                yield storage


@asynccontextmanager
async def open_to_write(settings: Settings, names: Iterable[str]) -> AsyncIterator[Engine]:
    """Open the target for writing, with all retention limits turned off."""
    # The embedded engine needs SAFE. In other modes, a log skips offsets after a crash, so a killed migration could not
    # resume at the next offset.
    durability = Durability.SAFE if settings.storage.engine == "embedded" else Durability.BALANCED
    retentions_ms = {log.name: log.retention_ms for log in settings.logs}
    logs = tuple(
        LogSettings(
            name,
            durability,
            retention_ms=None,
            flush_bytes=_frame_bytes(name),
            segment_age_ms=_segment_age_ms(retentions_ms.get(name)),
        )
        for name in names
    )
    unlimited = replace(
        settings, logs=logs, storage=replace(settings.storage, max_bytes=None, cache_bytes=_CACHE_BYTES)
    )
    engine = await open_storage(unlimited, asyncio.get_running_loop(), SystemClock())
    try:
        yield engine
    finally:
        await close_storage(engine)


def _frame_bytes(log: str) -> int:
    return FRAME_BYTES if is_history_log(log) else LogSettings(log).flush_bytes


def _segment_age_ms(retention_ms: int | None) -> int:
    """Return how much time a copied segment may span: an eighth of the retention, as with a broker.

    A broker also seals a segment each day. A copy doesn't, because each of its seals takes a checkpoint.
    """
    return _NEVER_MS if retention_ms is None else max(1000, retention_ms // 8)


async def store(engine: Engine) -> None:
    """Wait until all earlier writes to the engine are durable."""
    await result_of(partial(engine.after, Durability.SAFE))


async def put(engine: Engine, puts: list[tuple[bytes, bytes | None]]) -> None:
    """Change keys of the state, and wait until the changes are durable."""
    engine.put(puts)
    await store(engine)
