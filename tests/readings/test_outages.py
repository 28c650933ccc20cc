"""Only a sensor with a fixed interval has outages, however its readings arrive."""

import random
from itertools import accumulate, batched

import pytest

from highway.readings.outages import Outages

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
QUARTER = 15 * MINUTE


def found(runs):
    outages = Outages()
    for run in runs:
        outages.add(run)
    return [(one.before_ms, one.after_ms) for one in outages.find()]


@pytest.mark.parametrize("run_length", [1, 7, 64, 1000])
@pytest.mark.parametrize("order", [list, reversed])
def test_an_outage_is_found_wherever_it_lies(run_length, order):
    for count in 1, 2, 63, 64, 65, 128, 199:
        times = [QUARTER * row + 18 * HOUR * (row >= count) for row in range(200)]
        assert found(order(list(batched(times, run_length, strict=False)))) == [(times[count - 1], times[count])]


@pytest.mark.parametrize("count", [500, 511, 512, 513])
def test_two_missing_readings_are_found_among_complete_groups(count):
    rng = random.Random(count)
    times = [QUARTER * (row + 2 * (row >= count)) + rng.randrange(10_000) for row in range(1000)]
    assert found(batched(times, 300, strict=False)) == [(times[count - 1], times[count])]


def test_blocks_and_single_readings_have_outages_between_them():
    runs = [range(0, DAY, MINUTE), range(DAY, 2 * DAY, MINUTE), range(3 * DAY, 4 * DAY, MINUTE), [5 * DAY]]
    assert found(runs) == [(2 * DAY - MINUTE, 3 * DAY), (4 * DAY - MINUTE, 5 * DAY)]


def test_backfill_closes_an_outage():
    days = [list(range(day * DAY, (day + 1) * DAY, QUARTER)) for day in range(9)]
    assert found([*days[:3], *days[5:], days[3]]) == [(days[3][-1], days[5][0])]
    assert found([*days[:3], *days[5:], days[4], days[3]]) == []


@pytest.mark.parametrize(
    "pauses",
    [
        lambda rng: [int(rng.expovariate(1 / QUARTER)) for _ in range(2000)],
        lambda rng: [QUARTER + rng.randint(-MINUTE, MINUTE) for _ in range(500)],
        lambda _: [MINUTE] * 120 + [QUARTER] * 200 + [MINUTE] * 200,
        lambda _: [QUARTER] * 50 + [2 * QUARTER] + [QUARTER] * 50,
        lambda _: [1000] * 50 + [20_000] + [1000] * 50,
    ],
    ids=["events", "jitter", "changed interval", "one late reading", "reconnect"],
)
def test_other_pauses_are_no_outages(pauses):
    assert found([list(accumulate(pauses(random.Random(0))))]) == []


def working(day, from_hour=6, until_hour=20):
    return list(range(day * DAY + from_hour * HOUR, day * DAY + until_hour * HOUR, QUARTER))


@pytest.mark.parametrize(
    "runs",
    [
        [working(day)[day // 4 :] for day in range(30)],
        [working(0, from_hour=15), *map(working, range(1, 7)), working(7, until_hour=9)],
        [working(day, 8, 17) for day in range(28) if day % 7 < 5],
        [list(range(hour * HOUR, hour * HOUR + 24, 2)) for hour in range(50)],
    ],
    ids=["solar inverter", "range that cuts its days", "shifts", "uploads without timestamps"],
)
def test_the_pauses_of_a_schedule_are_no_outages(runs):
    assert found(runs) == []


def test_a_day_that_ends_early_breaks_the_schedule():
    days = [working(day, until_hour=12 if day == 7 else 20) for day in range(15)]
    assert found(days) == [(days[6][-1], days[7][0]), (days[7][-1], days[8][0])]


def test_the_last_attempts_of_a_dying_sensor_are_no_schedule():
    times = [*range(0, DAY + 1, QUARTER), 2 * DAY, 5 * DAY, 6 * DAY, 15 * DAY]
    assert found([times])[0] == (DAY, 2 * DAY)
