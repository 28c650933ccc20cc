"""Timers over outages, rule edits, absent gateways, and the last values that the pages share with the alarms."""

import asyncio
import json
import random
import re
from pathlib import Path

import pytest
import yaml

from highway.alarms.values import check, rule_edit
from highway.alarms.values.rules import EntryRules, rules_as_json
from highway.alarms.values.sensor import Sensor
from highway.alarms.values.sensor_format import compress_sensor, decode_sensor, encode_sensor
from highway.config.schema import TopicSection
from highway.errors import StorageError
from highway.history import backwards, last_value_cache
from highway.history.last_value_cache import LastValueCache
from highway.readings.quality import BAD, FAULT
from highway.readings.state import DATED, WILL
from tests.alarms.cold_store import MINUTE_MS, WatchedSite, cold, shown
from tests.alarms.nights import SETTLE_S, Gateway, after, doors, minutes_of
from tests.harness import packets
from tests.harness.depth import seeds

MANUAL = (Path(__file__).parents[2] / "docs" / "alarms.md").read_text("utf-8")
FREEZER, DOOR, PUMP, INVERTER, GATEWAY = (
    yaml.safe_load(text)[0]
    for text in re.findall(r"```yaml\n(.*?)```", MANUAL.partition("## Recipes")[2], re.DOTALL)[:5]
)


def tanks(**level):
    return {"topic": "tank/+", "log": "tanks", "only_changes": True, "fields": {"level": level, "flow": {}}}


def test_the_freezer_follows_the_timeline_of_the_manual(site):
    rows = re.findall(r"^\| \d+ \| (\S+) \|(?: `(\w+)`)? \|", MANUAL, re.MULTILINE)
    assert len(rows) == 12
    site.reload(FREEZER)
    for value, message in rows:
        site.send("cold/1", {"temp": json.loads(value)})
        assert "".join(state for state, _ in after(site, 300)) == message


def test_the_recipe_for_a_fault_code_clears_when_the_field_is_omitted(site):
    site.reload(INVERTER)
    for _ in range(2):
        site.send("inverter/1", *[{"watts": 0, "fault": "overheat"}] * 3)
        assert after(site, 60) == [("equals", "overheat")]
        for _ in range(12):
            site.send("inverter/1", {"watts": 900})
            site.harness.advance(60)
        assert site.changes() == [("ok", '{"watts": 900}')]


def test_the_recipes_for_a_door_and_a_will_need_no_further_message(site):
    site.reload(DOOR, PUMP)
    site.send("door/1", b"open")
    site.lose("pump/1/link", "offline")
    assert [after(site, seconds) for seconds in (59, 2, 238, 2)] == [
        [],
        [("equals", "offline")],
        [],
        [("equals", "open")],
    ]


@pytest.mark.parametrize("is_stopped", [False, True])
def test_the_recipe_for_a_gateway_reports_its_absence(site, is_stopped):
    site.reload(GATEWAY)
    topic = "$SYS/broker/connection/device/state"
    if is_stopped:
        site.harness.connect("device").send(packets.publish(topic, b"0", retain=True)).drop()
    else:
        site.lose(topic, 0)
    assert (after(site, 899), after(site, 2)) == ([], [("equals", False)])


@pytest.mark.parametrize(("alarm", "cleared"), [({}, [("ok", 20, 11)]), ({"margin": 0.2}, [])])
def test_ten_values_in_a_row_clear_an_alarm_inside_the_widened_band(site, alarm, cleared):
    site.reload(cold(below=2.9, **alarm))
    site.temps(2.8, *[3.0] * 9, 2.9, *[3.0] * 10)
    assert minutes_of(site) == [("below", 0, 0), *cleared]


@pytest.mark.slow
@pytest.mark.parametrize(("alarm", "expected"), [({}, []), ({"missing_after": "5m"}, [("missing", None)])])
def test_an_empty_list_is_an_omission_only_with_missing_after(site, alarm, expected):
    site.reload(cold(above=5, **alarm) | {"readings": "."})
    for payload in [[{"temp": 1}]] * 3 + [[]] * 12:
        site.send("cold/1", payload)
        site.harness.advance(60)
    assert site.changes() == expected


def test_an_outage_pauses_local_timers_and_keeps_since(site, monkeypatch):
    site.reload(doors())
    opened_ms = site.now_ms()
    site.send("door/here", b"open")
    Gateway(site).forward("door/there", b"open")
    assert after(site, 100) == []
    monkeypatch.setattr(check.ValueAlarms, "_outages", lambda _: [(opened_ms + 100_000, opened_ms + 3_700_000)])
    site.harness.advance(3600)
    site.kill()
    site.harness.advance(199)
    assert [one["topic"] for one in site.alarms()] == ["door/there"]
    site.harness.advance(2)
    assert [(one["since_ms"], one["time_ms"]) for one in site.alarms()] == [(opened_ms, opened_ms + 65 * MINUTE_MS)]


@pytest.mark.slow
@pytest.mark.parametrize(("next_minute", "fired_minute"), [(1, 2), (59, 61), (61, 62)])
def test_an_outage_counts_only_if_the_device_has_recorded_through_it(site, monkeypatch, next_minute, fired_minute):
    site.reload(cold(above=5, **{"for": "2m"}))
    site.temps(9)
    outage = site.now_ms(), site.now_ms() + 60 * MINUTE_MS
    monkeypatch.setattr(check.ValueAlarms, "_outages", lambda _: [outage])
    site.harness.advance(3660)
    site.kill()
    site.temps(9, 9, 9, minute=next_minute)
    assert minutes_of(site) == [("above", fired_minute, 0)]


@pytest.mark.slow
@pytest.mark.parametrize("edit", ["reload", "kill"])
@pytest.mark.parametrize(
    "before",
    [tanks(), tanks(alarm={"below": 2}), tanks(path="flow", alarm={"below": 10}), {"topic": "#", "log": "all"}],
    ids=["no rule", "other threshold", "other path", "other log"],
)
def test_a_new_rule_evaluates_a_held_sample_behind_other_changes(site, before, edit):
    site.reload(before)
    site.send("tank/1", {"level": 50}, {"level": 5}, *({"flow": 20 + number} for number in range(300)))
    assert after(site, 1000) == []
    getattr(site, edit)(tanks(alarm={"below": 10, "for": "1m"}), {"topic": "#", "log": "all"})
    site.send("tank/1", {"flow": 20})  # this harness doesn't keep the list of devices over a kill
    assert (site.changes(), after(site, 59), after(site, 2)) == ([], [], [("below", 5)])


def test_a_new_rule_finds_dead_probes_and_wills_but_no_forgotten_topic(site):
    site.reload(tanks(), cold())
    site.send("tank/dead", {"level": 50}, {"level": None})
    site.send("tank/gone", {"level": 5})
    site.harness.broker.core.devices.forget_topic(b"tank/gone")
    site.send("cold/regular", {"temp": 9})
    site.send("cold/lost", {"temp": 1})
    site.lose("cold/lost", {"temp": 9})
    site.reload(tanks(alarm={"below": 10}), cold(above=5))
    assert [one["topic"] for one in site.alarms()] == ["cold/lost"]
    assert (after(site, 599), after(site, 2)) == ([], [("missing", None)])


def test_a_dead_probe_becomes_missing_over_several_edits(site):
    site.reload(tanks(alarm={"below": 1}))
    site.send("tank/1", {"level": 50}, {"level": None})
    for threshold in (2, 3):
        site.reload(tanks(alarm={"below": threshold}))
        assert after(site, 200) == []
    assert after(site, 201) == [("missing", None)]


def test_a_search_that_fails_holds_up_no_reading_and_is_tried_again(site, monkeypatch):
    def fail(*_):
        raise StorageError("input/output error")

    site.reload(tanks())
    site.send("tank/1", {"level": 5})
    site.reload(tanks(alarm={"below": 10}))
    with monkeypatch.context() as patch:
        patch.setattr(backwards, "_wanted_records", fail)
        assert site.changes() == []
        site.send("tank/2", {"level": 6})
        assert site.changes() == [("below", 6)]
        assert "input/output error" in site.values.problems()[0]
    assert (after(site, rule_edit.RETRY_S + 1), site.values.problems()) == ([("below", 5)], [])


def test_a_field_with_an_adopted_sample_is_not_reported_as_unseen(site):
    site.reload(tanks())
    site.send("tank/1", {"level": 50})
    site.reload(tanks(alarm={"below": 10}))
    site.send("tank/2", {"flow": 1})
    assert (site.changes(), site.values.problems()) == ([], [])


def test_a_gateway_is_reported_while_a_pending_alarm_behind_it_is_overdue(site):
    site.reload(doors())
    for name, value in (("site7", b"open"), ("site8", b"closed")):
        gateway = Gateway(site, name)
        gateway.forward(f"door/{name}", value)
        gateway.client.drop()
    assert (after(site, 899), site.values.absent_gateways()) == ([], {})
    assert (after(site, 2), site.values.absent_gateways()) == ([], {"site7": [b"door/site7"]})
    Gateway(site)
    assert (after(site, SETTLE_S), site.values.absent_gateways()) == ([("equals", "open")], {})


@pytest.mark.parametrize("keys", [{}, {"per_topic": True}])
def test_an_idle_check_sleeps_until_a_message_comes(site, monkeypatch, keys):
    monkeypatch.setattr(check, "CHECK_S", 0)
    monkeypatch.setattr(check, "_CHECK_S_PER_LOG", 0)
    site.reload(cold(above=5) | keys)
    site.alarms()

    async def wait(*temps):
        if temps:
            asyncio.get_running_loop().call_later(0.01, site.temps, *temps)
        await asyncio.wait_for(site.values._wait_for_work(site.values._state), 30)
        return "awake"

    site.values._wake.clear()
    assert (site.run(wait(), turns=50), site.run(wait(9))) == (None, "awake")


@pytest.mark.slow
@pytest.mark.parametrize("only_changes", [False, True])
def test_a_stored_sensor_goes_on_like_one_in_memory(only_changes):
    """Only the one in memory takes the short way for normal readings."""
    keys = cold(above=5, **{"for": "1m"}) | {"only_changes": only_changes, "silent_after": "2m"}
    entry = EntryRules.from_json(json.loads(json.dumps(rules_as_json(TopicSection.model_validate(keys)))))
    chance = random.Random(1)
    kept, stored, changes = Sensor(), Sensor(), []
    for arrival_ms in range(10**12, 10**12 + 3000 * MINUTE_MS, MINUTE_MS):
        origin = chance.choice([DATED] * 8 + [0, WILL])
        lag_ms = chance.choice([0] * 8 + [1, 9]) * MINUTE_MS if origin == DATED else 0
        stamp = arrival_ms - lag_ms, arrival_ms, arrival_ms, origin
        values = [chance.choice([1.0] * 6 + [9.0, 9.0, BAD, FAULT, None])]
        stored = decode_sensor(encode_sensor(stored))
        assert decode_sensor(compress_sensor(stored)) == stored
        _, rows, _, _, newest = json.loads(encode_sensor(stored).partition(b"\n")[0])
        samples = filter(None, [newest, *(row[0] for row in rows.values())])
        assert all(len(sample) == 8 for sample in samples), "a longer sample is a new format"
        changes += (made := kept.add(stamp, values, entry, lambda _: 0))
        assert (stored.add(stamp, values, entry, lambda _: 0), stored) == (made, kept)
    assert {change.fires for change in changes} == {"above", "missing", None}


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(3))
def test_polled_and_fresh_pages_show_the_samples_that_the_rules_hold(site, seed):
    rule = {"alarm": {"above": 1000, "missing_after": "1h"}}
    site.reload(tanks() | {"time_field": "at", "fields": {"level": rule, "flow": rule, "never": {}}})
    chance, topics, polled = random.Random(seed), ["tank/1", "tank/2"], LastValueCache(site.harness.broker)
    for number in range(120):
        site.harness.advance(chance.choice([0, 2, 200]))
        lag_s = chance.choice([0, 0, -30, 10, 7200, 9 * 365 * 86_400])
        values = {chance.choice(["level", "flow", "flow"]): chance.choice([number, number, None])}
        send = site.lose if chance.random() < 0.1 else site.send
        send(chance.choice(topics), {"at": site.now_ms() - lag_s * 1000, **values})
        if chance.random() < 0.4:
            site.alarms()
            found = site.run(site.values.evaluations.of([topic.encode() for topic in topics]))
            held = {(t.decode(), name): one.sample.value for t in found for name, one in found[t].held.items()}
            for cache in (polled, LastValueCache(site.harness.broker)):
                page = shown(site, cache, *topics)
                assert {key: value if is_good else None for key, (value, is_good) in page.items()} == held


@pytest.mark.slow
def test_polls_continue_the_search_for_a_held_value_and_parse_no_message_twice(site, monkeypatch):
    site.reload(tanks())
    site.send("tank/1", {"level": 5}, *({"flow": number} for number in range(11_000)))
    site.send("tank/2", {"level": 6, "flow": 1})
    cache = LastValueCache(site.harness.broker)
    with monkeypatch.context() as patch:
        patch.setattr(last_value_cache, "HELD_SEARCH_S", 0)
        assert ("tank/1", "level") not in shown(site, cache, "tank/1", "tank/2")
    assert shown(site, cache, "tank/1", "tank/2")["tank/1", "level"] == (5, True)

    parsed, parse = [], backwards.stamped_readings
    monkeypatch.setattr(backwards, "stamped_readings", lambda *given: parsed.extend(given[0]) or parse(*given))
    site.send("tank/1", {"flow": None})
    for _ in range(2):
        page = shown(site, cache, "tank/1", "tank/2")
        assert (page["tank/1", "level"], page["tank/1", "flow"], len(parsed)) == ((5, True), (10_999, False), 1)


@pytest.mark.slow
@pytest.mark.parametrize("apply", [WatchedSite.reload, WatchedSite.kill])
@pytest.mark.parametrize("is_check_behind", [False, True])
def test_a_corrected_filter_evaluates_the_messages_in_the_other_log(tmp_path, apply, is_check_behind):
    with asyncio.Runner() as runner:
        site = WatchedSite(tmp_path, runner)
        site.reload(doors({"for": "1s"}))
        for name, value in ("front", b"closed"), ("back", b"open"), ("quiet", b"open"):
            site.send(f"door/{name}", value)
        assert len(after(site, 2)) == 2
        apply(site, doors({"for": "1s"}, topic="doors/+"))
        site.send("door/front", b"open")
        site.send("door/back", b"closed")
        if not is_check_behind:
            assert after(site, 2) == [("ok", None)] * 2
        apply(site, doors({"for": "1s"}))
        site.alarms()
        after(site, 2)
        assert sorted(site.values.open) == [b"door/front", b"door/quiet"]


def test_the_decimals_of_add_do_not_narrow_the_default_margin(site):
    site.reload(tanks(add=-273.15, alarm={"above": 2}))
    site.send("tank/1", *({"level": kelvin} for kelvin in [275.2, 275.1, 275.0] * 5 + [274.9]))
    assert site.changes() == [("above", 2.05), ("ok", 1.75)]


@pytest.mark.slow
@pytest.mark.parametrize("apply", [WatchedSite.reload, WatchedSite.kill])
def test_an_edit_of_add_evaluates_a_held_value_again(tmp_path, apply):
    with asyncio.Runner() as runner:
        site = WatchedSite(tmp_path, runner)
        site.reload(tanks(alarm={"above": 10}))
        site.send("tank/1", {"level": 9})
        assert after(site, 1) == []
        for add, change in (1.5, ("above", 10.5)), (0, ("ok", 9)):
            apply(site, tanks(add=add, alarm={"above": 10}))
            assert site.changes() + after(site, 1) == [change]
