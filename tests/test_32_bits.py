"""Highway within the limits of a 32-bit Python, which are simulated."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from highway.cli.commands import export
from highway.foundations import log_lines
from highway.readings import times
from tests.cli.data_directory import stopped
from tests.harness.commands import highway

HOUR_MS = 3_600_000


class DatetimeUntil2038(datetime):
    @classmethod
    def fromtimestamp(cls, timestamp, tz=None):
        if timestamp >= 2**31:
            raise OverflowError("timestamp out of range for platform time_t")
        return super().fromtimestamp(timestamp, tz)


@pytest.mark.parametrize(("hours", "start"), [(1, "2040-07-01T12:00+02:00"), (24, "2040-07-01T00:00+02:00")])
def test_a_reading_after_2038_has_its_step_in_a_time_zone(monkeypatch, hours, start):
    for module in times, log_lines:
        monkeypatch.setattr(module, "datetime", DatetimeUntil2038)
    time_ms = times.to_time_ms("2040-07-01T12:30+02:00", None)
    assert times.step_start_ms(time_ms, hours * HOUR_MS, ZoneInfo("Europe/Berlin")) == times.to_time_ms(start, None)


def test_an_export_covers_more_offsets_than_len_can_count(tmp_path, monkeypatch):
    def short_len(items):
        if len(items) >= 100:
            raise OverflowError("Python int too large to convert to C ssize_t")
        return len(items)

    monkeypatch.setattr(export, "len", short_len, raising=False)
    ran = highway("export", "jsonl", "telemetry", "--data-dir", str(stopped(tmp_path / "data")))
    assert (ran.code, len(ran.out.splitlines())) == (0, 100)
