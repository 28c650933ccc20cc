"""The key `history` of a topic entry: its log, its limits, and the keys that it can't be combined with."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import NamedTuple

from highway.broker.history_logs import history_log_of, is_history_log, message_log_of
from highway.config.files.units import UNLIMITED, format_duration, format_size
from highway.config.files.yaml_loader import Document
from highway.config.problems import KeyPath
from highway.config.schema import LONGEST_HISTORY_MS, LogKeys, TopicSection
from highway.storage.log.segment_sizes import STEPS_IN_LIMIT
from highway.storage.settings import DAY_MS, KIB, MIB, LogSettings

DEFAULT_HISTORY_BYTES = 10 * 1024 * MIB
FRAME_BYTES = 16 * KIB  # kept small, because a chart must read a whole frame to get the one block that it needs
_SEGMENT_AGE_MS = 30 * DAY_MS  # segments are long, because reading a year of daily segments takes four times as long
_SEGMENT_BYTES = 64 * MIB


class HistoryLimits(NamedTuple):
    """The values of `history` and `history_bytes`. None means no limit, as for a log whose topic entry was removed."""

    age_ms: int | None = None
    size_bytes: int | None = None

    @classmethod
    def of(cls, log: LogSettings) -> HistoryLimits:
        """Return the limits in the settings of a history log."""
        return cls(log.retention_ms, log.retention_bytes)

    def applied_to(self, log: LogSettings) -> LogSettings:
        """Return the settings of a history log with these limits."""
        segment_bytes = _SEGMENT_BYTES
        if self.size_bytes is not None:
            segment_bytes = min(segment_bytes, self.size_bytes // STEPS_IN_LIMIT)
        return replace(log, retention_ms=self.age_ms, retention_bytes=self.size_bytes, segment_bytes=segment_bytes)

    def at_least(self, other: HistoryLimits) -> HistoryLimits:
        """Return the higher value of each limit."""
        return HistoryLimits(*map(higher_limit, self, other))

    def below(self, other: HistoryLimits) -> HistoryLimits:
        """Return a copy that keeps the limits that are lower than those of `other`, and has None for the rest."""
        pairs = zip(self, self.at_least(other), strict=True)
        return HistoryLimits(*(None if own == higher else own for own, higher in pairs))

    def lowered_from(self, before: HistoryLimits) -> str:
        """Return the lowered limits as a text such as `history: 3650d -> 365d`, or "" if there are none."""
        age_ms, size_bytes = self.below(before)
        steps = []
        if age_ms is not None:
            steps.append(f"history: {_written(before.age_ms, format_duration)} -> {format_duration(age_ms)}")
        if size_bytes is not None:
            steps.append(f"history_bytes: {_written(before.size_bytes, format_size)} -> {format_size(size_bytes)}")
        return ", ".join(steps)


def higher_limit(one: int | None, other: int | None) -> int | None:
    """Return the higher of two limits; None is no limit."""
    return None if one is None or other is None else max(one, other)


def _written(limit: int | None, render: Callable[[int], str]) -> str:
    return UNLIMITED if limit is None else render(limit)


def history_limits(logs: Iterable[LogSettings]) -> dict[str, HistoryLimits]:
    """Return the limits of each history log in `logs`, keyed by the name of its message log."""
    return {message_log_of(log.name): HistoryLimits.of(log) for log in logs if is_history_log(log.name)}


def history_settings(entry: TopicSection) -> LogSettings:
    """Return the history log's settings for a topic entry that has `history` and has its defaults filled in."""
    log = LogSettings(
        history_log_of(entry.log),
        segment_age_ms=_SEGMENT_AGE_MS,
        flush_bytes=FRAME_BYTES,
        merges_frames=False,
        sync_interval_ms=entry.sync_interval,
        compression="none",  # each block is compressed already
    )
    return HistoryLimits(entry.history, entry.history_bytes or DEFAULT_HISTORY_BYTES).applied_to(log)


def check_history(document: Document, path: KeyPath, entry: TopicSection, defaults: LogKeys) -> None:
    """Report to `document` any keys of a topic entry that conflict with its `history` setting."""
    if entry.history is None:
        if entry.history_bytes is not None:
            document.warn((*path, "history_bytes"), "has no effect without `history`")
        return
    per_topic, cleanup, retention_ms = (entry.effective(key, defaults) for key in ("per_topic", "cleanup", "retention"))
    if entry.history < (retention_ms or LONGEST_HISTORY_MS):
        document.warn((*path, "history"), _shorter_than_retention(entry.history, retention_ms))
    if per_topic:
        text = "needs one log for all topics of the entry, and makes their charts quick: write `per_topic: false`"
        document.add((*path, "history"), text)
    if cleanup == "compact":
        text = "needs every message, but compaction keeps only the newest of each topic: write `cleanup: delete`"
        document.add((*path, "history"), text)


def _shorter_than_retention(history_ms: int, retention_ms: int | None) -> str:
    retention = _written(retention_ms, format_duration)
    text = (
        f"{format_duration(history_ms)} is shorter than the retention ({retention}), so no reading outlasts its message"
    )
    return f"{text}; `m` means minutes, and `mo` months" if history_ms < DAY_MS else f"{text}; raise it"
