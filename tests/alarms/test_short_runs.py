"""Alarms and the device list on a gateway with disk stalls, power cuts, and a clock without a battery."""

import asyncio
import json
import random

import pytest

from highway.alarms.mutes import Mutes
from highway.alarms.silence.device_file import DEVICES, read_devices
from highway.broker.operations.run_lists import MAX_RUNS, ending_with, thinned
from tests.alarms.nights import doors
from tests.alarms.vehicle import Vehicle
from tests.harness import packets
from tests.harness.depth import seeds

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
DAY_S = 86_400
DEAD = [("road/dead", "silent")]
OPEN = [("door/1", "equals")]


def road(limit_s):
    return {"topic": "road/#", "log": "road", "silent_after": f"{limit_s}s"}


@pytest.fixture
def site(tmp_path):
    with asyncio.Runner() as runner:
        yield Vehicle(tmp_path, runner)


class Stopwatch:
    """The time since a message, as the manual counts it."""

    def __init__(self):
        self.in_run_s = 0
        self.longest_s = 0  # in any one run
        self.total_s = 0
        self.surely_s = 0  # without what the power cuts may have forgotten
        self.has_fired = False

    def add(self, seconds):
        self.in_run_s += seconds
        self.longest_s = max(self.longest_s, self.in_run_s)
        self.total_s += seconds
        self.surely_s += seconds

    def end_run(self, forgotten_s):
        self.surely_s -= min(forgotten_s, self.in_run_s)
        self.in_run_s = 0


class Shifts:
    """Sensors die and doors open at random. Each alarm must fire once, neither too early nor too late."""

    LIMIT_S = 30  # `silent_after` and `for`
    CHECK_S = 2
    STALLS_S = 20

    def __init__(self, site, chance, boot_date):
        self.site = site
        self.chance = chance
        self.boot_date = boot_date
        self.first_date_ms = site.clock.now_ms()
        self.watches = {}
        self.run_s = 0
        self.has_stalled = False
        self.weights = {self.wait: 12, self.start_timers: 3, self.stall: 3, self.lose_the_disk: 0.5, self.cut_power: 3}
        site.kill(road(self.LIMIT_S), doors({"for": f"{self.LIMIT_S}s"}))

    def _count(self, seconds):
        self.run_s += seconds
        for watch in self.watches.values():
            watch.add(seconds)

    def _end_run(self, forgotten_s):
        self.run_s = 0
        for watch in self.watches.values():
            watch.end_run(forgotten_s)

    def wait(self):
        self.site.send("road/alive", b"1")
        seconds = self.chance.randint(2, 6)
        self.site.wait(seconds)
        self._count(seconds)

    def start_timers(self):
        for topic in (f"road/{len(self.watches)}", f"door/{len(self.watches)}"):
            self.site.send(topic, b"open")
            self.watches[topic] = Stopwatch()
        self.wait()

    def stall(self):
        seconds = self.chance.randint(1, 9)
        self.chance.choice([self.site.stall, self.site.freeze])(seconds)
        self.has_stalled = True
        self._count(seconds)
        self.wait()

    def lose_the_disk(self):
        self.chance.choice([self.site.stall, self.site.freeze])(self.chance.randint(12, 40))
        self._end_run(forgotten_s=1)
        self.wait()

    def cut_power(self):
        self.wait()  # lets the last messages reach the disk
        dates_ms = {"right": None, "same": self.first_date_ms, "older": self.site.clock.now_ms() - HOUR_MS}
        self.site.cut_power(self.chance.choice([5, 600]), date_ms=dates_ms[self.boot_date])
        self._end_run(forgotten_s=self.run_s / 5 + 2)
        self.has_stalled = False

    def _is_due(self, topic, in_run_s, total_s):
        return in_run_s >= self.LIMIT_S or total_s >= self.LIMIT_S * (2 if topic.startswith("road") else 1)

    def compare(self):
        for topic, state in self.site.states():
            watch = self.watches[topic]
            assert state != "ok"
            assert not watch.has_fired
            assert self._is_due(topic, watch.longest_s, watch.total_s), (topic, vars(watch))
            watch.has_fired = True
        late_s = self.CHECK_S + (self.has_stalled or self.site.sync_s > 0) * self.STALLS_S
        for topic, watch in self.watches.items():
            is_promised = self.boot_date == "right" or topic.startswith("road")  # an older date can restart `for`
            if self.run_s and is_promised and not watch.has_fired:
                assert not self._is_due(topic, watch.in_run_s - late_s, watch.surely_s - late_s), (topic, vars(watch))


@pytest.mark.sampled
@pytest.mark.parametrize(("boot_date", "sync_s"), [("right", 0), ("same", 0), ("older", 0), ("right", 1.5)])
@pytest.mark.parametrize("seed", seeds(2))
def test_no_alarm_is_false_or_later_than_the_manual_allows(site, boot_date, sync_s, seed):
    site.sync_s = sync_s
    shifts = Shifts(site, random.Random(f"{boot_date} {seed}"), boot_date)
    shifts.start_timers()
    for step in shifts.chance.choices(list(shifts.weights), list(shifts.weights.values()), k=70):
        step()
        shifts.compare()
    assert shifts.watches["road/0"].has_fired


@pytest.mark.parametrize("stall", [Vehicle.stall, Vehicle.freeze])
def test_a_sensor_that_sleeps_after_its_late_puback_is_not_silent(site, stall):
    site.kill(road(6))
    site.send("road/dead", b"1")
    stall(site, 9)
    site.wait(6)
    assert site.states() == []
    site.wait(5)
    assert site.states() == DEAD


@pytest.mark.parametrize("only_changes", [True, False])
@pytest.mark.parametrize(("value", "expected"), [(b"closed", []), (b"open", OPEN)])
def test_readings_that_a_stall_has_held_up_do_not_confirm_a_timer(site, only_changes, value, expected):
    site.kill(doors({"for": "5s"}, only_changes=only_changes))
    site.send("door/1", b"open")
    site.wait(2)
    site.stall(8)
    site.wait(1)
    site.send("door/1", b"open", value)
    assert site.states() == []
    site.wait(2)
    site.send("door/1", value)
    assert site.states() == expected


def test_a_rule_without_a_duration_fires_despite_a_stall(site):
    site.kill(doors({"for": "0s"}))
    site.stall(5)
    site.send("door/1", b"open", b"closed")
    assert site.states() == [*OPEN, ("door/1", "ok")]


def test_a_disk_that_is_always_slow_delays_alarms_by_seconds(site):
    site.kill(road(30), doors({"for": "30s"}))
    site.send("road/dead", b"1")
    site.send("door/1", b"open")
    for _ in range(13):
        site.stall(3)
        site.wait(1)
    assert sorted(site.states()) == OPEN + DEAD


def idle(site, seconds):
    """Let only the broker's timers run; return the number of syncs."""
    syncs = []
    site.harness.filesystem.during_sync = syncs.append
    for _ in range(seconds):
        site.harness.advance(1)
    return len(syncs)


@pytest.mark.parametrize("entry", [road(DAY_S), doors()])
def test_a_power_cut_forgets_at_most_a_fifth_of_a_run_and_two_seconds(site, entry):
    site.kill(entry | {"sync_interval": "1m"})
    for run_s in (3, 4, 7, 10, 29, 100, 777):
        idle(site, run_s)
        cut_ms = site.clock.now_ms()
        site.cut_power()
        end_ms, _ = site.watch.uptime.outages()[-1]
        assert 0 <= cut_ms - end_ms <= run_s * 200 + 2000


def test_uptime_is_synced_ever_less_often_and_only_for_alarms(site):
    idle(site, 100)
    assert not list(site.harness.storage.meta.items(b"L/"))
    site.kill(road(10))
    idle(site, 1000)
    assert 0 < idle(site, 1000) <= 20


def test_a_thinned_list_never_overstates_the_uptime_and_loses_a_small_share():
    runs = []
    starts_ms = range(0, 3000 * HOUR_MS, HOUR_MS)
    for start_ms in starts_ms:
        runs = thinned(ending_with((start_ms, start_ms + 10_000), runs))
    assert len(runs) == MAX_RUNS
    for count, since_ms in enumerate(reversed(starts_ms), 1):
        counted_ms = sum(end_ms - max(start_ms, since_ms) for start_ms, end_ms in runs if end_ms > since_ms)
        assert 0.9 * count * 10_000 <= counted_ms <= count * 10_000


def test_timers_that_span_more_runs_than_the_list_holds_come_due(site, monkeypatch):
    monkeypatch.setattr("highway.broker.operations.run_lists.MAX_RUNS", 8)
    monkeypatch.setattr("highway.broker.operations.run_lists._EXACT_RUNS", 1)
    site.kill(road(20), doors({"for": "40s"}))
    idle(site, 100)
    site.cut_power()
    site.send("road/dead", b"1")
    site.send("door/1", b"open")
    for runs, expected in [(13, []), (5, OPEN + DEAD)]:
        for _ in range(runs):
            site.wait(3)
            site.cut_power()
        assert sorted(site.states()) == expected


def test_a_clock_change_keeps_an_open_alarm_and_the_time_last_seen(site):
    site.kill(road(5))
    seen_ms = site.now_ms()
    site.send("road/dead", b"1")
    site.wait(2)
    for date_ms in (seen_ms - HOUR_MS, seen_ms - HOUR_MS, seen_ms, seen_ms + HOUR_MS):
        site.cut_power(date_ms=date_ms)
        site.wait(7)
        assert site.watch.named == [(b"road/dead", pytest.approx(seen_ms, abs=5))]
    site.clock.step(-7200)
    site.wait(7)
    assert site.states() == DEAD
    site.send("road/dead", b"1")
    site.wait(1)
    assert site.states() == [("road/dead", "ok")]


@pytest.mark.parametrize("step_s", [-3600, 3600])
def test_the_lists_of_a_release_without_commit_times_are_converted(site, step_s):
    site.kill(road(10))
    site.clock.step(step_s)
    site.wait(2)
    site.send("road/dead", b"1")
    for _ in range(2):
        site.wait(7)
        site.watch.uptime.close()
        site.run(site.watch.store())
        path = site.directory / DEVICES
        path.write_text(path.read_text().replace('"shifts"', '"unknown"'))
        site.harness.storage.put([(b"L/c", None)])
        site.harness.advance(60)
        site.kill()
    site.wait(5)
    assert site.states() == []
    site.wait(3)
    assert site.states() == DEAD


def test_a_forwarded_sensor_stays_alive_after_a_boot_with_an_older_date(site):
    site.kill(road(5))
    for _ in range(2):
        for _ in range(8):
            site.harness.broker.core.devices.note_dated(b"road/1", "gateway", site.clock.now_ms() - 100)
            site.wait(1)
        site.cut_power(date_ms=site.clock.now_ms() - HOUR_MS)
    assert site.states() == []


@pytest.mark.parametrize("step_s", [0, 8 * 3600])
def test_an_open_door_fires_after_a_boot_with_an_older_date(site, step_s):
    site.kill(doors({"for": "20s"}))
    site.send("door/1", b"open")
    site.send("door/2", b"open")
    site.wait(3)
    site.send("door/2", b"closed")
    site.wait(2)
    site.cut_power(date_ms=site.clock.now_ms() - 8 * HOUR_MS)
    site.wait(5)
    site.clock.step(step_s)
    site.wait(9)
    assert site.states() == []
    site.wait(9)
    assert site.states() == OPEN


@pytest.mark.sampled
@pytest.mark.parametrize("boots_with", ["the same date", "the saved date", "1970"])
def test_without_a_clock_battery_messages_age_only_while_the_broker_runs(site, boots_with):
    site.kill(road(DAY_S) | {"retention": "10m"})
    first_ms = site.clock.now_ms()
    site.send("road/1", b"1")
    Mutes(site.harness.broker.core).add(b"#", 600_000)
    are_deleted = []
    for _ in range(5):
        idle(site, 240)
        are_deleted.append(site.harness.storage.logs["road"].is_empty)
        dates_ms = {"the same date": first_ms, "the saved date": site.clock.now_ms(), "1970": 1000}
        site.cut_power(DAY_S, date_ms=dates_ms[boots_with])
    assert are_deleted[:2] == [False, False]
    assert are_deleted[-1]
    assert bool(Mutes(site.harness.broker.core).current()) == (boots_with == "the same date")
    ahead_s = (site.now_ms() - first_ms) // 1000
    assert ahead_s in (range(-1, 1) if boots_with == "the same date" else range(900, 1201))


def test_short_runs_store_the_device_list_and_the_progress_of_the_check(site):
    site.kill(road(DAY_S), doors())
    for number in range(3):
        site.wait(5)
        site.send(f"door/{number}", b"closed")
        site.wait(2)
        end = site.harness.storage.logs["doors"].log_end_offset
        site.cut_power()
    site.wait(5)
    site.cut_power()
    assert len(read_devices(site.directory / DEVICES).topics) == 3
    assert json.loads(site.harness.storage.meta.get(b"V/p\0"))["doors"] >= end


def test_the_unread_parts_of_a_list_that_nobody_needs_stay_few(site):
    for number in range(15):
        site.send("early", b"1")
        site.wait(3)
        site.send(f"late/{number}", b"1")
        site.wait(2)
        site.cut_power()
    assert len(site.watch._unread["other"]) <= 10
    while site.run(site.watch._read_newest(site.watch._unread)):
        pass
    assert len(site.devices) == 16


def test_the_list_forgets_only_old_topics_that_were_used_once(site):
    entries = [
        road(DAY_S),
        doors(),
        {"topic": "charted/#", "log": "charted", "history": "365d"},
        {"topic": "stored/#", "log": "stored", "retention": "365d"},
        {"topic": "rpc/#", "log": "rpc"},
    ]
    site.clock.is_synchronised = True
    site.kill(*({"retention": "1d"} | entry for entry in entries))
    kept = {b"road/1", b"door/1", b"charted/1", b"stored/1", b"rpc/twice"}
    for topic in [*kept, b"rpc/once", b"rpc/twice"]:
        site.send(topic.decode(), b"1")
        site.wait(1)
    site.harness.connect("probe").send(packets.publish("rpc/retained", b"1", retain=True)).drop()
    site.wait(2)
    site.cut_power()
    site.wait(3)
    for days, once in [(31, {b"rpc/once"}), (0, {b"rpc/once"}), (2, set())]:
        idle(site, 300)
        site.cut_power(days * DAY_S + 1)
        site.wait(3)
        stored = {device.topic_name for device in read_devices(site.directory / DEVICES).topics}
        assert stored == kept | once | {b"rpc/retained"}
