"""Keep the former limits at a single broker's start if the new ones would delete stored messages.

An engine may delete messages as soon as it is open. So it is opened with limits that are no lower than those of the
last run, and then gets each new limit that deletes nothing. The others are *held*: the settings in force have the
former limit, and so does LAST_RUN, from which the next start learns it. Histories are left without limits here:
`history_holds.py` sets those. In a cluster, `SharedTopics` keeps the former entries instead.
"""

import logging
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from highway.broker.history_logs import is_history_log
from highway.config import Settings, Source
from highway.config.changes.plan import Change
from highway.config.last_run import Kept, LastRun, read_last_run
from highway.config.topics.history import higher_limit
from highway.config.topics.topic_entries import BUILT_IN_LOGS, OTHER_LOG
from highway.descriptions import entry_of
from highway.errors import ConfigError, StorageError
from highway.foundations.log_lines import counted
from highway.server.history_check import logs_with_messages
from highway.server.history_holds import waiting_for_writers, without_history_limits
from highway.storage import LogSettings, Storage

from .held_limits import HeldKey, HeldLimits, HeldTotal, keeping_more, lowered_keys
from .stored_messages import TOTAL, lost_messages
from .unnamed_logs import last_limits

logger = logging.getLogger("highway.server")


class StartLimits:
    """The comparison of one start with the last run. Open the engine with `careful_settings`, then call `apply`."""

    def __init__(self, settings: Settings, source: Source) -> None:
        last = read_last_run(settings.data_dir)
        is_new = last is None and not (settings.data_dir / "FORMAT").exists()
        # Without a record, nothing shows an edit, and a hold would leave a worn card's logs without any limits.
        self._allows_trim = source.allows_trim or last is None
        self._may_lack_its_file = last is None and source.path is None
        self._last = last or (LastRun.of(settings) if is_new else LastRun({}))
        self._settings = settings
        self._logs = waiting_for_writers(without_history_limits(settings.logs), self._last.history_limits())
        storage = replace(settings.storage, max_bytes=higher_limit(settings.storage.max_bytes, self._last.max_bytes))
        self.careful_settings = replace(settings, logs=self._careful(self._last.logs), storage=storage)

    def _careful(self, former: Mapping[str, Kept]) -> tuple[LogSettings, ...]:
        return tuple(keeping_more(log, former.get(log.name, Kept())) for log in self._logs)

    async def apply(self, storage: Storage) -> HeldLimits:
        """Put the limits in force that delete nothing or have consent, and return the others.

        Raises ConfigError if the broker runs without a configuration file, the last run's settings are unknown, and the
        built-in retention would delete messages.
        """
        # The record of an early release omits the built-in logs, whose limits were in force all the same.
        built_in = {log.name: Kept.of(log) for log in self._logs if log.name in BUILT_IN_LOGS - {OTHER_LOG}}
        careful = self._careful((built_in if self._last.logs else {}) | last_limits(storage) | self._last.logs)
        if careful != self.careful_settings.logs:
            storage.change_logs(careful)
        held = HeldLimits(await self._held_keys(storage, careful))
        if (logs := held.in_force(self._logs)) != list(careful):
            storage.change_logs(logs)
        return replace(held, total=await self._held_total(storage))

    async def _held_keys(self, storage: Storage, careful: Sequence[LogSettings]) -> tuple[HeldKey, ...]:
        """Preview each key by itself, so that a harmless limit applies beside a held one."""
        stored, held = logs_with_messages(storage), []
        for log, in_force in zip(self._logs, careful, strict=True):
            if log == in_force or (log.name not in stored and not _may_have_copies(in_force)):
                continue
            for lowered in lowered_keys(log, in_force):
                losses = await _losses(storage, [replace(in_force, **lowered.written)], None)
                if losses and self._may_lack_its_file:
                    text = (
                        f"{self._settings.data_dir} may have run with a file, and the built-in retention would delete"
                    )
                    raise ConfigError([f"{text} {losses}; name a file with -c (`highway config init` writes one)"])
                if self._is_held(f"topics.{log.name}.{lowered.key}", losses):
                    held.append(lowered._replace(deletes=losses))
        return tuple(held)

    async def _held_total(self, storage: Storage) -> HeldTotal | None:
        written, former = self._settings.storage.max_bytes, storage.max_bytes
        if written is None or written == former:
            return None
        losses = await _losses(storage, [], written)
        if self._is_held(TOTAL, losses):
            return HeldTotal(written, former, losses)
        storage.change_max_bytes(written)
        return None

    def _is_held(self, key: str, losses: str) -> bool:
        if losses and self._allows_trim:  # `Consent` warns of a hold
            logger.warning("configuration: %s deletes %s", key, losses)
        return bool(losses) and not self._allows_trim


def _may_have_copies(log: LogSettings) -> bool:
    """Return whether flood protection may keep messages that a log no longer has."""
    return log.retention_is_built_in or log.retention_bytes is not None


async def _losses(storage: Storage, changed: list[LogSettings], lower_total: int | None) -> str:
    """Return in one line what lower limits delete; "" if they delete nothing."""
    try:
        return _summary(await lost_messages(storage, changed, lower_total))
    except StorageError as error:
        return f"messages that can't be counted ({error})"


def _summary(changes: Iterable[Change]) -> str:
    counts: Counter[str] = Counter()  # by entry, which may have thousands of logs
    others: dict[str, None] = {}
    for change in changes:
        deletion = change.deletes
        if deletion is None or is_history_log(deletion.log):
            others[f"messages ({change.text})"] = None
            continue
        counts[entry_of(deletion.log)] += deletion.records
        if deletion.warning:
            others[deletion.warning] = None
    by_entry = ", ".join(f"{counted(count, 'message')} of the log {name}" for name, count in counts.items())
    return "; ".join(filter(None, [by_entry, *others]))
