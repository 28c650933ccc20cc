"""The API's readers at a site that changes: with corrections, late entries and new units."""

# ruff: noqa: F811  the fixture `site`

import re
from datetime import UTC, datetime
from urllib.parse import urlencode

import pytest
import yaml

from tests.harness.http import ask
from tests.history.api import FIRST_S
from tests.history.edited_site import site  # noqa: F401

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
TEMP = {"temp": {"path": "t", "scale": 0.1, "unit": "°C"}}
BAD = {"valid": False}


def moment(hour):
    return datetime.fromtimestamp(FIRST_S + 3600 * hour, UTC).isoformat().replace("+00:00", "Z")


def during(first, end, **fields):
    return {"from": moment(first), "until": moment(end), "fields": fields}


def entry(log, fields, *corrections, **keys):
    listed = {"corrections": list(corrections)} if corrections else {}
    return {"topic": f"{log}/+", "log": log, "time_field": "ts", "fields": fields, **listed, **keys}


def publish(site, topic, key, by_hour):
    site.publish(topic, [{"ts": FIRST_S + 3600 * hour, key: value} for hour, value in by_hour.items()])


def answer(site, topic, hours=(0, 10), route="series", **query):
    ends = {} if hours is None else {"from": f"@{moment(hours[0])}", "until": f"@{moment(hours[1])}"}
    return site.get(f"{route}?{urlencode({'topic': topic, **ends, **query})}")


def series(site, topic, hours=(0, 10), **query):
    (found,) = answer(site, topic, hours, **query)["series"]
    return found


def values(found):
    return [point["value"] for point in found["points"]]


def hour_of(time_ms):
    return (time_ms - 1000 * FIRST_S) / HOUR_MS


def periods(found):
    return [(hour_of(one["from_ms"]), hour_of(one["until_ms"]), one["bad"]) for one in found.get("corrections", ())]


def numbers_in_tree(site):
    site.wait_until(lambda: ask(site.files, "tree")["complete"])
    return [row["latest"]["number"] for row in site.get("tree?parent=room")["rows"]]


def downloaded(site, topic, field):
    lines = site.response(f"published?{urlencode({'topic': topic, 'field': field})}").lines()
    found = sorted((one["time"], float(one["number"])) for line in lines for one in line.get("values", ()))
    return [value for _, value in found]


@pytest.mark.parametrize("is_in_history", [False, True])
def test_every_reader_applies_the_corrections_of_a_topic_and_a_period(site, is_in_history):
    keys = {"history": "100y", "retention": "1d"} if is_in_history else {}
    firmware = {"topic": "room/a", "from": moment(6), "fields": {"temp": {"path": "c", "scale": 1}}}
    calibration = {"topic": "room/b", "fields": {"temp": {"add": -1}}}
    corrections = firmware, calibration, during(2, 4, temp=BAD) | {"topic": "room/a"}, during(3, 7, rh={"add": 1})
    site.restart(entry("room", TEMP | {"rh": {}, "volts": {}}, *corrections, **keys))
    publish(site, "room/a", "t", {0: 200, 1: 210, 2: 990, 3: 990, 4: 220})
    site.publish("room/a", [{"ts": FIRST_S + 3600 * hour, "c": 17 + hour, "volts": 3} for hour in (6, 7)])
    publish(site, "room/b", "t", {0: 200})
    publish(site, "room/c", "t", {0: 200})
    if is_in_history:
        site.pass_days(3)

    changed, calibrated, plain = answer(site, "room/+")["series"]
    assert (values(changed), values(calibrated), values(plain)) == ([20, 21, 22, 23, 24], [19], [20])
    assert (changed["fields"], changed["units"]) == (["temp", "rh", "volts"], {"temp": "°C"})
    assert (periods(changed), changed["all_corrected"]) == ([(2, 4, True), (6, 10, False)], False)
    assert (periods(calibrated), calibrated["all_corrected"]) == ([(0, 10, False)], True)
    assert not {"corrections", "all_corrected"} & plain.keys()
    assert periods(series(site, "room/a", (3, 7), field="temp")) == [(3, 4, True), (6, 7, False)]
    assert periods(series(site, "room/a", field="rh")) == [(3, 7, False)]
    assert periods(series(site, "room/b", None))[0][0] == 0

    only_bad = series(site, "room/a", (2, 4), field="temp")
    assert (values(only_bad), periods(only_bad)) == ([], [(2, 4, True)])
    for aggregate, value in {"mean": 22, "min": 20, "max": 24, "sum": 110, "last": 24, "count": 5}.items():
        (point,) = answer(site, "room/a", route="history", field="temp", aggregate=aggregate)
        assert point["value"] == value
    assert downloaded(site, "room/a", "temp") == [20, 21, 22, 23, 24]
    last = site.get("values?topic=room/a")
    assert (last["field"], last["values"][0]["value"]) == ("temp", 24)
    if not is_in_history:
        assert [row["values"][0]["value"] for row in site.get("sensors?sort=topic")["sensors"]] == [24, 19, 20]
        assert numbers_in_tree(site) == [24, 19, 20]


@pytest.mark.parametrize("other_keys", [{}, {"time_field": "ts"}])
def test_a_late_entry_describes_and_corrects_the_past(site, other_keys):
    other = {"topic": "#", "log": "other", **other_keys}
    site.restart(other)
    publish(site, "room/a", "t", {0: 200, 1: 990, 2: 300, 3: 100, 4: 220})
    site.reload(entry("room", TEMP, during(1, 2, temp=BAD), only_changes=True), other)

    found = series(site, "room/a")
    assert (values(found), found["unit"], found["fields"]) == ([20, 30, 10, 22], "°C", ["temp"])
    assert periods(found) == [(1, 2, True)]
    assert values(series(site, "room/a", points=3))[-1] == 22  # it holds, so downsampling must keep it
    held = series(site, "room/a", (0, 5), aggregate="mean", unknown="true")
    assert (values(held), held["unknown_ms"]) == ([20.5], HOUR_MS)
    assert downloaded(site, "room/a", "temp") == [20, 30, 10, 22]
    assert site.get("values?topic=room/a")["values"][0]["value"] == 22
    (row,) = site.get("sensors")["sensors"]
    assert (row["values"][0]["value"], row["values"][0]["unit"], row["only_changes"]) == (22, "°C", True)
    assert numbers_in_tree(site) == [22]


def test_a_correction_is_shown_only_where_its_entry_describes_the_readings(site):
    former = entry("room", TEMP, during(0, 1, temp={"add": 1}))
    site.restart(former)
    publish(site, "room/a", "t", {0: 200, 2: 200, 4: 200})
    site.reload(entry("probe", TEMP, during(2, 3, temp=BAD), during(3, 9, temp={"add": 2}), topic="room/a"), former)
    publish(site, "room/a", "t", {6: 200, 8: 200})

    found = series(site, "room/a")
    assert values(found) == [21, 20, 20, 22, 22]
    assert periods(found) == [(0, 1, False), (6, pytest.approx(8), False)]


def test_counters_and_directions_span_new_firmware_and_a_bad_period(site):
    firmware = {"until": moment(3), "fields": {"energy": {"path": "wh", "scale": 0.001}, "wind": {"scale": 0.1}}}
    fields = {"energy": {"unit": "kWh"}, "wind": {"circular": True}}
    site.restart(entry("meter", fields, firmware, during(5, 7, energy=BAD, wind=BAD)))
    publish(site, "meter/a", "wh", {0: 100_000, 1: 101_000, 2: 102_000})
    publish(site, "meter/a", "energy", {3: 103, 4: 104, 5: 9999, 6: 0, 7: 107, 8: 108})
    publish(site, "meter/vane", "wind", {0: 3500, 4: 30, 5: 180})

    consumption = series(site, "meter/a", (0, 8), aggregate="consumption", step="1h")
    assert (values(consumption), consumption["resets"]) == ([1] * 8, 0)
    assert values(series(site, "meter/a", (3, 9), aggregate="increase", step="1h")) == [1, 1, 3, 1]
    within = series(site, "meter/a", (5.25, 5.75), aggregate="consumption")
    assert (values(within), periods(within)) == ([0.5], [(5.25, 5.75, True)])
    assert values(series(site, "meter/vane", field="wind", aggregate="mean")) == [pytest.approx(10)]


@pytest.mark.parametrize("alarm", [{}, {"alarm": {"above": 5, "missing_after": "never"}}])
def test_no_value_holds_into_a_bad_period(site, alarm):
    site.restart(entry("pump", {"on": alarm}, during(2, 5, on=BAD), only_changes=True))
    publish(site, "pump/stuck", "on", {0: 1, 7: 1})
    publish(site, "pump/wild", "on", {0: 1, 4: 0, 7: 1})

    for found in answer(site, "pump/+", aggregate="hours", unknown="true")["series"]:
        assert (values(found), found["unknown_ms"], periods(found)) == ([5], 5 * HOUR_MS, [(2, 5, True)])
    for found in answer(site, "pump/+", (6, 10), aggregate="hours", unknown="true")["series"]:
        assert (values(found), found["unknown_ms"], periods(found)) == ([3], HOUR_MS, [])


def test_a_bad_period_has_no_states(site):
    site.restart(entry("door", {"state": {"type": "text"}}, during(2, 4, state=BAD), only_changes=True))
    publish(site, "door/a", "state", {0: "open", 1: "shut", 3: "open", 6: "open"})

    found = series(site, "door/a", states="true")
    assert ([hour_of(one["time"]) for one in found["states"]], periods(found)) == ([0, 1, 6], [(2, 4, True)])
    shares = series(site, "door/a", field="state", aggregate="hours", shares="true")["shares"]
    assert {one["text"]: one["ms"] / HOUR_MS for one in shares} == {"open": 5, "shut": 1}


def test_the_default_field_follows_a_corrected_path(site):
    site.restart(entry("room", TEMP | {"rh": {}}, {"from": moment(1), "fields": {"temp": {"path": "c"}}}))
    site.publish("room/a", [{"ts": FIRST_S + 3600, "rh": 40, "c": 200}])
    assert site.get("values?topic=room/a")["field"] == "temp"


def change_unit(site, *, keeps_former=False, **keys):
    """Let room/a send Wh to the log `former`, and then kWh to the log `room`. Return the entries of the two logs."""
    former = entry("former", {"energy": {"unit": "Wh"}}, topic="room/+", **keys)
    present = entry("room", {"energy": {"unit": "kWh"}}, topic="room/a", **keys)
    site.restart(former)
    publish(site, "room/a", "energy", {0: 1000, 2: 3000})
    site.reload(*([present, former] if keeps_former else [present]))
    publish(site, "room/a", "energy", {5: 6, 7: 8})
    return former, present


def advised(site):
    """Return the YAML that the refusal of a chart shows, with FACTOR still in it."""
    refusal = answer(site, "room/a")
    assert (refusal["status"], refusal["title"]) == (422, "several units")
    assert refusal["detail"].startswith("energy of room/a has the units Wh and kWh in this range")
    return re.search(r"`(\{.*\})`", refusal["detail"])[1], refusal["detail"]


def test_two_units_are_refused_with_an_entry_that_converts_the_former_log(site):
    former, present = change_unit(site)
    written, _ = advised(site)
    assert written == '{topic: unused/former, log: former, fields: {energy: {unit: "kWh", scale: FACTOR}}}'

    site.reload(former | yaml.safe_load(written.replace("FACTOR", "0.001")), present)
    found = series(site, "room/a")
    assert (values(found), found["unit"]) == ([1, 3, 6, 8], "kWh")


def test_two_units_are_refused_with_other_advice_if_the_former_log_has_an_entry(site):
    former, present = change_unit(site, keeps_former=True)
    written, detail = advised(site)
    assert written == '{log: room, fields: {energy: {unit: "Wh", scale: FACTOR}}}'
    assert "unused" not in detail

    site.reload(present | yaml.safe_load(written.replace("FACTOR", "1000")), former)
    found = series(site, "room/a")
    assert (values(found), found["unit"]) == ([1000, 3000, 6000, 8000], "Wh")


def test_a_range_with_one_unit_uses_no_reading_in_another(site):
    change_unit(site, only_changes=True)
    for hours, aggregate, value, unit in [
        ((4, 8), "increase", 2, "kWh"),
        ((4, 8), "consumption", 2, "kWh"),
        ((0, 4), "consumption", 2000, "Wh"),
        ((0.5, 1), "consumption", 500, "Wh"),
        ((4, 9), "mean", 7, "kWh"),
        ((8, 9), "mean", 8, "kWh"),
    ]:
        found = series(site, "room/a", hours, aggregate=aggregate)
        assert (values(found), found["unit"]) == ([value], unit), (hours, aggregate)
