"""What `highway config check` says about the size of each history."""

from contextlib import suppress
from typing import NamedTuple

from highway.cli.console.output import number, size
from highway.config import Settings
from highway.config.files.units import format_duration
from highway.config.schema import TopicSection
from highway.config.topics.history import DEFAULT_HISTORY_BYTES
from highway.errors import StorageError
from highway.history.growth import bytes_per_ms
from highway.history.writer import longest_wait_ms
from highway.storage.checking.directory_view import is_data_directory, look_at
from highway.storage.recovery.log_recovery import RecoveredLog

_READING_BYTES = 4  # a reading with five decimal numbers, with some overhead; see docs/history.md
_MINUTE_MS = 60_000


class HistorySize(NamedTuple):
    """The estimate for the history of one log."""

    log: str
    history_ms: int
    limit_bytes: int
    sensor_bytes: int  # estimated history size for one sensor that sends a reading each minute
    estimated_bytes: int | None  # total size extrapolated from the stored messages; None if there are too few

    def __str__(self) -> str:
        duration, limit = format_duration(self.history_ms), size(self.limit_bytes)
        text = f"history of log {self.log}: {duration} take about {size(self.sensor_bytes)} for each sensor that sends "
        text += f"five numbers a minute, and the limit of {limit} holds {number(self.limit_bytes // self.sensor_bytes)}"
        if self.estimated_bytes is None:
            return text
        text += f"; at the rate of the stored messages, they take about {size(self.estimated_bytes)}"
        return f"{text}: raise history_bytes" if self.estimated_bytes > self.limit_bytes else text


def history_sizes(settings: Settings) -> list[HistorySize]:
    """Return an estimate for each topic entry with `history`."""
    entries = [(entry, entry.history) for entry in settings.file.topics if entry.history is not None]
    rates = _stored_rates(settings, [entry for entry, _ in entries]) if entries else {}
    return [
        HistorySize(
            entry.log,
            history_ms,
            entry.history_bytes or DEFAULT_HISTORY_BYTES,
            _READING_BYTES * max(1, history_ms // _MINUTE_MS),
            round(rates[entry.log] * history_ms) if entry.log in rates else None,
        )
        for entry, history_ms in entries
    ]


def _stored_rates(settings: Settings, entries: list[TopicSection]) -> dict[str, float]:
    """Return each history's growth in bytes per millisecond, if the stored messages allow an estimate."""
    with suppress(OSError, StorageError):  # `config check` must work even if the data directory is unreadable
        if is_data_directory(settings.data_dir):
            logs = look_at(settings.data_dir).logs
            return {one.log: rate for one in entries if one.log in logs and (rate := _rate_of(logs[one.log], one))}
    return {}


def _rate_of(log: RecoveredLog, entry: TopicSection) -> float | None:
    return bytes_per_ms(log, entry.description(), longest_wait_ms(entry.retention, entry.history))
