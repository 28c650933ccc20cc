"""Dead probes, doors, wills and odd clocks hide no alarm."""

import json

import pytest

from highway.alarms.values.epochs import EPOCHS
from highway.alarms.values.open_alarms import OPEN
from highway.alarms.values.sensors import SENSORS
from highway.bridge.local_client import client_prefix
from highway.broker.extensions.bridge_properties import IS_WILL
from highway.mqtt import PublishPacket
from tests.alarms.cold_store import MINUTE_MS, cold
from tests.alarms.nights import SETTLE_S, Gateway, after, doors, minutes_of
from tests.harness import packets


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "alarm", "values", "expected"),
    [
        ({}, {}, [1] * 3 + [None] * 12 + [1], [("missing", 12, 3), ("ok", 15, 15)]),
        ({}, {}, [1, 1, None] * 3 + [None] * 20, []),
        ({"silent_after": "3m"}, {}, [1, 1, 1, "nan", -127, 85, 1], [("missing", 5, 3), ("ok", 6, 6)]),
        ({"silent_after": "3m"}, {"missing_after": "never"}, [1] * 3 + [None] * 20, []),
        ({"silent_after": "3m", "only_changes": True}, {}, [1] * 3 + [None] * 20, [("missing", 6, 3)]),
        ({}, {"missing_after": "2m"}, [None] * 3, [("missing", 2, 0)]),
        (
            {},
            {"missing_after": "1m"},
            [9, None, 9, 1],
            [("above", 0, 0), ("missing", 1, 1), ("above", 2, 0), ("ok", 3, 3)],
        ),
        ({}, {"missing_after": "1m", "for": "2m"}, [1, None, 9, 9, 9], [("missing", 1, 1), ("above", 4, 2)]),
    ],
)
def test_a_field_without_values_is_missing(site, keys, alarm, values, expected):
    entry = cold(above=5, **alarm) | keys
    entry["fields"]["temp"]["valid"] = [-55, 84]
    site.reload(entry)
    site.temps(*values)
    assert minutes_of(site) == expected


def test_neither_a_silence_nor_a_late_value_changes_what_is_missing(site):
    site.reload(cold(above=5) | {"silent_after": "3m"})
    site.temps(1, 1, 1)
    site.temps(None, None, None, None, minute=60)
    site.temps(1, minute=30)
    assert minutes_of(site) == [("missing", 63, 60)]


def test_missing_is_open_beside_a_wrong_value_and_urgent_with_its_rule(site):
    site.reload(cold(above=5, missing_after="1m"))
    site.temps(9, None)
    assert [one.get("urgent") for one in site.alarms()] == [None, None]
    site.reload(cold(above=5, missing_after="1m", urgent=True))
    assert site.alarms() == []
    site.kill()
    assert [(one.state, one.urgent) for one in site.values.open[b"cold/1"]] == [("above", True), ("missing", True)]
    site.reload(cold(above=5, missing_after="never"))
    assert [(one["state"], one["value"], one["urgent"]) for one in site.alarms()] == [("above", 9, True)]


def test_a_rule_is_named_until_its_field_has_come(site):
    site.reload(cold(above=5))
    assert (site.alarms(), site.values.problems()) == ([], [])
    site.send("cold/1", {"tmp": 1})
    site.alarms()
    site.kill()
    assert site.values.problems()[0].startswith("Field temp of log cold has an alarm, but has never had a value")
    site.send("cold/2", {"temp": 1})
    site.alarms()
    site.kill()
    site.send("cold/1", {"tmp": 1})
    assert (site.alarms(), site.values.problems()) == ([], [])


def test_an_open_door_alarms_by_the_clock_also_over_a_kill_and_a_reload(site):
    site.reload(doors())
    site.send("door/1", b"open")
    assert after(site, 200) == []
    site.kill()
    assert (after(site, 99), after(site, 2)) == ([], [("equals", "open")])
    site.send("door/1", b"closed")
    assert after(site, 100) == []
    site.reload(doors({"for": "2m"}))
    assert (after(site, 19), after(site, 2)) == ([], [("ok", "closed")])


@pytest.mark.slow
def test_a_forgotten_door_raises_no_alarm_after_a_kill(site):
    site.reload(doors())
    site.send("door/1", b"open")
    site.alarms()
    site.run(site.values.forget(b"door/1"))
    site.kill()
    assert after(site, 400) == []


def test_the_clock_waits_for_messages_that_are_not_checked_yet(site):
    site.kill(doors(delay="10m"))
    site.send("door/1", b"open")
    site.send("door/2", b"open")
    site.harness.advance(100)
    site.send("door/1", b"closed")
    assert [after(site, seconds) for seconds in (510, 100, 180)] == [[], [], []]
    site.harness.advance(20)
    assert [one["topic"] for one in site.alarms()] == ["door/2"]


def test_a_will_holds_and_makes_no_later_reading_late(site):
    site.reload(cold(above=5, **{"for": "1m"}))
    site.temps(1, minute=10)
    lost_ms = site.now_ms()
    site.lose("cold/1", {"temp": 9, "at": site.yesterday_ms})
    assert after(site, 59) == []
    site.harness.advance(2)
    assert [(one["since_ms"], one["time_ms"]) for one in site.alarms()] == [(lost_ms, lost_ms + MINUTE_MS)]
    site.temps(1, 1, minute=11)
    assert site.changes() == [("ok", 1)]


@pytest.mark.slow
@pytest.mark.parametrize("is_killed", [False, True])
def test_one_online_ends_the_alarm_of_a_will(site, is_killed):
    link = {"type": "text", "alarm": {"equals": "offline", "for": "1m"}}
    site.reload({"topic": "pump/+", "fields": {"value": link}})
    site.lose("pump/1", {"value": "offline"})
    assert after(site, 61) == [("equals", "offline")]
    site.send("pump/1", b"online")
    assert after(site, 30) == []
    if is_killed:
        site.kill()
    site.send("pump/1", b"online")  # it has connected once more
    assert after(site, 29) == []
    assert after(site, 2) == [("ok", "online")]
    site.send("pump/1", b"offline")  # no will, and so an ordinary reading
    assert after(site, 61) == []


def test_a_message_over_http_keeps_its_own_time(site):
    site.reload(cold(above=5))
    payload = json.dumps({"temp": 9, "at": site.yesterday_ms}).encode()
    site.harness.broker.dispatcher.publish(PublishPacket(b"cold/1", 0x30, payload), [])
    site.harness.settle()
    assert minutes_of(site) == [("above", 0, 0)]


def test_a_clock_that_falls_back_and_stops_delays_no_alarm(site):
    site.reload(cold(above=5, **{"for": "1m"}))
    site.temps(1)
    found = []
    for _ in range(4):
        site.send("cold/1", {"temp": 9, "at": "2000-01-01T00:00:00"})
        found.append(after(site, 30))
    assert found == [[], [], [], [("above", 9)]]


def test_a_repeated_reading_in_a_backlog_does_not_last_until_today(site):
    site.reload(cold(above=5, **{"for": "1m"}))
    site.temps(9)
    site.harness.advance(5)
    site.temps(9, 1)
    assert site.changes() == []


def test_lists_that_overlap_have_no_stopped_clock(site):
    site.reload(cold(above=5, **{"for": "10m"}) | {"readings": "."})
    for temps in ({0: 1, 1: 9}, {1: 9, 2: 1}):
        site.send("cold/1", [{"at": site.yesterday_ms + minute * MINUTE_MS, "temp": temps[minute]} for minute in temps])
        assert after(site, 3600) == []


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"per_topic": True}, {"durability": "SAFE"}])
def test_the_clock_runs_after_a_power_cut(site, keys):
    site.reload(doors(**keys))
    site.send("door/1", b"open")
    assert after(site, 100) == []
    site.harness.reboot()
    site.kill()
    assert after(site, 201) == [("equals", "open")]


@pytest.mark.slow
@pytest.mark.parametrize("client_ids", [("site7", "site7"), (client_prefix("up") + "1", client_prefix("up") + "2")])
def test_the_clock_waits_while_a_gateway_is_away_or_behind(site, client_ids):
    site.reload(doors(), {"topic": "bulk"})
    gateway = Gateway(site, client_ids[0])
    gateway.forward("door/1", b"open")
    gateway.forward("door/2", b"open")
    gateway.client.drop()
    assert after(site, 1000) == []
    gateway = Gateway(site, client_ids[1])
    assert after(site, 2) == []
    for _ in range(10):
        gateway.forward("bulk", b"1", age_s=900)
        assert after(site, 4) == []
    gateway.forward("door/1", b"closed", age_s=900)
    site.harness.advance(SETTLE_S)
    assert [one["topic"] for one in site.alarms()] == ["door/2"]


@pytest.mark.parametrize("had_gateway", [False, True])
def test_a_will_waits_for_the_gateway_that_has_forwarded_it(site, had_gateway):
    site.reload(doors())
    if had_gateway:
        former = Gateway(site, "former")
        former.forward("door/1", b"closed", age_s=1)
        former.client.drop()
    gateway = Gateway(site)
    gateway.forward("door/1", b"open", mark=IS_WILL)
    gateway.client.drop()
    assert after(site, 400) == []
    Gateway(site)
    assert after(site, SETTLE_S) == [("equals", "open")]


def test_the_clock_waits_for_the_bridge_of_another_broker_but_not_for_its_own_will(site):
    site.reload(doors(), {"topic": "$SYS/#"})
    bridge = site.harness.connect("device")
    bridge.send(packets.publish("$SYS/broker/connection/device/state", b"1", retain=True))
    bridge.send(packets.publish("door/1", b"open") + packets.publish("door/link", b"closed")).drop()
    site.lose("door/link", {"value": "open"})
    site.harness.advance(400)
    assert [one["topic"] for one in site.alarms()] == ["door/link"]


def test_a_will_behind_a_gateway_counts_at_the_time_of_that(site):
    site.reload(cold(above=5))
    gateway, will = Gateway(site), json.dumps({"temp": 9, "at": site.yesterday_ms}).encode()
    for topic in ("cold/1", "cold/2"):
        gateway.forward(topic, json.dumps({"temp": 1, "at": site.now_ms() - 50_000}).encode(), age_s=50)
    gateway.forward("cold/1", will, age_s=30, mark=IS_WILL)
    gateway.forward("cold/2", will, age_s=70, mark=IS_WILL)  # in a backlog that comes after the live messages
    assert [(one["topic"], one["time_ms"]) for one in site.alarms()] == [("cold/1", site.now_ms() - 30_000)]


def test_the_rules_and_tracks_of_0_4_0_go_on(site):
    site.reload(cold(below=2, **{"for": "2m"}))
    ((key, epoch),) = site.harness.storage.meta.items(EPOCHS)
    assert json.dumps(json.loads(epoch)["entries"]) == (
        '{"cold": {"description": {"fields": [["temp", "temp", "float", null]], "time_field": "at", "time_format": null, '
        '"time_zone": null, "readings": null}, "alarms": {"temp": {"above": null, "below": 2, "equals": null, '
        '"for_ms": 120000, "margin": null}}, "silent_after_ms": null}}'
    )
    # The alarm is open, and the value has been normal since minute 0, by the margin of 2% alone.
    track = ["below", 1152406550, site.yesterday_ms, None, "ok", site.yesterday_ms, site.yesterday_ms]
    alarm = ["temp", "below", 1.9, 2, 1, None, "cold"]
    stored = {SENSORS + b"cold/1": [-1, {"temp": track}], OPEN + b"cold/1\0temp": alarm}
    site.harness.storage.put([(name, json.dumps(value).encode()) for name, value in stored.items()])
    site.harness.settle()
    site.kill()
    site.temps(2.1, 2.1, minute=1)
    assert (minutes_of(site), dict(site.values.open)) == ([("ok", 2, 0)], {})
    assert [name for name, _ in site.harness.storage.meta.items(EPOCHS)] == [key]
