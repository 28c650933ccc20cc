"""Each change of a value with an alarm is one stored message."""

import pytest

from highway.alarms.values import check, sensors
from highway.broker.extensions.bridge_properties import Trail
from highway.broker.recent_losses import recent_losses
from highway.errors import StorageError
from tests.alarms.cold_store import MINUTE_MS, cold
from tests.harness import packets


def test_a_backlog_gives_the_alarms_that_live_readings_would_have_given(site):
    entry = cold(above=-15, **{"for": "2m"})
    entry["fields"]["temp"]["unit"] = "°C"
    site.reload(entry)
    site.temps(-20, -8, -8, -20, -9, None, -7, -6, -20, -14, -20, -21, -22)
    common = {"topic": "cold/1", "silent_after_ms": None, "field": "temp", "limit": -15, "unit": "°C"}

    def at(since, minute):
        time_ms = site.yesterday_ms + minute * MINUTE_MS
        return {**common, "time_ms": time_ms, "last_ms": time_ms, "since_ms": site.yesterday_ms + since * MINUTE_MS}

    assert site.alarms() == [{**at(4, 6), "state": "above", "value": -7}, {**at(10, 12), "state": "ok", "value": -22}]
    assert site.harness.storage.logs["_alarms"].high_watermark == 2


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("alarm", "values", "expected"),
    [
        ({"above": -15}, [-15, -14.9, -15.1, -14.9, -15.3, -15.4], [("above", -14.9), ("ok", -15.4)]),
        ({"above": 5}, [5.1, 4.9, 5.1, 4.8], [("above", 5.1), ("ok", 4.8)]),
        ({"below": 0}, [0, -0.1, 0, 0.1, -0.1, 0.3], [("below", -0.1), ("ok", 0.3)]),
        ({"above": 0}, [0.1, -0.1, 3, 0], [("above", 0.1), ("ok", 0)]),
        ({"below": 100, "margin": 0}, [99, 100], [("below", 99), ("ok", 100)]),
        ({"above": 30, "margin": 5}, [31, 26, 24], [("above", 31), ("ok", 24)]),
        ({"above": 1001, "below": 999}, [1002, 1000.6, 1000, 998], [("above", 1002), ("ok", 1000), ("below", 998)]),
        ({"above": 8, "below": 2}, [9, 1, 5], [("above", 9), ("below", 1), ("ok", 5)]),
        ({"above": 8, "below": 2, "for": "1m"}, [9, 9, 5, 1, 1], [("above", 9), ("below", 1)]),
        ({"above": 8, "below": 2, "for": "2m"}, [9, -127, 9, 5, -127, 5, 5, 5], [("above", 9), ("ok", 5)]),
        ({"below": 2, "above": 8}, [1.9, 2, 2.1, 1.9, 2.1, 2.2], [("below", 1.9), ("ok", 2.2)]),
        ({"below": 2}, [1.99, 2.04, 2.05], [("below", 1.99), ("ok", 2.05)]),
        ({"below": 2}, [1, 2.1], [("below", 1), ("ok", 2.1)]),
        ({"above": 1.05}, [1.1, 0.9, 0.8], [("above", 1.1), ("ok", 0.8)]),
        ({"below": 0.9}, [0.97, 0.80, 0.91, 0.97], [("below", 0.8), ("ok", 0.97)]),
        ({"above": 0.05}, [0.02, 0.10, 0.04, 0.02], [("above", 0.1), ("ok", 0.02)]),
        ({"above": 0.1}, [0.2, 0.1, 0], [("above", 0.2), ("ok", 0)]),
        ({"below": 2, "above": 2.2}, [1.9, 2.1], [("below", 1.9), ("ok", 2.1)]),
        ({"below": 2, "margin": 0}, [1.9, 2], [("below", 1.9), ("ok", 2)]),
        ({"above": 8, "equals": 85}, [85, "9", "nan", "", "x", True, 1], [("equals", 85), ("above", 9), ("ok", 1)]),
    ],
)
def test_values_begin_and_end_an_alarm(site, alarm, values, expected):
    site.reload(cold(**alarm))
    site.temps(*values)
    assert site.changes() == expected


HOT = {"alarm": {"above": 30}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "payloads", "expected"),
    [
        ({"fields": {"t": {"path": "bme.t", **HOT}}}, [{"t": 40}, {"bme": {"t": 31}}], [("above", 31)]),
        ({"fields": {"value": HOT}}, [b"31.5", {"value": 20}], [("above", 31.5), ("ok", 20)]),
        ({"fields": {"t": {"path": ".", **HOT}}}, [b"31\0", b"\xff", b""], [("above", 31)]),
        ({"fields": {"t": HOT}}, [[{"bn": "dev:", "n": "t", "v": 31}]], [("above", 31)]),
        (
            {"fields": {"t": HOT}, "readings": "senml"},
            [[{"n": "t", "v": 20}, {"n": "t", "v": 31, "t": -60}]],
            [("above", 31), ("ok", 20)],
        ),
        (
            {"fields": {"leak": {"type": "boolean", "alarm": {"equals": "ON"}}}},
            [{"leak": 1}, {"leak": "true"}, {"leak": None}, {"leak": "off"}],
            [("equals", True), ("ok", False)],
        ),
        (
            {"fields": {"door": {"type": "text", "alarm": {"equals": "open"}}}},
            [{"door": "open"}, {"door": ""}, {"door": "open"}, {"door": "x" * 300_000}],
            [("equals", "open"), ("ok", ""), ("equals", "open"), ("ok", "x" * 200)],
        ),
    ],
)
def test_a_value_is_what_charts_and_exports_take(site, keys, payloads, expected):
    site.reload({"topic": "a/+", **keys})
    site.send("a/1", *payloads)
    assert site.changes() == expected


def test_a_forwarded_reading_has_its_time_at_the_gateway(site):
    site.reload({"topic": "a/+", "fields": {"value": {"alarm": {"above": 30, "for": "10m"}}}})
    log = site.harness.storage.logs["a"]
    times = [site.yesterday_ms + minute * MINUTE_MS for minute in (0, 9, 10)]
    log.append([b"a/1"] * 3, [0] * 3, [Trail(1, time_ms).encode() for time_ms in times], [b"31", b"32", b"33"])
    site.harness.settle()
    site.kill()
    assert [(one["value"], one["time_ms"]) for one in site.alarms()] == [(33, times[2])]


def test_a_wrong_clock_of_a_sensor_does_not_end_its_alarms(site):
    site.reload(cold(above=0))
    site.send("cold/1", {"temp": -5, "at": "2150-01-01"}, {"temp": 1})
    assert site.changes() == [("above", 1)]
    site.temps(-1)
    site.harness.advance(599)
    site.temps(-2, minute=10)
    assert site.changes() == []
    site.harness.advance(1)
    site.temps(-3, minute=11)
    assert site.changes() == [("ok", -3)]


def test_readings_of_one_moment_raise_no_alarm_again_after_a_kill(site):
    site.reload(cold(above=10))
    site.send("cold/1", {"temp": 11}, {"temp": 5})
    assert site.changes() == [("above", 11), ("ok", 5)]
    site.kill()
    assert site.changes() == []


def test_each_message_is_checked_by_the_rule_of_its_time(site):
    site.reload(cold())
    site.temps(50)
    site.reload(cold(above=10))
    site.temps(5, 11, 5, minute=1)
    site.kill(cold(above=1))
    site.temps(2, minute=5)
    assert site.changes() == [("above", 11), ("ok", 5), ("above", 2)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "entries", [[cold()], [cold(below=0)], [], [{"topic": "cold/1", "log": "one"}, cold(above=10)]]
)
def test_an_alarm_ends_with_its_rule(site, entries):
    site.reload(cold(above=10))
    site.temps(11)
    assert site.changes() == [("above", 11)]
    site.reload(*entries)
    assert [(one["state"], one["value"], one["limit"]) for one in site.alarms()] == [("ok", None, 10)]
    site.kill()
    assert (site.alarms(), dict(site.values.open)) == ([], {})


def test_nothing_is_stored_without_rules_and_little_stays_after_them(site):
    def stored():
        return sorted(key[:3] for key, _ in site.harness.storage.meta.items(b"V/"))

    site.reload(cold())
    site.temps(11)
    assert (site.alarms(), stored()) == ([], [])
    site.reload(cold(above=10))
    site.temps(11, minute=1)
    site.reload(cold())
    assert site.changes() == [("above", 11), ("ok", None)]
    assert stored() == [b"V/e", b"V/p"]


@pytest.mark.parametrize("log", ["cold", "moved"])
def test_a_reading_that_waits_for_its_sync_during_a_reload_is_checked_first(site, log, monkeypatch):
    monkeypatch.setattr("highway.foundations.turns._GROWING_MIN_S", 0)
    site.reload({**cold(above=10), "durability": "SAFE"})
    site.temps(5)
    probe = site.harness.connect("probe")
    with monkeypatch.context() as patch:
        patch.setattr(site.harness, "settle", lambda: None)
        probe.feed(packets.publish("cold/1", b'{"temp": 11}'))
        site.reload({**cold(log, above=9), "durability": "SAFE"})
        probe.feed(packets.publish("cold/1", b'{"temp": 4}'))
    assert site.changes() == [("above", 11), ("ok", 4)]


def test_a_forgotten_sensor_has_no_alarm_until_its_next_reading(site):
    site.reload(cold(above=10))
    site.temps(11)
    site.temps(12, topic="cold/2")
    site.alarms()
    site.run(site.values.forget(b"cold/1"))
    site.kill()
    assert (site.changes(), list(site.values.open)) == ([("ok", None)], [b"cold/2"])
    site.temps(13, minute=1)
    assert site.changes() == [("above", 13)]


def test_an_alarm_that_its_log_refuses_is_stored_later(site, monkeypatch):
    site.reload(cold(above=10))
    site.temps(11, 5)

    def refuse(*_):
        raise StorageError("no room")

    with monkeypatch.context() as patch:
        patch.setattr(type(site.harness.broker.logs.feeds["_alarms"]), "append", refuse)
        assert (site.changes(), dict(site.values.open)) == ([], {})
        assert site.values.problems() == ["Alarms on values are held up: the log of the alarms has refused them"]
    assert site.changes() == [("above", 11), ("ok", 5)]
    assert site.values.problems() == []


def test_a_log_that_cannot_be_read_holds_up_no_other(site, monkeypatch):
    site.reload(cold(above=10), {"topic": "a", "fields": {"value": HOT}})
    site.temps(11)
    site.send("a", 31)
    read = check.LogSource.read

    async def read_or_fail(source, *arguments):
        if source.name == "cold":
            raise StorageError("input/output error")
        return await read(source, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(check.LogSource, "read", read_or_fail)
        assert site.changes() == [("above", 31)]
        assert site.values.problems() == ["Alarms on values are held up: log cold can't be read: input/output error"]
    assert site.changes() == [("above", 11)]


def test_an_alarm_does_not_tell_a_delayed_value_early(site):
    site.kill({**cold(above=10), "delay": "1m"})
    site.temps(11)
    assert site.changes() == []
    site.harness.advance(61)
    assert site.changes() == [("above", 11)]


def test_the_check_goes_on_after_messages_that_retention_has_deleted(site, caplog):
    site.reload({**cold(above=10), "retention": "1h"})
    site.temps(11, 5)
    for _ in range(10):
        site.harness.advance(3600)
    assert site.harness.storage.logs["cold"].log_start_offset == 2
    site.temps(12, minute=2)
    assert site.changes() == [("above", 12)]
    assert "log cold: offsets 0 to 1 were gone before the check for alarms had read them" in caplog.text


def test_checked_messages_that_expire_after_a_crash_are_no_loss(site):
    def lost_after_expiry():
        for _ in range(10):
            site.harness.advance(3600)
        assert site.changes() == []
        return [loss.messages for loss in recent_losses(site.harness.broker.core)]

    site.reload({**cold(above=10), "retention": "1h"})
    site.temps(4, 5)
    assert site.changes() == []
    site.kill()
    assert lost_after_expiry() == []
    site.temps(12, minute=2)
    assert lost_after_expiry() == [1]


def test_a_rule_for_all_topics_does_not_check_alarms(site):
    site.reload({"topic": "$highway/alarms/#", "fields": {"value": HOT}}, {"topic": "#", "fields": {"value": HOT}})
    site.send("a", 31)
    assert (site.changes(), site.changes()) == ([("above", 31)], [])


def test_the_alarm_of_a_gateway_is_no_reading(site):
    site.reload({"topic": "site7/#", "fields": {"value": {"alarm": {"above": 8}}}})
    site.send("site7/cold/1", b"9")
    site.send("site7/$highway/alarms/cold/1", {"topic": "cold/1", "state": "above", "field": "value", "value": 9})
    assert [one["topic"] for one in site.alarms()] == ["site7/cold/1"]


def test_quiet_topics_free_capacity_for_new_ones(site, monkeypatch):
    monkeypatch.setattr(sensors, "MAX_TOPICS", 3)
    monkeypatch.setattr(check, "_CROWDED_TOPICS", 2)
    site.reload(cold(above=10))
    for number, value in enumerate([11, 5, 5, 12]):
        site.temps(value, topic=f"cold/{number}")
    assert site.changes() == [("above", 11)]
    assert site.values.problems()[0].startswith("Topic cold/3 raises no alarms on values")
    site.harness.advance(2 * check.STORE_S)
    assert (site.changes(), site.values.problems()) == ([], [])
    site.kill()
    site.temps(13, topic="cold/0", minute=1)
    site.temps(14, topic="cold/3", minute=1)
    assert site.changes() == [("above", 14)]
