"""The checks before a migration copies anything. Each raises StorageError."""

import json
import math
from dataclasses import replace

from highway.broker.history_logs import is_history_log
from highway.config import Settings
from highway.config.last_run import LastRun, read_last_run
from highway.errors import StorageError, TargetNotEmptyError
from highway.foundations.stored_keys import Trait, prefixes_with
from highway.server.consent.held_limits import keeping_more, lowered_keys
from highway.server.consent.stored_messages import lost_messages
from highway.server.consent.unnamed_logs import last_limits
from highway.server.engines import MIGRATION, location_of
from highway.storage import Engine
lazy from highway.jetstream.names import is_too_long

from .engines import open_to_read
from .state import state_of

# Each log takes two replicated streams, which every node polls once a second.
MAX_TOPIC_LOGS = 100
_USE_BRIDGE = "keep this broker, and let a bridge with `start: earliest` copy its messages to the cluster"
_OF_NEW_BROKER = prefixes_with(Trait.OF_NEW_BROKER)


def check_settings(source: Settings, target: Settings) -> None:
    """Check that the data can move between these two configurations."""
    if source.storage.engine == target.storage.engine:
        why = f"both configurations have `storage.engine: {source.storage.engine}`"
        raise StorageError(why, "to copy a data directory, use `highway backup`")
    _check_compacted_logs(LastRun.of(source), target)
    # A backup has no configuration of its own, only the record of its last run.
    if source.storage.engine == "embedded" and (last_run := read_last_run(source.data_dir)):
        _check_compacted_logs(last_run, target)


def _check_compacted_logs(source: LastRun, target: Settings) -> None:
    """Refuse a target that drops `cleanup: compact`, and would then delete the newest message of quiet topics."""
    for log in target.logs:
        before = source.logs.get(log.name)
        if before is None or before.cleanup != "compact" or log.cleanup == "compact":
            continue
        expires_sooner = log.retention_ms is not None and log.retention_ms < (before.retention_ms or math.inf)
        if expires_sooner or log.retention_bytes:
            why = f"log {log.name}: the new retention would delete the newest message of quiet topics"
            raise StorageError(why, "keep `cleanup: compact` in the new configuration")


async def check_limits(old: Engine, source: Settings, target: Settings) -> None:
    """Refuse lower limits that would delete messages at the target's first start, which knows of no former ones."""
    last = read_last_run(source.data_dir) if source.storage.engine == "embedded" else LastRun.of(source)
    if last is None:
        return
    former = last_limits(old) | last.logs
    for log in target.logs:
        if log.name not in former or is_history_log(log.name):  # the stored state has the limits of histories
            continue
        keys = [one for one in lowered_keys(log, keeping_more(log, former[log.name])) if one.key != "cleanup"]
        if keys and (losses := await lost_messages(old, [replace(log, cleanup="delete")], None)):
            edits = ", ".join(f"topics.{log.name}.{one.key} ({one.step})" for one in keys)
            why = f"the new configuration would delete messages, because it lowers {edits}: {losses[0].text}"
            raise StorageError(why, "use the former value for now, and lower it with `highway reload` afterwards")


def check_topic_logs(old: Engine) -> None:
    """Check that a cluster can take the logs that `per_topic` has created."""
    names = [name for name in old.logs if "/" in name]
    if len(names) > MAX_TOPIC_LOGS:
        why = f"`per_topic` has created {len(names):,} logs, and a cluster can take {MAX_TOPIC_LOGS}"
        raise StorageError(why, _USE_BRIDGE)
    for name in filter(is_too_long, names):
        raise StorageError(f"the name of the log {name!r} is too long for a NATS stream", _USE_BRIDGE)


async def check_target(target: Settings, identity: str, erasure: str) -> None:
    """Raise StorageError if the target has data, unless it is a copy of the same source."""
    async with open_to_read(target, erasure=erasure) as engine:
        if engine is None:
            return
        mark = engine.meta.get(MIGRATION)
        if mark is not None and json.loads(mark)["source"] == identity:
            return
        is_used = any(log.high_watermark for log in engine.logs.values()) or any(
            not key.startswith(_OF_NEW_BROKER) for key in state_of(engine)
        )
        if is_used or mark is not None:
            # A broker that was merely started once can cause this error, because bridges, sinks, alarms and histories
            # store state before any message arrives.
            why = f"{location_of(target)} has data of another broker, which may be only what it stored at its start"
            raise TargetNotEmptyError(why, f"choose an empty target; {_how_to_empty(target)}")


def _how_to_empty(target: Settings) -> str:
    if target.storage.engine == "jetstream":
        return "if you don't need that data, delete the streams whose names begin with HW_ and KV_HW_"
    return "to use this one, first move its contents away"
