"""`aggregate=consumption` interpolates a counter at the edges of the steps, wherever its readings are stored."""

import asyncio
import json
import random
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from highway.descriptions import Description
from highway.readings.reducers import Steps
from highway.server.http.problems import Problem
from tests.harness.depth import seeds
from tests.history.answers import chart
from tests.history.simulated_site import LOG, TIMED, Site

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
FIRST_MS = 1_735_689_600_000  # 2025-01-01
ZONES = [ZoneInfo(name) for name in ("Europe/Berlin", "America/Santiago", "Australia/Lord_Howe")]


@asynccontextmanager
async def running_site(description=TIMED, history=None):
    site = Site(history=history)
    site.description = description
    if history is None:
        site.log_keys["retention_ms"] = None
    try:
        yield site.start()
    finally:
        await site.stop_writers()


async def consumption(site, from_ms, until_ms, topic="meter/+", **query):
    """Return the value of each step, by topic."""
    query |= {"from": f"@{from_ms}", "until": f"@{until_ms}"}
    answer = await chart(site, topic=topic, aggregate="consumption", **query)
    return {one["topic"]: {point["time"]: point["value"] for point in one["points"]} for one in answer["series"]}


def random_meter(rng, midnights):
    """Return (time, value as sent, value without resets) for a year with outages, resets and corrections."""
    readings, time_ms, sent, corrected = [], midnights[rng.randrange(33, 60)], 5000.0, 0.0
    while time_ms < midnights[-35]:
        readings.append((time_ms, sent, corrected))
        next_midnight = next(one for one in midnights if one > time_ms + HOUR_MS)
        time_ms = rng.choice([next_midnight, next_midnight + 3000, time_ms + rng.randrange(1, 60) * HOUR_MS])
        time_ms += rng.randrange(90) * DAY_MS if rng.random() < 0.04 else 0
        growth = -0.01 * sent if rng.random() < 0.05 else rng.uniform(0, 50)
        is_reset = sent > 100 and growth > 0 and rng.random() < 0.05
        sent, corrected = growth if is_reset else sent + growth, corrected + growth
    return readings


async def store_year(site, rng, meters):
    """Store readings when they are taken, or much later if they have timestamps. Some messages lack the counter."""
    arrivals = []
    for topic, readings in meters.items():
        for time_ms, sent, _ in readings:
            delay_ms = rng.randrange(50) * DAY_MS if site.description.time_field and rng.random() < 0.1 else 0
            arrivals.append((time_ms + delay_ms, topic, json.dumps({"ts": time_ms, "kwh": sent})))
            if rng.random() < 0.2:
                other_ms = time_ms + rng.randrange(1, 200) * HOUR_MS
                arrivals.append((other_ms, topic, json.dumps({"ts": other_ms, "kwh": None})))
    for arrival_ms, topic, payload in sorted(arrivals):
        site.clock.advance((arrival_ms - site.clock.now_ms()) / 1000)
        site.store(LOG, payload.encode(), topic=topic.encode())
        if site.history_keys["history"] and rng.random() < 0.05:
            await site.write_all()


def interpolated(readings, edges, from_ms, until_ms, look_back_ms):
    reached = [one for one in readings if from_ms - look_back_ms <= one[0] <= until_ms + look_back_ms]
    if not reached:
        return {}
    times, _, counter = zip(*reached, strict=True)
    clipped = np.clip(edges, max(from_ms, times[0]), min(until_ms, times[-1]))
    steps = zip(edges, np.diff(clipped), np.diff(np.interp(clipped, times, counter)), strict=False)
    return {start_ms: used for start_ms, length_ms, used in steps if length_ms}


@pytest.mark.parametrize("seed", seeds(8))
def test_consumption_equals_the_interpolated_counter_and_adds_up(seed):
    rng = random.Random(seed)
    zone = ZONES[seed % len(ZONES)]

    async def check(site):
        today = datetime.fromtimestamp(site.clock.now_ms() // 1000, zone).replace(hour=0, minute=0, second=0)
        days = {int(day.timestamp()) * 1000: day for day in (today + timedelta(n) for n in range(-31, 400))}
        edges = {
            "1d": list(days),
            "week": [ms for ms, day in days.items() if day.weekday() == 0],
            "month": [ms for ms, day in days.items() if day.day == 1],
        }
        meters = {f"meter/{number}": random_meter(rng, edges["1d"]) for number in range(3)}
        await store_year(site, rng, meters)
        common = {"time_zone": zone.key, "field": "kwh"}
        for _ in range(25):
            from_ms = rng.choice(edges["1d"]) + rng.choice([0, rng.randrange(DAY_MS)])
            until_ms = from_ms + rng.choice([1, 3, 30, 365]) * DAY_MS
            step, look_back, topic = rng.choice([*edges]), rng.choice([0, 5, 100]), rng.choice(["meter/+", "meter/0"])
            found = await consumption(site, from_ms, until_ms, topic, step=step, look_back=f"{look_back}d", **common)
            for name in meters if topic == "meter/+" else [topic]:
                expected = interpolated(meters[name], edges[step], from_ms, until_ms, look_back * DAY_MS)
                assert found.get(name, {}) == pytest.approx(expected, abs=1e-6)
        months = await consumption(site, edges["month"][0], edges["month"][-1], step="month", **common)
        for first_ms, end_ms in pairwise(edges["month"]):
            cuts = [first_ms, *sorted(rng.sample(range(first_ms, end_ms), 2)), end_ms]
            parts = [await consumption(site, *part, step="1d", **common) for part in pairwise(cuts)]
            for name in meters:
                total = sum(sum(part.get(name, {}).values()) for part in parts)
                assert total == pytest.approx(months[name].get(first_ms, 0), abs=1e-6)

    async def run():
        async with running_site(Description() if seed & 1 else TIMED, None if seed & 2 else "3650d") as site:
            await check(site)

    asyncio.run(run())


def used(readings, first_day, end_day, **query):
    """Return the consumption by day for readings of the form (day, value)."""

    async def run():
        async with running_site() as site:
            payloads = [json.dumps({"ts": FIRST_MS + day * DAY_MS, "kwh": kwh}).encode() for day, kwh in readings]
            site.store(LOG, *payloads, topic=b"meter/a")
            return await consumption(site, FIRST_MS + first_day * DAY_MS, FIRST_MS + end_day * DAY_MS, **query)

    return {(ms - FIRST_MS) / DAY_MS: value for ms, value in asyncio.run(run()).get("meter/a", {}).items()}


@pytest.mark.parametrize(
    ("readings", "days", "query", "expected"),
    [
        pytest.param([(0, 100), (31, 1000), (59, 1700)], (0, 365), {"step": "month"}, {0: 900, 31: 700}, id="monthly"),
        pytest.param([(0, 0), (10, 50)], (3, 5), {}, {3: 10}, id="no step and no reading in the range"),
        pytest.param([(0, 0), (10, 50)], (5, 3), {}, {}, id="reversed range"),
        pytest.param([(1, 7)], (0, 5), {}, {}, id="one reading"),
        pytest.param([(0, 0), (201, 201)], (100, 101), {}, {100: 1}, id="100 days on each side"),
        pytest.param([(0, 0), (202, 202)], (100, 101), {}, {}, id="101 days"),
        pytest.param([(0, 0), (20_000, 9)], (0, 1), {"look_back": "30000d"}, {}, id="dated in the future"),
        pytest.param([(0, 0), (1, 5), (1, 6), (2, 9)], (0, 2), {"step": "1d"}, {0: 5, 1: 4}, id="same time twice"),
        pytest.param([(0, 24330.1), (1, 24342.3)], (0, 1), {}, {0: 12.2}, id="no binary noise"),
        pytest.param(
            [(0, 0), (1, 5)],
            (0, 1),
            {"step": "99999999999999d", "time_zone": "Europe/Berlin"},
            {-20089 - 1 / 24: 5},
            id="huge step",
        ),
    ],
)
def test_consumption_at_its_limits(readings, days, query, expected):
    assert used(readings, *days, **query) == expected


def test_too_many_steps_between_two_readings_are_refused():
    with pytest.raises(Problem, match="a longer step"):
        used([(0, 0), (10, 50)], 3, 5, step="1ms")


@pytest.mark.parametrize("zone", ZONES, ids=str)
@pytest.mark.parametrize("minutes", [7, 15, 60, 120, 360])
def test_steps_are_those_of_other_aggregates_when_the_clocks_change(zone, minutes):
    steps = Steps(minutes * 60_000, zone)
    for day in pairwise(range(FIRST_MS, FIRST_MS + 365 * DAY_MS, DAY_MS)):
        if len({datetime.fromtimestamp(ms / 1000, zone).utcoffset() for ms in day}) > 1:
            ends = {steps.start_of(ms): ms + 60_000 for ms in range(*day, 60_000)}
            assert list(steps.between(*day)) == list(ends.items())
