"""Alarms follow `corrections`, and the correction of one probe leaves the others alone."""

import asyncio
from datetime import UTC, datetime

import pytest

from highway.broker.operations import broker_uptime
from tests.alarms.cold_store import WatchedSite, shown
from tests.alarms.nights import after

by_reload_and_restart = pytest.mark.parametrize("apply", [WatchedSite.reload, WatchedSite.kill])
CALIBRATED = {"topic": "cold/1", "fields": {"temp": {"add": -0.4}}}


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(broker_uptime, "BREAK_S", 3600)  # the manual clock advances in leaps
    with asyncio.Runner() as runner:
        yield WatchedSite(tmp_path, runner)


def probes(*corrections, alarm=(("below", 0),), field=(), **keys):
    fields = {"temp": {**dict(field), "alarm": dict(alarm)}}
    return {"topic": "cold/+", "log": "cold", "fields": fields, "corrections": list(corrections), **keys}


def told(site, seconds=1):
    alarms = site.alarms()
    site.harness.advance(seconds)
    return [(one["topic"], one["state"], one["value"]) for one in alarms + site.alarms()]


def moment(time_ms):
    return datetime.fromtimestamp(time_ms / 1000, UTC).isoformat()


@by_reload_and_restart
def test_a_held_value_is_evaluated_again_after_each_edit(site, apply):
    site.reload(probes(only_changes=True))
    for topic in "cold/1", "cold/2":
        site.send(topic, {"temp": 0.3})
    assert told(site) == []
    apply(site, probes(CALIBRATED, only_changes=True))
    assert told(site) == [("cold/1", "below", -0.1)]
    apply(site, probes(CALIBRATED, alarm={"below": -1}, only_changes=True))
    assert told(site) == [("cold/1", "ok", -0.1)]
    apply(site, probes(CALIBRATED, only_changes=True))
    assert told(site) == [("cold/1", "below", -0.1)]
    apply(site, probes(only_changes=True))
    assert told(site) == [("cold/1", "ok", 0.3)]


@pytest.mark.parametrize("only_changes", [False, True])
def test_the_timer_of_a_neighbour_goes_on(site, only_changes):
    keys = {"alarm": {"below": 0, "for": "10m"}, "only_changes": only_changes}
    site.reload(probes(**keys))
    site.send("cold/2", {"temp": -5})
    assert told(site, 400) == []
    site.reload(probes(CALIBRATED, **keys))
    assert told(site, 201) == [("cold/2", "below", -5)] * only_changes
    site.send("cold/2", {"temp": -5})
    assert told(site) == [("cold/2", "below", -5)] * (not only_changes)


def test_a_correction_has_the_hysteresis_of_the_same_add_in_the_entry(site):
    alarm = {"above": 2}
    own = {**probes(alarm=alarm, field={"add": -0.25}), "topic": "cold/2", "log": "own"}
    site.reload(own, probes({"topic": "cold/1", "fields": {"temp": {"add": -0.25}}}, alarm=alarm))
    for topic in "cold/1", "cold/2":
        site.send(topic, *({"temp": value} for value in [2.3, 2.1, 2.3, 2.1]))
        assert told(site) == [(topic, "above", 2.05)]


def test_backfill_from_before_new_firmware_is_read_with_the_old_keys(site):
    old = {"until": moment(site.yesterday_ms + 60_000), "fields": {"temp": {"path": "t", "scale": 1}}}
    site.reload(probes(old, field={"scale": 0.1}, time_field="at"))
    site.send("cold/1", {"t": -3, "at": site.yesterday_ms}, {"temp": 40, "at": site.yesterday_ms + 60_000})
    assert told(site) == [("cold/1", "below", -3), ("cold/1", "ok", 4)]


def test_a_held_value_in_a_bad_period_fires_nothing(site):
    keys = {"alarm": {"below": 0, "for": "10m", "missing_after": "1h"}, "only_changes": True}
    site.reload(probes(**keys))
    site.send("cold/1", {"temp": -50})
    assert after(site, 60) == []
    site.reload(probes({"from": moment(site.yesterday_ms), "fields": {"temp": {"valid": False}}}, **keys))
    assert told(site, 900) == []
    assert shown(site, site.polled, "cold/1") == {("cold/1", "temp"): (None, False)}


@by_reload_and_restart
@pytest.mark.parametrize(
    ("own", "limit", "expected"),
    [
        ({"scale": 10}, 10, []),
        ({"unit": "K"}, 5, []),
        ({"unit": "C"}, 5, [9]),
        ({"unit": "deg c"}, 5, [9]),
        ({"unit": "°C", "scale": 0.01}, 5, [9]),
    ],
)
def test_a_held_value_in_a_former_log_keeps_its_scale_and_unit(site, apply, own, limit, expected):
    general = probes(alarm={"above": 10}, field={"scale": 0.1, "unit": "°C"}, only_changes=True)
    site.reload(general)
    site.send("cold/1", {"temp": 90})
    assert told(site) == []
    alarm = {"above": limit}
    apply(site, {**probes(alarm=alarm, field=own, only_changes=True), "topic": "cold/1", "log": "own"}, general)
    assert [value for _, _, value in told(site)] == expected
    assert shown(site, site.polled, "cold/1") == {("cold/1", "temp"): (9, True)}


def test_a_correction_of_another_period_leaves_a_held_sample_alone(site):
    site.reload(probes(only_changes=True))
    site.send("cold/1", {"temp": 5})
    assert told(site) == []
    site.harness.broker.logs.holding = lambda _: set()  # as if the message had expired
    bad = {"until": moment(site.yesterday_ms), "fields": {"temp": {"valid": False}}}
    site.reload(probes(bad, alarm={"below": 6}, only_changes=True))
    assert told(site) == [("cold/1", "below", 5)]
