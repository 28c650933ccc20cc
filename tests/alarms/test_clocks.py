"""Alarms and current values when a clock is wrong: that of a device, of another field, or of the broker."""

import asyncio
import json
import random

import pytest

from highway.broker.operations import broker_uptime
from highway.history import last_value_cache
from highway.history.last_value_cache import LastValueCache
from highway.storage_access.callbacks import result_of
from tests.alarms.cold_store import WatchedSite, cold, shown
from tests.alarms.fleet import Fleet
from tests.alarms.model import MINUTE, YEAR
from tests.alarms.nights import DOOR, SETTLE_S, Gateway, after, doors
from tests.harness.depth import seeds

OPEN = [("equals", "open")]
NEVER_MISSING = {"missing_after": "never"}
by_reload_and_restart = pytest.mark.parametrize("apply", [WatchedSite.reload, WatchedSite.kill])


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(broker_uptime, "BREAK_S", 3600)  # the manual clock advances in leaps
    with asyncio.Runner() as runner:
        yield WatchedSite(tmp_path, runner)


def report(site, lag_ms, topic="door/1", **values):
    """Send a reading a second later, from a clock that is behind."""
    site.harness.advance(1)
    site.send(topic, {"at": site.now_ms() - lag_ms, **values})


class Twins:
    """Sends each message to an entry with `alarm_time: arrival` below `a/`, and to one without `time_field` below `b/`."""

    TOPICS = ("cold/here", "door/here", "cold/there", "door/there")

    def __init__(self, site, chance):
        self.site = site
        self.chance = chance
        self.fleet = Fleet(chance, self.TOPICS, MINUTE)
        self.alarms = {f"{twin}/{topic}": [] for twin in "ab" for topic in self.TOPICS}
        self.kill()

    def _entries(self):
        for entry in self.fleet.entries():
            for twin, keys in ("a", {"alarm_time": "arrival"}), ("b", {"time_field": None}):
                yield entry | keys | {"topic": f"{twin}/{entry['topic']}", "log": twin + entry["log"]}

    def send(self):
        site, chance = self.site, self.chance
        site.harness.advance(chance.choice([0, 1, 30, 90]))
        topic = chance.choice(self.TOPICS)
        wrong_ms = site.now_ms() + int(chance.uniform(-1, 1) * chance.choice([1000, 10 * MINUTE, 30 * YEAR]))
        timestamp = chance.choice([wrong_ms] * 5 + [site.yesterday_ms, 0, None, "soon"])
        payload = {"at": timestamp, **self.fleet.measure(topic)}
        queued_s = chance.choice([0, 0, 0, 20, 900])
        publish = chance.choice([site.send] * 9 + [site.lose])
        for twin in "ab":
            if topic.endswith("/there"):
                self.gateway.forward(f"{twin}/{topic}", json.dumps(payload).encode(), queued_s)
            else:
                publish(f"{twin}/{topic}", payload)
        site.run(result_of(site.harness.broker.dispatcher.note_bundles))

    def kill(self):
        self.site.clock.advance(self.chance.choice([5, 600]))
        self.site.kill(*self._entries())
        self.gateway = Gateway(self.site)

    def edit(self):
        self.fleet.edit(self.site.now_ms())
        self.site.reload(*self._entries())

    def compare(self):
        for alarm in self.site.alarms():
            self.alarms[alarm.pop("topic")].append(alarm)
        for topic in self.TOPICS:
            assert self.alarms[f"a/{topic}"] == self.alarms[f"b/{topic}"]
            for cache in self.site.polled, LastValueCache(self.site.harness.broker):
                assert self._states(cache, f"a/{topic}") == self._states(cache, f"b/{topic}")

    def _states(self, cache, topic):
        found = self.site.run(cache.find([topic.encode()], lambda: False))
        return [search.last.fields.get(name) for search in found.values() for name in "xy"]


@pytest.mark.parametrize("seed", seeds(4))
@pytest.mark.slow
def test_with_arrival_any_timestamps_give_the_alarms_and_values_of_an_entry_without_time_field(site, seed):
    twins = Twins(site, random.Random(seed))
    for step in twins.chance.choices([twins.send, twins.compare, twins.kill, twins.edit], [80, 12, 4, 3], k=200):
        step()
    twins.compare()
    assert sum(map(len, twins.alarms.values())) > 10


def test_with_arrival_the_readings_of_one_message_keep_their_timestamp_order(site):
    site.reload(cold(above=5) | {"alarm_time": "arrival", "readings": "."})
    ahead_ms = site.now_ms() + YEAR
    site.send("cold/1", [{"at": ahead_ms + 1000, "temp": 1}, {"at": ahead_ms, "temp": 9}])
    assert site.changes() == [("above", 9), ("ok", 1)]
    assert shown(site, site.polled, "cold/1") == {("cold/1", "temp"): (1, True)}


@pytest.mark.slow
@by_reload_and_restart
def test_an_edit_of_alarm_time_keeps_timers_and_open_alarms(site, apply):
    site.reload(doors(time_field="at"))
    report(site, 60 * MINUTE, value="open")
    assert after(site, 200) == []
    apply(site, doors(time_field="at", alarm_time="arrival"))
    assert (after(site, 90), after(site, 20)) == ([], OPEN)
    apply(site, doors(time_field="at", alarm_time="timestamp"))
    report(site, 600 * MINUTE, value="closed")  # backfill
    assert after(site, 400) == []
    apply(site, doors(time_field="at", alarm_time="arrival"))
    assert (site.changes(), after(site, 400)) == ([], [])
    report(site, YEAR, value="closed")
    assert after(site, 301) == [("ok", "closed")]


@pytest.mark.slow
@by_reload_and_restart
def test_a_switch_to_arrival_evaluates_the_change_that_was_taken_for_backfill(site, apply):
    site.reload(doors(time_field="at"))
    report(site, 0, value="closed")
    report(site, 3 * MINUTE, value="open")
    assert after(site, 400) == []
    apply(site, doors(time_field="at", alarm_time="arrival"))
    assert shown(site, site.polled, "door/1") == {("door/1", "value"): ("open", True)}
    assert (site.changes(), after(site, 301)) == ([], OPEN)


def test_a_null_stops_no_held_timer_if_missing_is_off(site):
    site.reload(doors(NEVER_MISSING))
    site.send("door/1", {"value": "open"}, {"value": None})
    assert (after(site, 299), after(site, 2)) == ([], OPEN)


@pytest.mark.slow
@by_reload_and_restart
@pytest.mark.parametrize(
    ("before", "edited", "expected"),
    [
        (doors(fields=["value"]), doors(NEVER_MISSING), OPEN),
        (doors(), doors(NEVER_MISSING), OPEN),
        (doors(NEVER_MISSING), doors(), [("missing", None)]),
    ],
)
def test_an_edited_rule_decides_anew_whether_the_last_null_counts(site, apply, before, edited, expected):
    site.reload(before)
    report(site, 0, value="open")
    report(site, 0, value=None)
    assert site.changes() == []
    apply(site, edited)
    assert (site.changes(), after(site, 601)) == ([], expected)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("only_changes", [False, True])
@pytest.mark.parametrize("first_with_date", [{"value": "open"}, {"value": None}, {"battery": 80}])
def test_the_step_from_an_unset_clock_is_no_elapsed_time(site, only_changes, first_with_date):
    site.reload(doors({"missing_after": "1h"}, time_field="at", only_changes=only_changes))
    report(site, 26 * YEAR, value="open")
    report(site, 0, **first_with_date)
    report(site, 0, value="open")
    assert after(site, 297) == []
    report(site, 0, value="open")
    assert site.changes() == OPEN


@pytest.mark.parametrize("lag_ms", [6 * MINUTE, 26 * YEAR])
def test_the_timestamp_of_another_field_does_not_advance_a_held_timer(site, lag_ms):
    site.reload(doors(time_field="at"))
    report(site, lag_ms, value="open")
    report(site, 0, count=1)
    assert (after(site, 298), after(site, 2)) == ([], OPEN)


def test_the_timestamp_of_another_field_does_not_advance_the_timer_of_a_will(site):
    site.reload(doors(time_field="at", only_changes=False))
    report(site, 6 * MINUTE, value="closed")
    site.lose("door/1", {"value": "open"})
    report(site, 0, count=1)
    assert (after(site, 298), after(site, 2)) == ([], OPEN)


def test_a_held_timer_waits_for_an_upload_that_begins_with_another_field(site):
    site.reload(doors(time_field="at"))
    report(site, 0, value="open")
    assert site.changes() == []
    site.clock.advance(3600)
    site.kill()
    report(site, 59 * MINUTE, count=1)
    assert after(site, 5) == []
    report(site, 58 * MINUTE, value="closed")
    assert after(site, 600) == []


@pytest.mark.slow
def test_a_later_message_confirms_a_held_value_even_if_its_gateway_hangs_up_at_once(site):
    site.reload(doors())
    gateway = Gateway(site)
    gateway.forward("door/1", b"open", 900)
    gateway.forward("door/1", b'{"count": 1}')
    gateway.client.drop()
    assert site.changes() == OPEN


@pytest.mark.slow
@pytest.mark.parametrize("reports", ["before the step", "after the step", "never"])
def test_a_step_of_the_broker_clock_is_an_outage(site, reports):
    site.reload(doors())
    site.send("door/1", b"open")
    assert after(site, 100) == []
    heard_ms = site.now_ms()
    if reports == "before the step":
        site.send("door/1", b"open")
    site.clock.step(8 * 3600)
    if reports == "after the step":
        site.send("door/1", b"open")
    assert after(site, 0.5) == []
    assert site.watch.uptime.silent_before_ms(MINUTE, site.harness.storage.time.now_ms()) < heard_ms
    assert (after(site, 190), after(site, 20)) == ([], OPEN)


def test_an_absent_gateway_is_urgent_once_an_urgent_alarm_is_overdue(site):
    def absent():
        return site.values.absent_gateways(urgent=False), site.values.absent_gateways(urgent=True)

    leak = {"type": "text", "alarm": {"equals": "wet", "for": "20m", "urgent": True}}
    site.reload(doors(fields={"value": DOOR, "leak": leak}))
    gateway = Gateway(site)
    gateway.forward("door/1", b'{"value": "open", "leak": "wet"}')
    assert after(site, SETTLE_S) == []
    gateway.client.drop()
    assert (after(site, 900), absent()) == ([], ({"site7": [b"door/1"]}, {}))
    assert (after(site, 900), absent()) == ([], ({}, {"site7": [b"door/1"]}))


def test_a_search_that_stops_in_a_backlog_is_incomplete_until_a_live_reading_comes(site, monkeypatch):
    def is_complete():
        return site.polled.is_complete(site.run(site.polled.find([b"cold/1"], lambda: False)))

    monkeypatch.setattr(last_value_cache, "_THOROUGH_WORK", 1000)
    site.reload(cold())
    report(site, 0, "cold/1", temp=35)
    assert is_complete()
    site.temps(*[-7] * 200)
    assert [is_complete() for _ in range(3)] == [False] * 3
    report(site, YEAR, "cold/1", temp=-8)
    assert not is_complete()
    report(site, 0, "cold/1", temp=36)
    assert is_complete()


def test_a_door_whose_clock_has_stopped_at_an_old_date_needs_no_ten_minutes(site):
    site.reload(doors({"for": "0s"}, time_field="at"))
    stopped_ms = site.now_ms() - YEAR
    for time_ms, value in (site.now_ms(), "closed"), (stopped_ms, "closed"), (stopped_ms, "open"):
        site.send("door/1", {"at": time_ms, "value": value})
        site.harness.advance(2)
    assert site.changes() == OPEN


def test_older_readings_of_two_uploaded_lists_show_no_clock_reset(site):
    site.reload(cold(above=5) | {"readings": "all"})
    site.send("cold/1", {"at": site.now_ms(), "temp": 1})
    for age_ms in 120 * MINUTE, 180 * MINUTE:
        time_ms = site.now_ms() - age_ms
        site.send("cold/1", {"all": [{"at": time_ms, "temp": 9}, {"at": time_ms + MINUTE, "battery": 3}]})
        site.harness.advance(900)
    assert site.changes() == []


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
def test_backfill_that_is_sent_again_clears_no_alarm(site, restarts):
    site.reload(cold(above=-15))
    report(site, 0, "cold/1", temp=-3)
    assert site.changes() == [("above", -3)]
    for pause_s in 1, 2, 900, 2:
        site.harness.advance(pause_s)
        site.send("cold/1", {"at": site.yesterday_ms, "temp": -20})
        assert site.changes() == []
        if restarts:
            site.run(site.values.close())
            site.kill()
    assert shown(site, site.polled, "cold/1") == {("cold/1", "temp"): (-3, True)}


def orchards(**keys):
    return cold(below=0, **{"for": "20m"}) | {"readings": "all", **keys}


def upload(site, lead_ms, *temps):
    """Send a list with a reading for each ten minutes, from a clock that is ahead."""
    newest_ms = site.now_ms() + lead_ms
    readings = [{"at": newest_ms - age * 10 * MINUTE, "temp": temp} for age, temp in enumerate(reversed(temps))]
    site.send("cold/1", {"all": readings})


@pytest.mark.slow
@pytest.mark.parametrize("only_changes", [False, True])
@pytest.mark.parametrize("lead_minutes", [0, 25, 60])
@pytest.mark.parametrize(("temps", "expected"), [([3, -2, -2, -2, -2, 3], ["below"]), ([3, 3, -2, 3, -2, 3], [])])
def test_a_list_from_a_clock_that_is_ahead_fires_like_any_other(site, only_changes, lead_minutes, temps, expected):
    site.reload(orchards(only_changes=only_changes))
    upload(site, lead_minutes * MINUTE, *temps)
    alarms = site.alarms()
    assert [one["state"] for one in alarms] == expected
    assert all(one["since_ms"] <= one["time_ms"] <= site.now_ms() for one in alarms)


def test_the_spacing_of_future_dated_readings_gives_no_all_clear(site):
    site.reload(orchards())
    upload(site, 120 * MINUTE, -2, -2, -2, 3, 3, 3, 3)
    assert site.changes() == [("below", -2)]


def test_with_arrival_a_forecast_fires_no_alarm_that_has_for(site):
    site.reload(orchards(alarm_time="arrival"))
    upload(site, 120 * MINUTE, *[-2] * 6)
    assert site.changes() == []


@pytest.mark.parametrize(("first_lead_ms", "second_lead_ms"), [(None, 60 * MINUTE), (60 * MINUTE, 10 * YEAR)])
def test_a_missing_or_wild_timestamp_shows_no_spacing(site, first_lead_ms, second_lead_ms):
    site.reload(orchards())
    times = [{} if lead_ms is None else {"at": site.now_ms() + lead_ms} for lead_ms in (first_lead_ms, second_lead_ms)]
    site.send("cold/1", {"all": [{"temp": -2, **time} for time in times]})
    assert site.changes() == []
