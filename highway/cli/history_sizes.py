"""What `highway config check` says about the size of each history."""

from contextlib import suppress
from typing import NamedTuple

from highway.cli.output import number, size
from highway.config import Settings
from highway.config.history import DEFAULT_HISTORY_BYTES
from highway.config.units import format_duration
from highway.errors import StorageError
from highway.record_fields import COMMIT_MS
from highway.storage.checking.directory_view import is_data_directory, look_at
from highway.storage.checking.stored_records import iterate_records
from highway.storage.recovery.log_recovery import RecoveredLog

_READING_BYTES = 4  # with five decimal numbers: see docs/sizing.md
_MINUTE_MS = 60_000
_LEAST_SAMPLE_MS = 10 * _MINUTE_MS  # a shorter log says little about its rate


class HistorySize(NamedTuple):
    """The estimate for the history of one log."""

    log: str
    history_ms: int
    limit_bytes: int
    sensor_bytes: int  # of a sensor that sends a reading each minute
    estimated_bytes: int | None  # at the rate of the stored messages, if there are enough

    def __str__(self) -> str:
        duration, limit = format_duration(self.history_ms), size(self.limit_bytes)
        text = f"history of log {self.log}: {duration} take about {size(self.sensor_bytes)} for each sensor that sends "
        text += f"five numbers a minute, and the limit of {limit} holds {number(self.limit_bytes // self.sensor_bytes)}"
        if self.estimated_bytes is None:
            return text
        text += f"; at the rate of the stored messages, they take about {size(self.estimated_bytes)} or more"
        return f"{text}: raise history_bytes" if self.estimated_bytes > self.limit_bytes else text


def history_sizes(settings: Settings) -> list[HistorySize]:
    """Return an estimate for each topic entry with `history`."""
    entries = [(entry, entry.history) for entry in settings.file.topics if entry.history is not None]
    rates = _stored_rates(settings, [entry.log for entry, _ in entries]) if entries else {}
    return [
        HistorySize(
            entry.log,
            history_ms,
            entry.history_bytes or DEFAULT_HISTORY_BYTES,
            _READING_BYTES * max(1, history_ms // _MINUTE_MS),
            round(_READING_BYTES * rates[entry.log] * history_ms) if entry.log in rates else None,
        )
        for entry, history_ms in entries
    ]


def _stored_rates(settings: Settings, names: list[str]) -> dict[str, float]:
    """Return the messages per millisecond of some logs, as far as the data directory tells."""
    with suppress(OSError, StorageError):  # a check needs neither the directory, nor the right to read it
        if is_data_directory(settings.data_dir):
            logs = look_at(settings.data_dir).logs
            return {name: rate for name in names if name in logs and (rate := _rate_of(logs[name]))}
    return {}


def _rate_of(log: RecoveredLog) -> float:
    start = log.state.log_start
    first = next(iterate_records(log, start, log.end, lambda _: None), None)
    period_ms = 0 if first is None else log.calendar.wall_ms(log.state.last_ms) - first[COMMIT_MS]
    unused = sum(gap.to_offset - max(gap.from_offset, start) for gap in log.state.gaps if gap.to_offset > start)
    return (log.end - start - unused) / period_ms if period_ms >= _LEAST_SAMPLE_MS else 0
