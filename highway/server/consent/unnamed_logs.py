"""A log whose topic entry was removed keeps its last limits. They are stored, so that all nodes apply the same ones.

    7/<log>    JSON: the members of `Kept`, and the commit time of the removal

Histories and built-in logs have no such key. A log without a key keeps all its messages. So does one with later messages
than its key: it has had an entry since, in a run that didn't maintain the key, so its limits are unknown.
"""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace

from highway.broker.history_logs import is_history_log
from highway.config.last_run import Kept
from highway.config.topics.topic_entries import BUILT_IN_LOGS
from highway.descriptions import entry_of
from highway.errors import StorageError
from highway.foundations.stored_keys import UNNAMED_LOG
from highway.server.history_check import logs_with_messages
from highway.storage import SAFE, Engine, LogSettings, unconfigured

_LATE_MS = 60_000  # for a moment after the removal, other nodes still store messages in the log
_TOMBSTONE_MS = 36_500 * 86_400_000  # the entry's `tombstone_retention` isn't recorded, so tombstones stay


def last_limits(storage: Engine) -> dict[str, Kept]:
    """Return the limits of the logs without an entry, by the name of their former entry."""
    rows = {key.removeprefix(UNNAMED_LOG).decode(): json.loads(value) for key, value in storage.meta.items(UNNAMED_LOG)}
    for name, log in storage.logs.items() if rows else ():
        if (row := rows.get(entry_of(name))) is not None and log.last_ms > row[-1] + _LATE_MS:
            rows[entry_of(name)] = [*Kept(), log.last_ms]
    return {name: Kept(*row[:-1]) for name, row in rows.items()}


def unnamed_logs(storage: Engine, former: Mapping[str, Kept], logs: Iterable[LogSettings]) -> list[LogSettings]:
    """Store the `former` limits of the entries that `logs` lack. Return the settings of all logs without an entry."""
    named, stored = {log.name for log in logs}, last_limits(storage)
    removed = {name: kept for name, kept in former.items() if name not in BUILT_IN_LOGS and not is_history_log(name)}
    limits = {name: kept for name, kept in (stored | removed).items() if name not in named}
    now_ms = storage.time.now_ms()
    puts = [
        (UNNAMED_LOG + name.encode(), json.dumps([*limits[name], now_ms]).encode() if name in limits else None)
        for name in sorted({*stored, *limits})
        if limits.get(name) != stored.get(name)
    ]
    if puts:
        with suppress(StorageError):  # the engine reports a failed disk, and the next start deletes less
            storage.put(puts, SAFE)
    # An engine would create the log of an entry whose messages are all gone.
    names = limits.keys() & logs_with_messages(storage) if limits else ()
    return [_settings_of(storage, name, limits[name]) for name in sorted(names)]


def _settings_of(storage: Engine, name: str, kept: Kept) -> LogSettings:
    return replace(unconfigured(name), **kept._asdict(), per_topic=name not in storage.logs, tombstone_ms=_TOMBSTONE_MS)
