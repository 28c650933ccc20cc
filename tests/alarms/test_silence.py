"""Each change of a watched sensor is one stored message."""

import asyncio
import json
import random
from collections import defaultdict
from types import SimpleNamespace

import pytest

from highway import Broker
from highway.alarms.monitor import Monitor
from highway.alarms.silence import sender as alarms
from highway.broker.extensions.bridge_properties import Trail
from highway.broker.refusals import Refusal
from highway.config.schema import TopicSection
from highway.config.sources import Source
from tests.alarms.road import ALARMS, LIMIT_S, Site
from tests.broker.harness import FakeClient
from tests.harness import packets
from tests.harness.commands import highway
from tests.harness.depth import seeds
from tests.harness.raw_client import RawClient


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    with site.runner:
        yield site


def test_a_silence_and_a_return_wait_for_an_offline_subscriber(site):
    everything = site.harness.connect("everything").send(packets.subscribe(1, ("#", 0), ("$SYS/highway/alarms/#", 0)))
    began_ms = site.clock.now_ms()
    site.send("road/1", "unwatched")
    site.wait(30)
    site.send("road/1")
    site.wait(2)
    common = {"topic": "road/1", "silent_after_ms": 10_000}
    assert site.alarms() == [
        {**common, "state": "silent", "last_ms": began_ms, "time_ms": began_ms + 11_000},
        {**common, "state": "ok", "last_ms": began_ms + 30_000, "time_ms": began_ms + 31_000},
    ]
    assert [message.topic for message in everything.messages()] == ["road/1", "unwatched", "road/1"]


def test_the_alarms_of_a_gateway_do_not_go_silent(site):
    site.send("road/1", "road/$highway/alarms/1")
    site.wait(LIMIT_S + 2)
    assert site.states() == [("road/1", "silent")]
    assert site.watch.silent == {"road": 1}


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2))
def test_each_change_is_sent_once_whatever_stops_the_broker(site, seed):
    chance, names = random.Random(seed), [f"road/{number}" for number in range(5)]
    expected, last_s, silent = defaultdict(list), {}, set()
    second = began_s = 0
    dead = set()
    for _ in range(150):
        # Short runs add up, which another test covers.
        if second - began_s > LIMIT_S + 1 and chance.random() < 0.15:
            stop_s = chance.choice([0, 5, 1000])
            site.stop(stop_s, is_killed=chance.random() < 0.7)
            second = began_s = second + stop_s
        if chance.random() < 0.05:
            site.reload(f"{LIMIT_S}s")
        if chance.random() < 0.05:
            site.run(site.watch.store())
        dead ^= {name for name in names if chance.random() < 0.08}
        sending = [name for name in names if name not in dead and chance.random() < 0.4]
        site.send(*sending)
        last_s |= dict.fromkeys(sending, second)
        site.wait(1)
        second += 1
        for name in last_s:
            if name in silent and name in sending:
                silent.remove(name)
                expected[name].append("ok")
            elif name not in silent and second - max(last_s[name], began_s) > LIMIT_S:
                silent.add(name)
                expected[name].append("silent")
    got = defaultdict(list)
    for name, state in site.states():
        got[name].append(state)
    assert got == expected
    assert sum(map(len, got.values())) > 10
    assert set(site.harness.broker.core.devices.topics) == set(map(str.encode, names))


def test_a_pause_of_the_process_is_no_silence_of_its_sensors(site):
    site.wait(20)
    site.send("road/1")
    site.harness.advance(1000)
    site.wait(LIMIT_S)
    assert site.states() == []
    site.wait(1)
    assert site.states() == [("road/1", "silent")]


@pytest.mark.slow
def test_a_broker_that_never_runs_for_a_whole_limit_still_raises_alarms(site):
    site.send("road/dead")
    found = []
    for _ in range(5):
        site.wait(3)
        site.send("road/alive")
        site.wait(3)
        found.append(site.states())
        site.stop(100, is_killed=False)
    assert found == [[], [], [], [("road/dead", "silent")], []]


def test_a_will_is_no_return_also_after_a_crash(site):
    probe = FakeClient(
        site.harness, "", clean=True, connect=packets.connect("dying", will=("road/1", b"gone", 1, False))
    )
    probe.send(packets.publish("road/1", b"1"))
    site.wait(12)
    probe.drop()
    site.stop(0, is_killed=True)
    site.wait(12)
    assert site.states() == [("road/1", "silent")]


def test_a_message_that_is_only_in_the_log_prevents_the_alarm(site):
    site.send("road/1")
    site.run(site.watch.store())
    for _ in range(3):
        site.wait(8)
        site.send("road/1")
    site.stop(0, is_killed=True)
    site.harness.advance(1)
    site.run(site.watch.check())
    assert site.states() == []


def test_the_backlog_of_a_gateway_ends_the_alarm_only_if_it_is_recent(site):
    began_ms, devices = site.clock.now_ms(), site.harness.broker.core.devices
    site.send("road/1", "road/2")
    site.wait(15)
    assert len(site.alarms()) == 2
    blocks = [Trail(1, began_ms + 2000).encode(), Trail(1, began_ms + 9000).encode()]
    devices.bundles.add([b"road/1", b"road/2"], blocks, "gateway", site.clock.now_ms())
    site.harness.broker.dispatcher.note_bundles()
    site.wait(1)
    assert site.states() == [("road/2", "ok")]


def test_a_backlog_that_passes_the_time_of_the_alarm_does_not_repeat_it(site):
    began_ms, devices = site.clock.now_ms(), site.harness.broker.core.devices
    site.send("road/1")
    site.wait(60)
    for taken_s in range(5, 80, 5):
        devices.bundles.add([b"road/1"], [Trail(1, began_ms + taken_s * 1000).encode()], "gateway", site.clock.now_ms())
        site.harness.broker.dispatcher.note_bundles()
        site.wait(1)
    assert site.states() == [("road/1", "silent"), ("road/1", "ok")]


def test_a_clock_that_is_set_back_brings_no_sensor_back(site):
    site.send("road/1")
    site.wait(12)
    site.clock.step(-3600)
    site.wait(2)
    assert site.states() == [("road/1", "silent")]


def test_an_alarm_ends_when_its_sensor_is_forgotten_or_no_longer_watched(site):
    site.send("road/1", "road/2")
    site.wait(12)
    assert len(site.alarms()) == 2
    site.run(site.watch.forget(b"+/1"))
    assert site.states() == [("road/1", "unwatched")]
    for limit, state in [("1h", "ok"), ("5s", "silent"), ("unlimited", "unwatched"), ("5s", "silent")]:
        site.reload(limit)
        site.wait(3)
        assert site.states() == [("road/2", state)]


@pytest.mark.parametrize("set_back_s", [0, 3600], ids=["steady clock", "clock set back"])
def test_a_forgotten_sensor_stays_forgotten_after_kills_and_usually_needs_no_new_file(site, tmp_path, set_back_s):
    site.send("road/1", "road/2")
    site.run(site.watch.store())
    before = (tmp_path / "DEVICES").read_bytes()
    site.clock.step(-set_back_s)
    assert site.run(site.watch.forget(b"road/1")) == 1
    assert ((tmp_path / "DEVICES").read_bytes() == before) == (not set_back_s)
    for is_killed in True, True, False, True:
        site.stop(1, is_killed=is_killed)
        site.wait(1)
        assert list(site.harness.broker.core.devices.topics) == [b"road/2"]


def test_a_forgotten_sensor_that_returns_under_an_earlier_date_stays_in_the_list(site):
    site.send("road/1")
    site.run(site.watch.forget(b"road/1"))
    site.clock.step(-3600)
    site.wait(1)
    site.send("road/1")
    site.stop(1, is_killed=False)
    assert list(site.harness.broker.core.devices.topics) == [b"road/1"]


def test_a_fleet_that_goes_silent_takes_many_turns(site, monkeypatch):
    monkeypatch.setattr(alarms, "STEP_ALARMS", 10)
    site.send(*(f"road/{number}" for number in range(95)))
    site.wait(LIMIT_S)
    site.harness.advance(1)
    log, ends = site.harness.storage.logs["other"], [0]
    site.run(site.watch.check(), lambda: ends.append(log.log_end_offset))
    assert sorted(set(ends)) == [*range(0, 95, 10), 95]


@pytest.mark.slow
def test_a_sensor_is_evaluated_at_its_deadline_and_not_at_each_check(site, monkeypatch):
    evaluated, change_of = [], alarms.SilenceEvaluation.change_of
    monkeypatch.setattr(alarms.SilenceEvaluation, "change_of", lambda *given: evaluated.append(1) or change_of(*given))
    site.reload("100s")
    site.send("road/dead")
    for _ in range(25):
        site.send("road/alive")
        site.wait(10)
    assert site.states() == [("road/dead", "silent")]
    assert len(evaluated) <= 10


def test_a_sensor_that_stops_after_the_clock_was_set_back_is_silent_in_time(site):
    site.send("road/1")
    site.wait(2)
    site.clock.step(-3600)
    site.wait(2)
    site.send("road/1")
    site.wait(LIMIT_S + 1)
    assert site.states() == [("road/1", "silent")]


def test_an_idle_watch_sleeps_until_a_message_or_a_reload(site, monkeypatch):
    checks, check = [], site.watch.check
    monkeypatch.setattr(site.watch, "check", lambda: checks.append(1) or check())
    monkeypatch.setattr("highway.alarms.silence.watch.CHECK_S", 0)
    site.reload("10h")

    async def counted():
        counts, running = [], asyncio.ensure_future(site.watch._run())
        for action in (list, list, lambda: site.send("road/1"), list, site.watch.use_entries):
            action()
            for _ in range(100):
                await asyncio.sleep(0)
            counts.append(len(checks))
        running.cancel()
        return counts

    assert site.run(counted()) == [1, 1, 2, 2, 3]


@pytest.mark.slow
def test_an_alarm_crosses_a_bridge(monkeypatch):
    monkeypatch.setattr("highway.alarms.silence.watch.CHECK_S", 0.01)
    topics = [{"topic": "road/#", "log": "road", "silent_after": "1s"}]
    with Broker() as centre, RawClient.connected(centre.port, "pager") as pager:
        pager.subscribe(("site7/#", 1))
        bridge = {"addresses": [f"127.0.0.1:{centre.port}"], "topics": [{"from": ALARMS, "to": "site7/%t"}]}
        with Broker({"topics": topics, "bridges": {"up": bridge}}) as gateway:
            with RawClient.connected(gateway.port, "probe") as probe:
                probe.publish("road/1", b"1")
            first = pager.message()
            assert highway("devices", "--forget", "road/1", "--data-dir", gateway.data_dir).code == 0
            found = [(one.topic, json.loads(one.payload)["state"]) for one in (first, pager.message())]
    assert found == [("site7/$highway/alarms/road/1", state) for state in ("silent", "unwatched")]


def test_a_bridge_that_keeps_the_name_of_alarms_gets_a_warning(tmp_path):
    bridge = {"addresses": ["127.0.0.1:1"], "topics": [{"from": ALARMS, "to": "site7/%t"}, {"from": ALARMS}]}
    (tmp_path / "highway.yaml").write_text(json.dumps({"bridges": {"up": bridge}}))
    ran = highway("config", "check", tmp_path / "highway.yaml")
    assert (ran.out.decode() + ran.err).count("give them a prefix") == 1


def test_alarms_have_a_log_of_their_own_only_if_a_sensor_is_watched(tmp_path):
    def logs(keys):
        (tmp_path / "c.yaml").write_text(f"topics: [{{topic: road/#, log: road{keys}}}]")
        entries = Source(tmp_path / "c.yaml", environ={}).load().broker.all_entries
        return [(entry.topic_filter, entry.log) for entry in entries][1:]

    assert logs("") == [(b"#", "other"), (b"$#", "other")]
    assert logs(", silent_after: 1m") == [(b"#", "other"), (ALARMS.encode(), "_alarms"), (b"$#", "other")]


def test_the_silence_of_a_topic_with_an_urgent_rule_is_urgent_to_its_end(site):
    fields = {"temp": {"alarm": {"above": 5, "urgent": True}}}
    entry = {"topic": "road/#", "log": "road", "silent_after": f"{LIMIT_S}s", "fields": fields}
    site.settings.file = SimpleNamespace(topics=[TopicSection.model_validate(entry)])
    site.harness.connect("probe").send(packets.publish("road/1", b"1")).drop()
    pager = site.harness.connect("pager", clean=False)
    for _ in range(LIMIT_S + 2):
        site.harness.advance(1)
    site.run(site.watch.check())
    site.reload("unlimited")
    site.run(site.watch.check())
    found = [json.loads(message.payload) for message in pager.drain()]
    assert [(one["state"], one["urgent"]) for one in found] == [("silent", True), ("unwatched", True)]


def test_an_open_silence_becomes_urgent_with_a_rule_of_its_entry(site):
    board = Monitor(site.harness.broker, lambda: site.settings).board

    async def urgencies():
        return [alarm.urgent async for alarm in board.open()]

    site.send("road/1")
    site.wait(LIMIT_S + 2)
    assert site.run(urgencies()) == [False]
    fields = {"temp": {"alarm": {"above": 5, "urgent": True}}}
    entry = {"topic": "road/#", "log": "road", "silent_after": f"{LIMIT_S}s", "fields": fields}
    site.settings.file = SimpleNamespace(topics=[TopicSection.model_validate(entry)])
    assert site.run(urgencies()) == [True]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("retention_s", "known_s", "new_s"), [(None, 300, 60), (3600, 300, 60), (240, 120, 60), (20, 60, 10)]
)
def test_the_list_is_stored_less_often_while_the_logs_have_all_its_news(site, retention_s, known_s, new_s):
    def pause_after(change):
        site.run(site.watch.store())
        site.wait(1)
        change()
        return round(site.watch._store_in_s(site.clock.monotonic()))

    site.settings.logs = [SimpleNamespace(retention_ms=retention_s and 1000 * retention_s, sync_interval_ms=1000)]
    devices = site.harness.broker.core.devices
    assert pause_after(lambda: site.send("road/1")) == new_s
    assert pause_after(lambda: site.send("road/1")) == known_s
    assert pause_after(lambda: devices.note_refusal("thief", Refusal(0, "wrong password", "127.0.0.1:1"))) == new_s
