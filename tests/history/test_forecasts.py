"""Readings that are dated in the future keep their points, although values hold by default."""

import asyncio
import json
from unittest.mock import patch

import pytest

from highway.clock import SystemClock
from highway.errors import StorageError
from highway.history import lead_watch
from highway.history.lead_watch import measure_leads
from highway.readings.leads import CLOCK_LEAD_MS, read_lead
from tests.harness.commands import highway
from tests.history.answers import chart, copy_files, query
from tests.history.held_site import HOUR_MS, running_site
from tests.history.simulated_site import DAY_S, LOG

# Readings of the form (hours from now, value).
READINGS = {b"site/price": [(-2, 10), (-1, 20), (24, 30), (25, 60)], b"site/oven": [(-100, 80), (-1, 20)]}


def means(first_hour, last_hour, **asked):
    async def run():
        async with running_site(only_changes=True) as site:
            now_ms = site.clock.now_ms()
            for topic, readings in READINGS.items():
                payloads = [json.dumps({"ts": now_ms + hour * HOUR_MS, "v": v}).encode() for hour, v in readings]
                site.store(LOG, *payloads, topic=topic)
            period = {"from": f"@{now_ms + first_hour * HOUR_MS}", "until": f"@{now_ms + last_hour * HOUR_MS}"}
            return await chart(site, topic="site/+", field="v", aggregate="mean", **period, **asked)

    return {one["topic"]: point["value"] for one in asyncio.run(run())["series"] for point in one["points"]}


def test_a_range_in_the_future_has_the_readings_that_are_dated_in_it():
    assert means(24, 48) == {"site/price": 45}


def test_in_a_range_that_has_just_begun_only_a_topic_without_future_readings_holds():
    assert means(-4, 720) == pytest.approx({"site/price": 30, "site/oven": 65})


def test_values_hold_in_a_range_that_is_mostly_over():
    assert means(-100, 48) == pytest.approx({"site/price": 15, "site/oven": 79.4})


def test_values_hold_on_request_and_never_beyond_now():
    assert means(-4, 720, hold="true") == pytest.approx({"site/price": 15, "site/oven": 65})
    assert means(24, 48, hold="true") == {}


@pytest.mark.slow
@pytest.mark.parametrize("history", [None, "3650d"])
@pytest.mark.parametrize("only_changes", [False, True])
def test_each_day_of_a_forecast_for_a_week_is_found(tmp_path, history, only_changes):
    async def run():
        async with running_site(history, only_changes=only_changes) as site:
            now_ms = site.clock.now_ms()
            for day in range(7):
                times = range(now_ms + 24 * day * HOUR_MS, now_ms + 24 * (day + 1) * HOUR_MS, HOUR_MS // 12)
                site.store(LOG, *(json.dumps({"ts": ts, "v": day}).encode() for ts in times), topic=b"site/forecast")
            if history:
                await site.write_all()
            copy_files(site, tmp_path / "data")
            period = {"from": f"@{now_ms + 120 * HOUR_MS}", "until": f"@{now_ms + 144 * HOUR_MS}"}
            asked = {"topic": "site/+", "field": "v", **period}
            return now_ms, period, [await chart(site, aggregate=one, **asked) for one in ("count", "mean", "increase")]

    now_ms, period, charts = asyncio.run(run())
    assert [[one["points"][0]["value"] for one in found["series"]] for found in charts] == [[288], [5], [1]]
    words = "--from", period["from"], "--until", period["until"]
    with patch.object(SystemClock, "now_ms", return_value=now_ms):
        assert query(tmp_path / "data", "select count(*), avg(v) from readings", *words)[0] == [(288, 5)]
        assert len(highway("export", "jsonl", LOG, "--data-dir", tmp_path / "data", *words).out.splitlines()) == 288


def store_ahead(site, days):
    """Store a reading that is dated some days ahead, and return its time."""
    time_ms = site.clock.now_ms() + days * 24 * HOUR_MS
    site.store(LOG, json.dumps({"ts": time_ms, "v": days}).encode(), topic=b"site/price")
    return time_ms


def searched_days(site):
    """Return for how many days before now a search for the present begins."""
    now_ms = site.clock.now_ms()
    lead = read_lead(site.storage.meta, LOG, site.description, now_ms)
    return round((now_ms - lead.first_commit_ms(now_ms, now_ms)) / CLOCK_LEAD_MS)


@pytest.mark.slow
@pytest.mark.parametrize("history", [None, "3650d"])
@pytest.mark.parametrize("measured", ["never", "before", "after"])
def test_a_past_range_has_the_forecasts_that_were_published_long_before(tmp_path, history, measured):
    """`before` stands for a rollback to a release that stores the forecast, and leaves the stored lead as it is."""

    async def run():
        async with running_site(history) as site:
            site.log_keys["retention_ms"] = 4 * 24 * HOUR_MS if history else None
            site.reload()
            store_ahead(site, 0)
            site.pass_time(2 * DAY_S)
            if measured == "before":
                await site.finish(measure_leads(site.broker.core))
            time_ms = store_ahead(site, 9)
            if history:
                await site.write_all()
            site.pass_time(12 * DAY_S)
            if measured == "after":
                await site.finish(measure_leads(site.broker.core))
                assert searched_days(site) == 9
            copy_files(site, tmp_path / "data")
            found = await chart(site, topic="site/+", field="v", **{"from": f"@{time_ms}"})
            return site.clock.now_ms(), time_ms, found["series"][0]["points"]

    now_ms, time_ms, points = asyncio.run(run())
    assert points == [{"time": time_ms, "value": 9}]
    words = "--from", f"@{time_ms}"
    with patch.object(SystemClock, "now_ms", return_value=now_ms):
        assert query(tmp_path / "data", "select v from readings", *words)[0] == [(9,)]
        if not history:
            assert len(highway("export", "jsonl", LOG, "--data-dir", tmp_path / "data", *words).out.splitlines()) == 1


@pytest.mark.parametrize(("days", "searched"), [(0, 1), (400, 400), (401, 1)])
def test_a_search_begins_earlier_only_for_forecasts_and_until_the_time_keys_change(days, searched):
    async def run():
        async with running_site() as site:
            store_ahead(site, days)
            site.pass_time(3 * DAY_S)
            await site.finish(measure_leads(site.broker.core))
            assert searched_days(site) == searched
            site.description = site.description._replace(time_field="other")
            assert searched_days(site) == round(site.clock.now_ms() / CLOCK_LEAD_MS)

    asyncio.run(run())


@pytest.mark.parametrize(("history", "searched"), [(None, 3), ("3650d", 300)])
def test_a_lead_ends_when_retention_has_deleted_its_reading(history, searched):
    async def run():
        async with running_site(history) as site:
            site.log_keys["retention_ms"] = 10 * 24 * HOUR_MS
            site.reload()
            found = []
            for days_ahead, days in (300, 8), (3, 6):
                store_ahead(site, days_ahead)
                if history:
                    await site.write_all()
                site.pass_time(days * DAY_S)
                await site.finish(measure_leads(site.broker.core))
                found.append(searched_days(site))
            assert site.storage.logs[LOG].log_start_offset == 1
            return found

    assert asyncio.run(run()) == [300, searched]


def test_an_interrupted_measurement_keeps_its_progress():
    whole_scan = lead_watch.scan

    async def interrupted_scan(log, offsets):
        async for found in whole_scan(log, range(offsets.start, 2)):
            yield found
        raise StorageError("the disk is gone", "attach it")

    async def run():
        async with running_site() as site:
            site.log_keys["retention_ms"] = None
            site.reload()
            for days in 0, 0, 20:
                store_ahead(site, days)
                site.pass_time(3 * DAY_S)
            with patch.multiple(lead_watch, scan=interrupted_scan, _SAVED_RECORDS=1):
                await site.finish(measure_leads(site.broker.core))
            assert searched_days(site) == 6
            await site.finish(measure_leads(site.broker.core))
            assert searched_days(site) == 20

    asyncio.run(run())
