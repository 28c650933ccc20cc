"""A counter's dropout is no reset, wherever the range ends, and a real reset stays one."""

import asyncio
import json
import re
from array import array
from itertools import pairwise

import pytest

from highway.history.search import RunSearch
from highway.readings import dropouts
from highway.readings.counter_readings import FAR, NEAR
from highway.readings.counters import Consumption
from highway.readings.dropouts import Drops
from highway.readings.reducers import Steps
from highway.readings.selection import Period
from highway.server.http.routes import history
from tests.history.answers import chart
from tests.history.held_site import FIRST_MS, HOUR_MS, running_site
from tests.history.reports.recipes import GUIDE
from tests.history.simulated_site import LOG

DAY = 24  # hours
IN_MANUAL = re.findall(r"(?m)^\| (\d[\d,. ]+) \| a (dropout|reset|correction).* \| (-?[\d.]+) \|$", GUIDE)


def store(site, readings, topic=b"meter/a"):
    payloads = [json.dumps({"ts": FIRST_MS + hour * HOUR_MS, "kwh": kwh}).encode() for hour, kwh in readings]
    site.store(LOG, *payloads, topic=topic)


def report(readings, aggregate, hours=None, **asked):
    """Return the total and the number of resets, for readings of the form (hour, value)."""
    if hours is not None:
        asked |= {"from": f"@{FIRST_MS + hours[0] * HOUR_MS}", "until": f"@{FIRST_MS + hours[1] * HOUR_MS}"}

    async def run():
        async with running_site() as site:
            store(site, readings)
            return await chart(site, topic="meter/a", field="kwh", aggregate=aggregate, **asked)

    (series,) = asyncio.run(run())["series"]
    return sum(point["value"] for point in series["points"]), series["resets"]


@pytest.mark.parametrize("aggregate", ["increase", "consumption"])
def test_the_examples_of_the_manual(aggregate):
    assert len(IN_MANUAL) == 6
    for cells, kind, total in IN_MANUAL:
        values = [float(cell.replace(",", "")) for cell in cells.split(", ")]
        assert report(enumerate(values), aggregate) == (float(total), kind == "reset")


@pytest.mark.parametrize(
    ("values", "total", "resets"),
    [
        pytest.param([9000, 9001, 300, 9003], 3, 0, id="a low value that isn't 0"),
        pytest.param([9000, 9001, -1, 9003], 3, 0, id="an error code"),
        pytest.param([9000, 9001, 0, 9001, 0, 9001, 0, 9002], 2, 0, id="an idle meter"),
        pytest.param([9000, 0, 9001], 1, 0, id="no earlier change"),
        pytest.param([9000, 0, 9000], 0, 0, id="no change at all"),
        pytest.param([9000, 0, 9000, 0, 9000, 9001], 1, 0, id="only a later change"),
        pytest.param([9000, 0, 9001, 0, 9002, 9003], 3, 0, id="a later change, after growth during the dropouts"),
        pytest.param([500, 0, 502, 0, 503], 1005, 2, id="a growing batch a day, first seen full"),
        pytest.param([500, 0, 500, 1000], 1000, 1, id="two batches on the second day, first seen full"),
        pytest.param([0, 64, 0, 64, 64.125], 64.125, 1, id="two boots of a small meter"),
        pytest.param([0, 500, 0, 500, 520], 1020, 2, id="a sudden jump is no small step"),
        pytest.param([250, 0, 250, 0, 250], 500, 2, id="one dose a day, first seen full"),
        pytest.param([0, 250, 0, 250], 500, 1, id="one dose a day, on the second day"),
        pytest.param([250, 0, 250, 0], 250, 2, id="one dose a day, in the second night"),
        pytest.param([500, 0, 502, 0, 500], 1002, 2, id="one batch a day, first seen full"),
        pytest.param([0.2, 0, 0.2], 0.2, 1, id="no earlier change of a small counter"),
        pytest.param([0, 500, 0, 502, 0, 503], 1505, 2, id="one batch a day"),
        pytest.param([999, 1000, 0, 1010], 11, 0, id="back within 1%"),
        pytest.param([999, 1000, 0, 1011], 1012, 1, id="back above 1%"),
        pytest.param([999, 1000, 0, 999], 1000, 1, id="back below the last value"),
        pytest.param([999, 1000, 0], 1, 1, id="not back yet"),
        pytest.param([2**60, 2**60 + 1, 0, 2**60 + 2], 2, 0, id="exact integers"),
    ],
)
def test_only_a_drop_after_which_a_slow_counter_continues_is_a_dropout(values, total, resets):
    assert report(enumerate(values), "increase") == (total, resets)


@pytest.mark.slow
@pytest.mark.parametrize("aggregate", ["increase", "consumption"])
@pytest.mark.parametrize("low_hours", [range(23, 24), range(24, 25), range(22, 27), range(20, 70)], ids=str)
def test_days_that_are_asked_for_one_by_one_add_up(aggregate, low_hours):
    readings = [(hour, 300 if hour in low_hours else 24_000 + hour) for hour in range(4 * DAY + 1)]
    days = [report(readings, aggregate, hours) for hours in pairwise(range(0, 5 * DAY + 1, DAY)) if hours[0] < 4 * DAY]
    assert sum(total for total, _ in days) == (96 if aggregate == "consumption" else 95)
    assert {resets for _, resets in days} == {0}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "hourly", "low"),
    [
        pytest.param(24_000, 1, 0, id="0"),
        pytest.param(24_000, 1, 300, id="a low value that isn't 0"),
        pytest.param(64, 1 / 512, 0, id="a counter below 100"),
    ],
)
def test_each_day_within_a_long_dropout_gets_its_share_of_the_consumption(first, hourly, low):
    readings = [(hour, low if 30 <= hour < 7 * DAY + 6 else first + hour * hourly) for hour in range(9 * DAY + 1)]
    days = [report(readings, "consumption", hours) for hours in pairwise(range(0, 9 * DAY + 1, DAY))]
    assert days == [(pytest.approx(DAY * hourly), 0)] * 9


@pytest.mark.parametrize("after", [0, 1, 24_500], ids=["not back yet", "a new meter", "back above 1%"])
def test_a_day_long_after_a_reset_has_no_consumption(after):
    readings = [(0, 24_000), (1, 24_001), *((hour, 0) for hour in range(2, 8 * DAY)), (8 * DAY, after)]
    assert report(readings, "consumption", (3 * DAY, 4 * DAY)) == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("aggregate", ["increase", "consumption"])
@pytest.mark.parametrize(("first", "expected"), [(499, (0, 0)), (0, (500, 1))])
def test_the_last_change_decides_however_long_ago_it_was(aggregate, first, expected):
    nightly = [(hour, 0 if hour % DAY == 3 else 500) for hour in range(1, 31 * DAY)]
    assert report([(0, first), *nightly], aggregate, (29 * DAY, 30 * DAY)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("aggregate", ["increase", "consumption"])
@pytest.mark.parametrize("first_hour", [0, 12])
@pytest.mark.parametrize("look_back", ["100d", "84h", "4d"])
def test_a_daily_counter_that_fills_in_one_step_keeps_its_amount(aggregate, first_hour, look_back):
    readings = [(hour, 250 if hour % DAY >= 7 else 0) for hour in range(first_hour, 10 * DAY)]
    assert report(readings, aggregate, (6 * DAY + 1, 8 * DAY + 1), look_back=look_back) == (500, 2)


@pytest.mark.parametrize("aggregate", ["increase", "consumption"])
@pytest.mark.parametrize(("last", "expected"), [(501, (0, 0)), (500, (500, 1))])
def test_without_an_earlier_change_the_next_one_decides(aggregate, last, expected):
    nightly = [(hour, 0 if hour % DAY == 3 else 500) for hour in range(9 * DAY)]
    assert report([*nightly, (9 * DAY, last)], aggregate, (0, DAY)) == expected


def test_a_zero_after_an_outage_is_no_start_of_an_increase():
    readings = [(0, 24_000), (1, 24_001), (100, 0), (101, 24_101), (102, 24_102)]
    assert report(readings, "increase", (96, 120), look_back="1d") == (24_102, 1)
    assert report(readings, "increase", (96, 120)) == (101, 0)


@pytest.mark.parametrize("idle_days", [4, 399])
def test_an_increase_counts_from_the_last_reading_before_a_pause(idle_days):
    hour = idle_days * DAY
    readings = [(-hour, 1000), (22, 1040), (23, 1100)]
    assert report(readings, "increase", (0, DAY), step="8h") == (100, 0)


@pytest.mark.parametrize("aggregate", ["increase", "consumption"])
@pytest.mark.parametrize(
    ("readings", "total", "resets"),
    [
        pytest.param({0: 0, 1: 24_000, 2: 24_001}, 24_001, 1, id="a boot"),
        pytest.param({0: 0, 1: 300, 2: 301}, 301, 1, id="a boot, or a burst"),
        pytest.param({0: 0, 1: 0, 2: 24_000, 3: 0, 4: 24_001, 5: 24_002}, 24_002, 1, id="several boots"),
        pytest.param({0: 0, 1: 24_000}, 24_000, 1, id="no later change yet"),
        pytest.param({0: 0, 1: 85}, 85, 1, id="no later change of a small counter yet"),
        pytest.param({0: 0, 1: 24_000, 2: 24_500}, 24_500, 1, id="a fast counter"),
        pytest.param({0: 0, 1: 85, 2: 85.5}, 85.5, 1, id="a small counter"),
        pytest.param({0: 0, 720: 720, 721: 721}, 721, 1, id="a new meter that was offline"),
        pytest.param({0: 0, 1: 1, 2: 2}, 2, 0, id="a new counter"),
        pytest.param({0: 0, 1: 150, 2: 310, 3: 450}, 450, 0, id="a new meter"),
    ],
)
def test_a_sudden_jump_from_a_first_zero_counts_and_is_reported(aggregate, readings, total, resets):
    assert report(readings.items(), aggregate) == (total, resets)
    assert report(readings.items(), aggregate, (0, 1000)) == (total, resets)


@pytest.mark.parametrize("aggregate", ["increase", "consumption"])
@pytest.mark.parametrize(("last", "resets"), [(51, 1), (100, 0)])
def test_the_next_change_judges_a_jump_however_late_it_comes(aggregate, last, resets):
    readings = [(0, 0), *((hour, 50) for hour in range(1, 9 * DAY)), (9 * DAY, last)]
    assert report(readings, aggregate, (0, DAY)) == (50, resets)


def test_a_jump_from_the_zero_of_a_real_reset_counts_in_any_range():
    readings = [(0, 900), *((hour, 0) for hour in range(1, 9 * DAY)), (9 * DAY, 300), (9 * DAY + 1, 301)]
    assert report(readings, "increase", (8 * DAY, 10 * DAY)) == (301, 0)


@pytest.mark.slow
@pytest.mark.parametrize("aggregate", ["increase", "consumption"])
@pytest.mark.parametrize(
    "value_at",
    [
        pytest.param(lambda hour: 24_000 + hour, id="steady"),
        pytest.param(lambda hour: 24_000, id="idle"),
        pytest.param(lambda hour: 0, id="unused"),
        pytest.param(lambda hour: 24_000 + max(0, hour - 9 * DAY), id="idle until long after the range"),
        pytest.param(lambda hour: max(0, hour - 9 * DAY) / 4, id="dry until long after the range"),
        pytest.param(lambda hour: hour % DAY, id="daily"),
        pytest.param(lambda hour: max(0, hour - 6 * DAY) / 4, id="first rain"),
        pytest.param(lambda hour: 0.2 * (hour > 7 * DAY + 5), id="one tip after the range"),
        pytest.param(lambda hour: 0.2 * (hour > 5 * DAY - 5), id="one tip before the range"),
        pytest.param(lambda hour: 0 if hour == 7 * DAY + 2 else 24_000, id="idle, with a dropout after the range"),
        pytest.param(lambda hour: 0 if hour == 5 * DAY - 3 else 24_000, id="idle, with a dropout before the range"),
        pytest.param(lambda hour: 24_000 + hour if hour % DAY else 0, id="0 at midnight"),
    ],
)
def test_an_ordinary_counter_is_searched_once(monkeypatch, aggregate, value_at):
    searches = []
    monkeypatch.setattr(history, "RunSearch", lambda *given, **more: searches.append(1) or RunSearch(*given, **more))
    report([(hour, value_at(hour)) for hour in range(10 * DAY)], aggregate, (5 * DAY, 7 * DAY))
    assert len(searches) == 1


class WatchedValues:
    """Counts how many of some values are read."""

    def __init__(self, values):
        self._values = values
        self.reads = 0

    def __len__(self):
        return len(self._values)

    def __getitem__(self, rows):
        found = self._values[rows]
        self.reads += len(found) if isinstance(rows, slice) else 1
        return found


@pytest.mark.parametrize(
    "values",
    [
        pytest.param(range(20_000), id="steady"),
        pytest.param([999, *[1000] * 10_000, *[0] * 10_000, 1001], id="idle, with a long dropout"),
        pytest.param([999, *[1000, 0] * 5000], id="many dropouts"),
    ],
)
def test_the_search_for_dropouts_works_in_short_pieces(values):
    watched = WatchedValues(values)
    reads = [watched.reads for _ in Drops(watched).find()]
    assert max(later - earlier for earlier, later in pairwise([0, *reads, watched.reads])) < 2100
    assert len(values) <= watched.reads < 10 * len(values)


def test_other_tasks_run_while_a_report_searches_for_dropouts(monkeypatch):
    turns, seen_at = [0], set()
    monkeypatch.setattr("highway.foundations.turns._TURN_S", 0)
    is_drop = dropouts._is_drop
    monkeypatch.setattr(dropouts, "_is_drop", lambda *values: seen_at.add(turns[0]) or is_drop(*values))

    async def count_turns():
        while True:
            turns[0] += 1
            await asyncio.sleep(0)

    async def run():
        async with running_site() as site:
            store(site, enumerate([999, *[1000, 0] * 20]))
            counting = asyncio.create_task(count_turns())
            await chart(site, topic="meter/a", field="kwh", aggregate="consumption")
            counting.cancel()

    asyncio.run(run())
    assert len(seen_at) >= 20


@pytest.mark.parametrize("row", range(1998, 2004))
def test_a_dropout_between_two_pieces_of_work_is_found(row):
    counter = Consumption(Steps(None), Period())
    counter.add(range(3000), array("q", (0 if one == row else 24_000 + one for one in range(3000))))
    list(counter.compute())
    assert [value for value, _ in counter.points()] == [2999]


@pytest.mark.parametrize("reach", [NEAR, FAR], ids=["near", "far"])
@pytest.mark.parametrize("order", [1, -1], ids=["late readings last", "late readings first"])
def test_late_dropouts_before_the_range_keep_the_return_between_them(reach, order):
    counter = Consumption(Steps(None), Period(10, 12), reach)
    runs = [([0, 1, 3, 5], [8999, 9000, 9000, 9000]), ([2, 4], [0, 4500])]
    for times, values in runs[::order]:
        counter.earlier.add(times, values)
    counter.add([10, 11], [0, 9000])
    list(counter.compute())
    assert ([value for value, _ in counter.points()], counter.resets) == ([0], 0)
