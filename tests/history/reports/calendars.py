"""Random ranges and steps, with their edges calculated by `datetime` alone."""

from bisect import bisect_right
from datetime import UTC, datetime, time, timedelta
from itertools import pairwise
from typing import NamedTuple
from zoneinfo import ZoneInfo

from tests.history.reports.sensors import DAY_MS, HOUR_MS, MINUTE_MS

# Santiago skips midnight, Havana repeats it, Lord Howe changes by half an hour, and Kathmandu is 5:45 ahead of UTC.
ZONES = [
    "UTC",
    "Europe/Berlin",
    "America/Chicago",
    "America/Santiago",
    "America/Havana",
    "Australia/Lord_Howe",
    "Asia/Kathmandu",
]
DAY_STARTS = ["00:00", "00:00", "06:00", "02:30", "22:00"]  # 02:30 is skipped or repeated at a clock change
STEPS_MS = {"": 0, "8h": 8 * HOUR_MS, "1d": DAY_MS, "week": 7 * DAY_MS, "month": 31 * DAY_MS}
DAYS = 24


class Question(NamedTuple):
    """A range with steps."""

    parameters: dict
    from_ms: int
    until_ms: int
    edges: list  # the starts of the steps, from before the range to after it

    @property
    def step_ms(self):
        return STEPS_MS[self.parameters["step"]]

    def step_of(self, time_ms):
        return self.edges[bisect_right(self.edges, time_ms) - 1]

    def parts(self, first_ms, last_ms):
        """Yield (step, start, end) for each step's part that lies both in the range and between two times."""
        for step_ms, next_ms in pairwise(self.edges):
            start_ms, end_ms = max(step_ms, self.from_ms, first_ms), min(next_ms, self.until_ms, last_ms)
            if start_ms < end_ms:
                yield step_ms, start_ms, end_ms


class Calendar:
    """Some weeks around a clock change of a time zone, if the zone has one."""

    def __init__(self, rng, year):
        self.zone = ZoneInfo(rng.choice(ZONES))
        noons = [datetime(year, 1, 1, 12, tzinfo=self.zone) + timedelta(number) for number in range(365)]
        changes = [noon for noon, following in pairwise(noons) if noon.utcoffset() != following.utcoffset()]
        first_day = rng.choice(changes or noons).date() - timedelta(DAYS // 2)
        self._days = [first_day + timedelta(number) for number in range(DAYS)]
        self._all_days = [first_day + timedelta(number) for number in range(-40, DAYS + 40)]
        self.span = range(self._start_of(self._days[0], "00:00"), self._start_of(self._days[-1], "00:00"))

    def random_question(self, rng):
        step, day_start = rng.choice([*STEPS_MS, "1d"]), rng.choice(DAY_STARTS)
        first = rng.randrange(DAYS - 1)
        last = min(first + rng.choice([1, 1, 2, 7, DAYS]), DAYS - 1)
        texts = [self._days[first].isoformat(), self._days[last].isoformat()]
        ends = [self._start_of(self._days[first], day_start), self._start_of(self._days[last], day_start)]
        if rng.random() < 0.3:
            ends[0] += rng.randrange(12 * 60) * MINUTE_MS
            ends[1] = min(ends[1], ends[0] + rng.choice([HOUR_MS, 9 * DAY_MS]))
            texts = [f"@{ends[0]}", datetime.fromtimestamp(ends[1] // 1000, UTC).isoformat().replace("+00:00", "Z")]
        parameters = {"from": texts[0], "until": texts[1], "time_zone": self.zone.key, "day_start": day_start}
        return Question(parameters | {"step": step}, *ends, self._edges(step, day_start) if step else ends)

    def _edges(self, step, day_start):
        days = self._all_days
        if step == "week":
            days = [day for day in days if day.weekday() == 0]
        if step == "month":
            days = [day for day in days if day.day == 1]
        hours = (0, 8, 16) if step == "8h" else (0,)
        return [self._start_of(day, day_start, hour) for day in days for hour in hours]

    def _start_of(self, day, day_start, hours=0):
        local = datetime.combine(day, time.fromisoformat(day_start), self.zone) + timedelta(hours=hours)
        return int(local.timestamp()) * 1000
