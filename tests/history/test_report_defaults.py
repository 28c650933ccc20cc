"""What a request for a report means if it has only dates, and says nothing about `hold`."""

import asyncio
from datetime import datetime

import pytest

from highway.config.schema import TopicSection
from highway.server.http.problems import Problem
from highway.server.http.routes import history, steps
from highway.server.http.routes.hold_options import entries_of
from tests.history.answers import chart
from tests.history.held_site import FIRST_MS, HOUR_MS, running_site
from tests.history.simulated_site import LOG

FIRST_DAY = {"from": "2025-01-01", "until": "2025-01-02"}


def ask_oven(*route, **asked):
    """Ask about an oven that has been at 80 since the day before, and reports 32 at 23:00."""

    async def run():
        async with running_site(only_changes=True) as site:
            for hour, temp in (-5, 80), (23, 32):
                site.store(LOG, b'{"ts": %d, "temp": %d}' % (FIRST_MS + hour * HOUR_MS, temp), topic=b"oven/1")
            return await chart(site, *route, topic="oven/1", field="temp", **asked)

    return asyncio.run(run())


@pytest.mark.parametrize(
    ("asked", "values"),
    [
        ({"aggregate": "max"}, [80]),
        ({"step": "1d"}, [78]),
        ({"aggregate": "max", "hold": "false"}, [32]),
        ({"aggregate": "sum"}, [32]),
        ({}, [32]),
        ({"aggregate": "mean", "from": "-2", "until": "latest"}, [56]),
        ({"aggregate": "mean", "from": "0"}, [56]),
    ],
    ids=str,
)
def test_mean_min_and_max_hold_in_a_range_of_time(asked, values):
    (series,) = ask_oven(**FIRST_DAY | asked)["series"]
    assert [point["value"] for point in series["points"]] == values


def test_too_many_held_steps_are_refused_with_a_remedy_that_works():
    with pytest.raises(Problem, match="hold=false"):
        ask_oven(step="1ms", hold="true", **FIRST_DAY)
    assert ask_oven(step="1ms", hold="false", **FIRST_DAY)["series"][0]["points"][0]["value"] == 32


def test_a_timeout_of_held_values_names_the_remedy(monkeypatch):
    monkeypatch.setattr(history, "MAX_QUERY_S", 0)
    with pytest.raises(Problem, match="hold=false"):
        ask_oven(step="1d", **FIRST_DAY)


@pytest.mark.parametrize(
    ("topic_filter", "expected"),
    [(b"meter/a", ["meter/#"]), (b"meter/+", ["meter/#"]), (b"+/a", ["meter/#", "#"]), (b"door", ["#"])],
)
def test_a_later_entry_makes_no_query_hold_whose_topics_it_never_gets(topic_filter, expected):
    entries = [TopicSection(topic="meter/#", log="meters"), TopicSection(topic="#", log="rest", only_changes=True)]
    assert [entry.topic for entry in entries_of(topic_filter, entries)] == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "asked", "meant"),
    [
        ("2025-11-01", {}, "2025-11-01T00:00Z"),
        ("2025-11-01", {"time_zone": "America/Chicago"}, "2025-11-01T00:00-05:00"),
        ("@2025-12-01", {"time_zone": "America/Chicago"}, "2025-12-01T00:00-06:00"),
        ("2025-11-01", {"day_start": "06:00"}, "2025-11-01T06:00Z"),
        ("2025-03-30", {"time_zone": "Europe/Berlin", "day_start": "02:30"}, "2025-03-30T03:30+02:00"),
        ("2025-10-26", {"time_zone": "Europe/Berlin", "day_start": "02:30"}, "2025-10-26T02:30+02:00"),
        ("2025-11-01T00:00:00Z", {"time_zone": "America/Chicago", "day_start": "06:00"}, "2025-11-01T00:00Z"),
        ("1970-01-01", {"time_zone": "Asia/Tokyo"}, "1970-01-01T00:00Z"),
    ],
)
def test_a_date_is_the_start_of_a_local_day(text, asked, meant):
    meant_ms = datetime.fromisoformat(meant).timestamp() * 1000
    assert ask_oven(until=text, **asked)["until_ms"] == meant_ms
    assert (ask_oven(**asked, **{"from": text})["from_ms"] or 0) == meant_ms


def test_a_month_between_two_dates_is_one_step():
    november = {"from": "2025-11-01", "until": "2025-12-01", "time_zone": "America/Chicago", "step": "month"}
    start = datetime.fromisoformat("2025-11-01T00:00-05:00")
    assert ask_oven(steps.step_starts, **november) == {"starts": [start.timestamp() * 1000]}
