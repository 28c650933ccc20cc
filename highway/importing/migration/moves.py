"""Copy everything that a broker has stored to another storage engine, for `highway migrate`.

No broker may use either engine during a migration. The source isn't changed. The copy keeps all offsets, so the read
positions of sessions stay valid.

The migration first stores a marker in the target, which identifies the source. While the marker says "incomplete", no
broker starts on the target, and rerunning the migration resumes the copy. Finally, both engines are reopened, and the
target is compared with the source.
"""

import json
from collections.abc import Callable, Mapping
from pathlib import Path

from highway.config import Settings
from highway.errors import StorageError
from highway.foundations.stored_keys import DESCRIPTION
from highway.server.engines import MIGRATION, check_migration, location_of, name_of
from highway.storage import Engine

from .checks import check_limits, check_settings, check_target, check_topic_logs
from .engines import in_directory, open_cluster, open_to_read, open_to_write, put
from .identity import was_clock_set
from .logs import Show, copy_logs, floor_before, has_holes
from .state import copy_state, site_state
from .verification import Moved, compare

FORMAT_9 = "format 9, which releases before 0.13.0 can't open; see docs/upgrading.md#formats"
_CLOCK_WAS_SET = (
    "warning: the old broker's clock was set, so its generations stay behind: bridges and sinks may repeat their latest "
    "messages, and gateways lose their bookmarks; see docs/cluster.md#move-an-existing-broker"
)


async def migrate(
    source: Settings, target: Settings, show: Show, warn: Callable[[str], None] | None = None, *, erasure: str = ""
) -> Moved:
    """Copy everything from the engine of one configuration to that of another, and compare them.

    `warn` is called before anything is copied. `erasure` is the name of the caller's lock on the cluster, if any.

    Raises TargetNotEmptyError if the target has another broker's data. Raises StorageError if the source or target is
    in use, if something can't be migrated, or if the copy differs from the source.
    """
    check_settings(source, target)
    async with open_to_read(source, erasure=erasure) as old:
        if old is None:
            raise StorageError(f"{location_of(source)} has no messages and no sessions", "check --from")
        check_migration(old)
        identity = name_of(source, old)
        await check_target(target, identity, erasure)
        if not erasure:  # an erasure puts the cluster's own topic entries back
            await check_limits(old, source, target)
        if target.storage.engine == "jetstream":
            check_topic_logs(old)
            if warn is not None:
                await _warn_of_changes(old, warn)
        async with open_to_write(target, old.logs) as new:
            await put(new, [_mark(identity, is_complete=False)])
            await copy_logs(old, new, show, {})
            await copy_state(site_state(source, old, name_of(target, new)), new)
    async with open_to_read(source, erasure=erasure) as old, open_to_read(target, erasure=erasure) as new:
        if old is None or new is None:
            raise StorageError("the source or the target was deleted during the migration")
        moved = await compare(old, site_state(source, old, name_of(target, new)), new, show)
        names = list(new.logs)
    async with open_to_write(target, names) as new:
        await put(new, [_mark(identity, is_complete=True)])
    return moved


async def _warn_of_changes(old: Engine, warn: Callable[[str], None]) -> None:
    """Warn of what a move to a cluster changes."""
    if was_clock_set(old):
        warn(_CLOCK_WAS_SET)
    for name, log in old.logs.items():
        if await has_holes(log):
            warn(f"warning: log {name} has holes from an erasure or compaction, so the cluster gets {FORMAT_9}")
            return


async def snapshot(cluster: Settings, directory: Path, show: Show, starts: Mapping[str, int] | None = None) -> None:
    """Copy a cluster, whose nodes may be running, to a new data directory. Raises StorageError.

    `starts` maps log names to start offsets. If it is given, only those logs are copied, each from its last message
    before that offset, along with the payload descriptions but no other state.
    """
    target = in_directory(cluster, directory)
    async with (
        open_cluster(cluster, with_clients=starts is None) as old,
        open_to_write(target, old.logs) as new,
    ):
        if starts is None:
            await copy_logs(old, new, show, {})
            await copy_state(site_state(cluster, old, name_of(target, new)), new)
        else:
            floors = {
                name: floor_before(log, starts[name]) if name in starts else log.high_watermark
                for name, log in old.logs.items()
            }
            await copy_logs(old, new, show, floors)
            await put(new, list(old.meta.items(DESCRIPTION)))


def _mark(identity: str, *, is_complete: bool) -> tuple[bytes, bytes]:
    return MIGRATION, json.dumps({"source": identity, "is_complete": is_complete}).encode()
