"""With `day_start`, steps are counted from a local time of day, even if the clocks skip or repeat that time."""

from bisect import bisect_right
from datetime import datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest

from highway.readings.reducers import Steps
from highway.readings.times import CALENDAR_STEPS_MS, zone_named

MINUTE_MS = 60_000
DAY_MS = 86_400_000
CLOCK_CHANGES = [
    ("Europe/Berlin", "2025-03-30"),
    ("Europe/Berlin", "2025-10-26"),
    ("Australia/Sydney", "2023-10-01"),  # a month starts in the skipped hour
    ("Australia/Sydney", "2018-04-01"),  # a month starts in the repeated hour
    ("Australia/Lord_Howe", "2025-10-05"),  # by half an hour
    ("America/Santiago", "2025-04-06"),  # at midnight
    (None, "2025-06-01"),
]


def local_starts(first, step):
    days = [first + timedelta(days=number) for number in range(-40, 40)]
    if step == "week":
        return [day for day in days if day.weekday() == 0]
    if step == "month":
        return [day for day in days if day.day == 1]
    return [first + timedelta(minutes=step * number) for number in range(-40, 40)]


@pytest.mark.parametrize(("zone_name", "day"), CLOCK_CHANGES)
@pytest.mark.parametrize("step", [90, 480, 720, 1440, "week", "month"])
def test_steps_start_at_their_local_times(zone_name, day, step):
    zone = zone_named(zone_name)
    midnight = datetime.fromisoformat(day).replace(tzinfo=zone)
    midnight_ms = int(midnight.timestamp()) * 1000
    unit = step if step in CALENDAR_STEPS_MS else None
    for minutes in 135, 360, 1410:
        steps = Steps(CALENDAR_STEPS_MS[unit] if unit else step * MINUTE_MS, zone, unit, minutes * MINUTE_MS)
        starts = [int(one.timestamp()) * 1000 for one in local_starts(midnight + timedelta(minutes=minutes), step)]
        assert list(steps.between(starts[0], starts[-1])) == list(pairwise(starts))
        for time_ms in range(midnight_ms - DAY_MS // 2, midnight_ms + DAY_MS // 2, 10 * MINUTE_MS):
            assert steps.start_of(time_ms) == starts[bisect_right(starts, time_ms) - 1]


def test_hourly_steps_start_at_the_minute_of_the_day_start():
    steps = Steps(60 * MINUTE_MS, ZoneInfo("Europe/Berlin"), day_start_ms=390 * MINUTE_MS)
    assert steps.start_of(DAY_MS) == DAY_MS - 30 * MINUTE_MS


def test_a_step_may_be_longer_than_the_calendar():
    steps = Steps(10**14 * DAY_MS, ZoneInfo("Europe/Berlin"), day_start_ms=360 * MINUTE_MS)
    assert [end_ms for _, end_ms in steps.between(0, DAY_MS)] == [300 * MINUTE_MS, DAY_MS]
