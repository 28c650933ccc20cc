"""Without a written `margin`, four hours on the normal side of the threshold clear an alarm."""

import asyncio

import pytest

from tests.alarms.cold_store import cold
from tests.alarms.nights import after, minutes_of
from tests.alarms.vehicle import Vehicle

HOUR_S = 3600
FLOOD = 213.11
USUAL = 210.42


@pytest.mark.parametrize(("kind", "sign"), [("above", 1), ("below", -1)])
def test_a_second_flood_raises_a_second_alarm(site, kind, sign):
    site.reload(cold(**{kind: 212.5 * sign}))
    site.temps(FLOOD * sign, *[USUAL * sign] * 300, FLOOD * sign)
    assert minutes_of(site) == [(kind, 0, 0), ("ok", 241, 1), (kind, 301, 301)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "values"),
    [
        pytest.param({"above": 212.5, "margin": 3}, [FLOOD] + [USUAL] * 300, id="written margin"),
        pytest.param({"above": -18}, ([-17.8] * 20 + [-18.3] * 200) * 2, id="cycling freezer"),
        pytest.param({"below": 10}, [9] + [10] * 300 + [9], id="battery at its threshold"),
        pytest.param({"below": 5}, [4] + [5] * 300 + [4], id="lowest threshold of a battery"),
        pytest.param({"below": 3}, [2.9] + [3] * 300 + [2.9], id="voltage at its threshold"),
        pytest.param({"above": 4}, ([5] * 20 + [4] * 200) * 2, id="fridge in whole degrees"),
    ],
)
def test_one_alarm_stays_open(site, rule, values):
    site.reload(cold(**rule))
    site.temps(*values)
    assert len(site.alarms()) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "limit", "wrong"), [("below", 1, 0), ("below", 2, 1), ("below", 4, 3), ("above", 3, 4)]
)
def test_a_small_count_at_its_threshold_clears(site, kind, limit, wrong):
    site.reload(cold(**{kind: limit}))
    site.temps(wrong, *[limit] * 300, wrong)
    assert minutes_of(site) == [(kind, 0, 0), ("ok", 241, 1), (kind, 301, 301)]


def test_crossing_the_edge_of_the_margin_does_not_restart_the_four_hours(site):
    site.reload(cold(above=212.5, **{"for": "10m"}))
    site.temps(*[FLOOD] * 11, *[208.2, 208.3] * 150)
    assert minutes_of(site) == [("above", 10, 0), ("ok", 251, 11)]


def test_leaving_the_margin_clears_after_the_for_duration(site):
    site.reload(cold(above=212.5, **{"for": "30m"}))
    site.temps(*[FLOOD] * 31, *[USUAL] * 69, *[200] * 40)
    assert minutes_of(site) == [("above", 30, 0), ("ok", 130, 100)]


def test_a_longer_for_duration_applies(site):
    site.reload(cold(above=212.5, **{"for": "5h"}))
    site.temps(*[FLOOD] * 301, *[USUAL] * 310)
    assert minutes_of(site) == [("above", 300, 0), ("ok", 601, 301)]


def test_a_held_value_clears_without_a_further_reading(site):
    site.reload(cold(above=212.5) | {"only_changes": True})
    site.send("cold/1", {"temp": FLOOD}, {"temp": USUAL})
    assert after(site, 4 * HOUR_S - 1) == [("above", FLOOD)]
    assert after(site, 2) == [("ok", USUAL)]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("has_clock_battery", [True, False])
@pytest.mark.parametrize("sensor", ["periodic", "dated", "only_changes"])
def test_the_time_adds_up_over_runs_of_two_minutes(tmp_path, monkeypatch, sensor, has_clock_battery):
    monkeypatch.setattr("highway.alarms.values.rules.SETTLING_MS", 600_000)
    with asyncio.Runner() as runner:
        site = Vehicle(tmp_path, runner)
        site.kill(cold(above=212.5) | {"only_changes": sensor == "only_changes"})
        site.send("cold/1", {"temp": FLOOD}, {"temp": USUAL})
        assert site.changes() == [("above", FLOOD)]
        runs = 0
        while not (changes := site.changes()) and runs < 10:
            site.wait(30)
            if sensor != "only_changes":
                site.send("cold/1", {"temp": USUAL, "at": site.now_ms() if sensor == "dated" else None})
            site.wait(90)
            site.cut_power(HOUR_S, date_ms=None if has_clock_battery else site.clock.now_ms())
            runs += 1
    assert changes == [("ok", USUAL)]
    assert 5 <= runs <= 7  # each power cut may forget a fifth of its run
