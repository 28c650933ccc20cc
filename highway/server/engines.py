"""Open the configured storage engine."""

import json
import logging
import secrets
from asyncio import AbstractEventLoop, to_thread
from pathlib import Path
from typing import TYPE_CHECKING

from highway.broker.extensions.generations import Generations, read_inherited
from highway.broker.publishing.large_tables import LargeTables
from highway.clock import Clock
from highway.config import Settings
from highway.config.last_run import LastRun, read_last_run
from highway.errors import StorageError
from highway.foundations.extras import install_command
from highway.foundations.log_lines import hide_credentials
from highway.foundations.stored_keys import MIGRATION_MARK
from highway.foundations.temporary_copies import delete_abandoned_or_warn
from highway.foundations.turns import in_steps
from highway.storage import Engine, Storage
from highway.storage_access.directory_check import require_mounts
from highway.storage_access.directory_uuid import uuid_of
from highway.tasks import Tasks

from .cluster.shared_topics import SharedTopics
from .upgrades import earlier_generation

if TYPE_CHECKING:
    from highway.jetstream import JetStream

# The key of the mark that `highway migrate` sets; see `highway.importing.migration`.
MIGRATION = MIGRATION_MARK + b"migration"

logger = logging.getLogger("highway.server")


class EarlyLoad:
    """Loads a node's `LargeTables` before the node joins its cluster."""

    tables: LargeTables | None = None  # stays None with the embedded engine

    async def load(self, storage: Engine) -> None:
        """Load in steps, so that the node keeps following the streams. Each attempt to start gets new tables."""
        self.tables = LargeTables(storage)
        async for _ in in_steps(self.tables.steps):
            pass


async def open_engine(
    settings: Settings,
    loop: AbstractEventLoop,
    clock: Clock,
    tasks: Tasks,
    topics: SharedTopics | None = None,
    early: EarlyLoad | None = None,
) -> tuple[Engine, str, str]:
    """Open the storage engine for a broker. Raises StorageError if that fails.

    Return (engine, short name of the stored data, name that identifies this broker to other brokers). The latter name
    is that of the data's first generation: see `Generations`.
    """
    if settings.storage.engine == "jetstream":
        settings.data_dir.mkdir(parents=True, exist_ok=True)  # the admin socket is created there
        await to_thread(delete_abandoned_or_warn, settings.data_dir)
    storage = await open_storage(settings, loop, clock, topics, tasks, early)
    try:
        check_migration(storage)
        if topics is not None:
            await topics.join(storage)
    except BaseException:
        await close_storage(storage)
        raise
    if storage.meta.get(MIGRATION) is not None:
        # Remove the migration marker, because the data will now diverge from the migration's source.
        storage.put([(MIGRATION, None)])
    logger.info("data in %s", location_of(settings))
    name = data_name(settings, storage)
    if storage.cluster is None:
        return storage, name, _first_generation(storage, settings.data_dir)
    _warn_of_large_packets(settings.broker.max_packet_bytes, storage.cluster.max_append_bytes)
    return storage, name, Generations(storage, name_of(settings, storage)).names[0]


def _warn_of_large_packets(packet_bytes: int, append_bytes: int) -> None:
    # An append must have space for several packets. A retained message is stored twice in one append, and other
    # messages may be batched with it.
    needed = 4 * packet_bytes
    if append_bytes < 3 * packet_bytes:
        logger.warning(
            "configuration: the NATS servers refuse messages above about %d B, and retained ones above half of that; "
            "set their max_payload to %d, or lower limits.max_packet",
            append_bytes,
            needed,
        )


async def open_storage(
    settings: Settings,
    loop: AbstractEventLoop,
    clock: Clock,
    topics: SharedTopics | None = None,
    tasks: Tasks | None = None,
    early: EarlyLoad | None = None,
) -> Engine:
    """Open the data directory, or connect to the NATS servers. Raises StorageError if that fails."""
    wanted = settings.storage
    if wanted.engine == "embedded":
        check_mounts(settings.data_dir)
        return Storage.open(
            settings.data_dir,
            settings.logs,
            scheduler=loop,
            clock=clock,
            settings=wanted,
            call_soon=loop.call_soon,
            tasks=tasks,
        )
    engine = jetstream_engine()
    return await engine.open(
        wanted.servers,
        settings.logs,
        clock=clock,
        replicas=wanted.replicas,
        monitors=wanted.monitors,
        access=engine.access_of(wanted),
        choose_logs=None if topics is None else topics.choose_logs,
        before_join=None if early is None else early.load,
        tasks=tasks,
    )


def check_mounts(data_dir: Path) -> None:
    """Raise DataDirectoryError if a disk that has a part of the data directory is missing."""
    last = read_last_run(data_dir) or LastRun({})
    require_mounts(data_dir, last.mounts)


async def close_storage(storage: Engine) -> None:
    """Store everything and close the engine."""
    if (closed := storage.close()) is not None:
        await closed


def location_of(settings: Settings) -> str:
    """Return the data directory or the NATS server URLs, for log lines and errors."""
    if settings.storage.engine == "jetstream":
        return ", ".join(map(hide_credentials, settings.storage.servers))
    return str(settings.data_dir)


def name_of(settings: Settings, storage: Engine) -> str:
    """Return a short identifier of the stored data. Backups and copies of a data directory have the same identifier."""
    if settings.storage.engine == "jetstream":
        return str(storage.generation)  # type: ignore[attr-defined]
    return uuid_of(settings.data_dir)[:8]


def data_name(settings: Settings, storage: Engine) -> str:
    """Return the name in the default client ids of bridges and sinks. Unlike `name_of`, it survives a migration."""
    own_name = name_of(settings, storage)
    inherited = read_inherited(storage, own_name)
    return own_name if inherited is None else inherited.name


def check_migration(storage: Engine) -> None:
    """Raise StorageError if the stored data is an incomplete copy of another broker's."""
    mark = storage.meta.get(MIGRATION)
    if mark is not None and not json.loads(mark)["is_complete"]:
        hint = "run the same `highway migrate` command again: it continues where it stopped"
        raise StorageError("the migration to this storage isn't complete", hint)


def jetstream_engine() -> type[JetStream]:
    """Import and return the JetStream engine class. Raises StorageError if the optional package nats-py is missing."""
    try:
        from highway.jetstream import JetStream  # noqa: PLC0415
    except ModuleNotFoundError as error:
        hint = f"install it with: {install_command('jetstream')}"
        raise StorageError("storage.engine jetstream needs the package nats-py", hint) from error
    return JetStream


def _first_generation(storage: Engine, data_dir: Path) -> str:
    """Return the name of the data's first generation: the stored name if there is one, else a random name."""
    first_name = earlier_generation(data_dir)
    if first_name is None:
        first_name = secrets.token_hex(6)
    return Generations(storage, first_name).names[0]
