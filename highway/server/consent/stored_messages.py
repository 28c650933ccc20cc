"""Which stored messages other limits delete: by age, by size, by the total size, or by compaction."""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from highway.broker.history_logs import is_history_log, message_log_of
from highway.broker.logs.feed import messages_between
from highway.config.changes.plan import Change
from highway.config.topics.history import higher_limit
from highway.descriptions import entry_of
from highway.foundations.log_lines import counted
from highway.server.history_check import logs_with_messages
from highway.server.history_holds import percent_of
from highway.storage import SOON_MS, Deletion, Engine, LogSettings
from highway.storage_access.callbacks import result_of

from .copies import lost_copies

TOTAL = "storage.max_bytes"


async def lost_messages(storage: Engine, changed: Sequence[LogSettings], lower_total: int | None) -> list[Change]:
    """Return what the `changed` settings and a lower `storage.max_bytes` delete, beyond what those in force do.

    Raises StorageError if that can't be known, because a log is unreadable.
    """
    own = await _deletions(storage, changed, None) if changed else {}
    if not storage.is_shared:  # a cluster's preview goes by single messages already
        own |= await _expired_beside_newer(storage, changed, own)
    with_total = await _deletions(storage, changed, lower_total) if lower_total is not None else {}
    held = {log.name for log in changed if log.is_held}
    changes = [*_compactions(storage, changed), *lost_copies(storage, changed)]
    for name, deletion in own.items():
        text = await _describe(storage, deletion, has_history=name in held)
        changes.append(Change(key_of_log(name), text, needs_consent=True, deletes=deletion))
    for name, deletion in with_total.items():
        if name not in own or deletion.to_offset > own[name].to_offset:
            where = f"in log {name}"
            if is_history_log(name):
                where = f"the histories take more than three quarters of it, so in that of log {message_log_of(name)}"
            text = await _describe(storage, deletion, has_history=False)
            changes.append(Change(TOTAL, f"{where}, {text}", needs_consent=True, deletes=deletion))
    return changes


def key_of_log(name: str) -> str:
    """Return the part of the configuration that has a log's limits."""
    return f"topics.{message_log_of(name)}.history" if is_history_log(name) else f"topics.{name}"


async def _deletions(storage: Engine, changed: Sequence[LogSettings], max_bytes: int | None) -> dict[str, Deletion]:
    planned = partial(storage.plan_retention, changed, only_new=True, max_bytes=max_bytes)
    found: dict[str, Deletion] = await result_of(planned)
    return {name: deletion for name, deletion in found.items() if deletion.from_offset < deletion.to_offset}


async def _expired_beside_newer(
    storage: Engine, changed: Sequence[LogSettings], planned: Mapping[str, Deletion]
) -> dict[str, Deletion]:
    """Return the deletions of a shorter retention that reach further than the `planned` ones, which are whole segments.

    A segment that is still in use delays the deletion of its old messages only until it is sealed.
    """
    limits_ms = {log.name: log.retention_ms for log in changed if not is_history_log(log.name)}
    found = {}
    for name, log in list(storage.logs.items()):
        limit_ms, before_ms, whole = limits_ms.get(entry_of(name)), log.settings.retention_ms, planned.get(name)
        if limit_ms is None or higher_limit(limit_ms, before_ms) == limit_ms or log.is_empty:
            continue
        if whole is not None and (whole.warning or whole.to_offset >= log.log_end_offset):
            continue
        end: int = await result_of(partial(log.offset_younger_than, max(0, limit_ms - SOON_MS)))
        if whole is None:
            start = 0 if before_ms is None else await result_of(partial(log.offset_younger_than, before_ms))
            start = max(start, log.log_start_offset)
            whole = Deletion(name, 0, 0, 0, start, start)
        if more := messages_between(log, whole.to_offset, max(end, whole.to_offset)):
            found[name] = whole._replace(records=whole.records + more, to_offset=end)
    return found


async def _describe(storage: Engine, deletion: Deletion, *, has_history: bool) -> str:
    if is_history_log(deletion.log):
        percent = await percent_of(storage.logs[deletion.log], deletion)
        text = (
            f"retention deletes the readings that were stored first, about {percent}% of all "
            "(after an import, these can be recent readings)"
        )
    else:
        offsets = f"offsets {deletion.from_offset}..{deletion.to_offset - 1}"
        text = f"retention deletes {counted(deletion.records, 'message')}, {offsets}"
        if has_history:
            text += "; the history keeps the readings that it has"
            if storage.is_shared:
                text += ", but a cluster's size limit doesn't wait for it to get the latest ones"
    return f"{text}; {deletion.warning}" if deletion.warning else text


def _compactions(storage: Engine, changed: Sequence[LogSettings]) -> Iterator[Change]:
    compacted = {log.name for log in changed if log.cleanup == "compact"}
    if storage.is_shared or not compacted:  # a cluster doesn't compact
        return
    uncompacted = {entry_of(name) for name, log in storage.logs.items() if log.settings.cleanup != "compact"}
    for name in sorted(compacted & uncompacted & logs_with_messages(storage)):
        text = "compaction deletes stored messages that a newer one of their topic replaces"
        yield Change(f"topics.{name}", text, needs_consent=True, compacts=True)
