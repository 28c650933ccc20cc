"""A corrected rule evaluates the value that an `only_changes` sensor holds, and an edit of the time keys doesn't."""

import asyncio
import json
import time

import pytest

from highway.broker.operations import broker_uptime
from tests.alarms.cold_store import MINUTE_MS, WatchedSite
from tests.alarms.nights import SETTLE_S, Gateway, after, doors
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import request
from tests.harness.log_reader import log_range

MISSING = [("missing", None)]
NARROW, WIDE = {"valid": [0, 100]}, {"valid": [0, 150]}
by_reload_and_restart = pytest.mark.parametrize("apply", [WatchedSite.reload, WatchedSite.kill])


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(broker_uptime, "BREAK_S", 3600)  # the manual clock advances in leaps
    with asyncio.Runner() as runner:
        yield WatchedSite(tmp_path, runner)


def tanks(field=(), alarm=(), **keys):
    level = {**dict(field), "alarm": {"above": 110, "missing_after": "1m", **dict(alarm)}}
    return {"topic": "tank/+", "log": "tanks", "only_changes": True, "fields": {"level": level}, **keys}


def report(site, *payloads):
    for payload in payloads:
        site.harness.advance(1)
        site.send("tank/1", payload)


def changes_after(site, seconds):
    return site.changes() + after(site, seconds)


@pytest.mark.sampled
@pytest.mark.slow
@by_reload_and_restart
@pytest.mark.parametrize(
    ("wrong", "right", "levels", "expected"),
    [
        (NARROW, WIDE, [90, 104], ("ok", 104)),
        (NARROW, WIDE, [104], ("ok", 104)),
        (NARROW, WIDE, [120], ("above", 120)),
        ({"type": "integer"}, {"type": "float"}, [120.5], ("above", 120.5)),
        (WIDE | {"scale": 10}, WIDE, [50], ("ok", 50)),
    ],
)
def test_a_corrected_field_ends_missing(site, apply, wrong, right, levels, expected):
    site.reload(tanks(wrong))
    report(site, *({"level": level} for level in levels))
    assert changes_after(site, 70) == MISSING
    apply(site, tanks(right))
    assert changes_after(site, 70) == [expected]
    site.kill()
    assert changes_after(site, 70) == []


@pytest.mark.parametrize("order", [1, -1])
def test_a_corrected_path_finds_its_value_in_another_message(site, order):
    site.reload(tanks({"path": "state"}))
    report(site, *[{"level": 50}, {"state": "filling"}][::order])
    assert changes_after(site, 70) == MISSING
    site.reload(tanks())
    assert changes_after(site, 1) == [("ok", 50)]


@pytest.mark.parametrize(
    ("wrong", "alarm"), [({"path": "levle"}, {}), ({"valid": [0, 15]}, {"missing_after": "never"})]
)
def test_an_edit_that_is_taken_back_at_once_misses_no_change(site, wrong, alarm):
    site.reload(tanks(alarm=alarm))
    report(site, {"level": 120})
    assert changes_after(site, 1) == [("above", 120)]
    site.reload(tanks(wrong, alarm))
    report(site, {"level": 50})
    site.reload(tanks(alarm=alarm))
    assert changes_after(site, 1) == [("ok", 50)]


def test_a_corrected_field_evaluates_the_will_that_the_old_rule_ignored(site):
    site.reload(tanks(NARROW))
    report(site, {"level": 120})
    assert changes_after(site, 70) == MISSING
    site.lose("tank/1", {"level": 104})
    site.reload(tanks(WIDE))
    assert changes_after(site, 1) == [("ok", 104)]


def test_a_corrected_threshold_ends_the_missing_that_waited_for_its_timer(site):
    site.reload(tanks(alarm={"for": "1h"}))
    report(site, {"level": None})
    assert changes_after(site, 70) == MISSING
    report(site, {"level": 120})
    site.reload(tanks(alarm={"for": "1h", "above": 130}))
    assert changes_after(site, 1) == [("ok", 120)]


def test_a_reading_between_a_reload_and_its_edit_keeps_its_timer(site):
    site.reload(tanks())
    report(site, {"level": 120})
    assert changes_after(site, 1) == [("above", 120)]
    site.reload(tanks() | {"fields": {"level": {"alarm": {"below": 10, "for": "1m"}}}})
    report(site, {"level": 5})
    assert changes_after(site, 70) == [("ok", None), ("below", 5)]


def test_a_corrected_field_fires_no_alarm_while_its_gateway_is_offline(site):
    site.reload(tanks(NARROW, {"missing_after": "1h"}))
    gateway = Gateway(site)
    gateway.forward("tank/1", b'{"level": 120}')
    assert changes_after(site, SETTLE_S) == []
    gateway.client.drop()
    site.harness.advance(60)
    site.reload(tanks(WIDE, {"missing_after": "1h"}))
    assert changes_after(site, 70) == []
    gateway = Gateway(site)
    assert changes_after(site, SETTLE_S) + after(site, SETTLE_S) == [("above", 120)]


@by_reload_and_restart
def test_an_edit_of_readings_evaluates_only_the_fields_without_a_value(site, apply):
    site.reload(tanks())
    report(site, {"level": 50}, {"all": [{"level": 130}]})
    site.send("tank/2", {"all": [{"level": 120}]})
    assert changes_after(site, 1) == []
    apply(site, tanks(readings="all"))
    assert changes_after(site, 1) == [("above", 120)]


def test_an_edit_of_readings_ends_the_missing_of_a_field_that_took_the_list_for_its_value(site):
    site.reload(tanks())
    report(site, {"level": [{"level": 50}]})
    assert changes_after(site, 70) == MISSING
    site.reload(tanks(readings="level"))
    assert changes_after(site, 1) == [("ok", 50)]


def test_an_edit_of_readings_finds_the_first_value_after_an_invalid_one(site):
    site.reload(tanks())
    report(site, {"level": None}, {"all": [{"level": 50}]})
    assert changes_after(site, 70) == MISSING
    site.reload(tanks(readings="all"))
    assert changes_after(site, 1) == [("ok", 50)]


@pytest.mark.slow
@by_reload_and_restart
@pytest.mark.parametrize("keys", [{"time_field": "ts"}, {"time_format": "%Y-%m-%d %H:%M"}, {"time_zone": "+05:00"}])
def test_an_edit_of_the_time_keys_makes_no_backfill_current(site, apply, keys):
    site.reload(doors(time_field="at"))
    for topic, values in ("door/1", ["closed", "open"]), ("door/2", ["open", "closed"]):
        for age_ms, value in zip((0, 60 * MINUTE_MS), values, strict=True):
            site.harness.advance(1)
            site.send(topic, {"at": site.now_ms() - age_ms, "value": value})
    assert changes_after(site, 400) == [("equals", "open")]
    apply(site, doors(**{"time_field": "at"} | keys))
    assert changes_after(site, 400) == []


@pytest.mark.parametrize("field", [WIDE, WIDE | {"path": ["level", "depth"]}])
def test_a_correction_with_a_new_time_field_takes_no_value_from_backfill(site, field):
    site.reload(tanks(NARROW, time_field="at"))
    report(site, {"at": site.now_ms(), "level": 104}, {"at": site.yesterday_ms, "level": 120})
    assert changes_after(site, 70) == MISSING
    site.reload(tanks(field, time_field="ts"))
    assert changes_after(site, 70) == []


@pytest.mark.slow
@by_reload_and_restart
def test_an_edited_threshold_keeps_the_first_bad_value_of_a_new_path(site, apply):
    site.reload(tanks())
    report(site, {"level": 50})
    site.reload(tanks({"path": "depth"}))
    assert changes_after(site, 1) == []
    report(site, {"depth": None})
    assert changes_after(site, 1) == []
    apply(site, tanks({"path": "depth"}, {"above": 120}))
    assert changes_after(site, 70) == MISSING


@pytest.mark.slow
@by_reload_and_restart
@pytest.mark.parametrize("field", [WIDE, NARROW | {"scale": 2}, NARROW | {"type": "integer"}])
def test_an_edit_that_leaves_the_only_value_invalid_does_not_delay_missing(site, apply, field):
    site.reload(tanks(NARROW))
    report(site, {"level": None})
    assert changes_after(site, 50) == []
    site.run(site.watch.store())
    apply(site, tanks(field))
    assert changes_after(site, 20) == MISSING


def test_a_field_has_had_a_value_once_a_correction_makes_an_earlier_one_valid(site):
    by_default = {"missing_after": None}
    site.reload(tanks(WIDE, by_default))
    report(site, {"level": 104}, {"level": None}, {"all": [{"level": 50}]})
    assert changes_after(site, 1200) == MISSING
    for entry in tanks(NARROW, by_default), tanks(WIDE, by_default), tanks(WIDE, by_default, readings="all"):
        site.reload(entry)
        assert changes_after(site, 1200) == []


@pytest.mark.slow
def test_a_correction_finds_a_dated_reading_that_only_the_history_has(tmp_path):
    def entries(field):
        return [tanks(field, {"missing_after": "1s"}, time_field="at", retention="1s", history="30d")]

    storage = {"reaper_interval": "1s"}
    with BrokerProcess(tmp_path, topics=entries(NARROW), storage=storage) as broker, broker.client("pager") as pager:
        pager.subscribe(("$highway/alarms/#", 1))
        with broker.client("tank") as tank:
            for age_s, level in (20, 50), (10, 104):
                tank.publish("tank/1", json.dumps({"at": int(time.time()) - age_s, "level": level}).encode())
        assert json.loads(pager.message().payload)["state"] == "missing"
        wait_until(lambda: log_range(broker.port, "tank/1")["log_start_offset"] == 2)
        broker.write_config({"topics": entries(WIDE), "storage": storage})
        assert request(broker.data / "admin.sock", "/api/v1/reload", method="POST").status == 200
        alarm = json.loads(pager.message().payload)
        assert (alarm["state"], alarm["value"]) == ("ok", 104)


def expiring_tanks(path):
    return tanks({"path": path}, time_field="at", retention="1h")


def expire_messages(site):
    for _ in range(10):
        site.harness.advance(1800)
    log = site.harness.storage.logs["tanks"]
    assert log.log_start_offset == log.log_end_offset


@pytest.mark.sampled
@pytest.mark.slow
@by_reload_and_restart
@pytest.mark.parametrize(("level", "alarms"), [(None, MISSING), (120, [("above", 120)])])
@pytest.mark.parametrize("order", ["backfill, edit", "edit, backfill", "edit, restart, backfill, edit"])
def test_after_an_edit_backfill_does_not_replace_an_expired_value(site, apply, level, alarms, order):
    site.reload(expiring_tanks("level"))
    report(site, {"at": site.now_ms(), "level": level})
    assert changes_after(site, 70) == alarms
    expire_messages(site)
    paths = ["level"]
    for step in order.split(", "):
        site.run(site.watch.store())
        if step == "backfill":
            report(site, {"at": site.yesterday_ms, "level": 60})
        elif step == "edit":
            paths.append(f"level{len(paths)}")
            apply(site, expiring_tanks(paths))
        else:
            site.run(site.values.close())
            site.kill()
        assert changes_after(site, 70) == []
    report(site, {"at": site.now_ms(), "level": 55})
    assert site.changes() == [("ok", 55)]
