"""The same life of a site on both engines. After each step, every node gives the answers of a single broker."""

import copy
import json
import os
import time
from contextlib import suppress

import pytest

from tests.harness.broker_process import wait_until
from tests.harness.http import ask
from tests.harness.publisher import publish_all
from tests.harness.raw_client import RawClient
from tests.jetstream.sites import Site, succeed

LEVEL = {"time_field": "ts", "fields": {"level": {}}}
YEARS = {"retention": "1s", "history": "3650d"}
ENTRIES = {
    "meter": LEVEL | {"retention": "365d"},
    "valve": LEVEL | YEARS | {"only_changes": True},
    "shed": LEVEL | YEARS | {"fields": {"level": {"scale": 0.5}}},
    "tank": LEVEL | {"history": "3650d", "fields": {"level": {"alarm": {"above": 90}}}},
    "cold": LEVEL | {"silent_after": "1s"},
}
QUERY = "select topic, epoch_ms(time) as ms, level from readings order by all"


class Life:
    """Two sites that get the same treatment, and the answers that both must give."""

    def __init__(self):
        self.sites = []
        self.entries = copy.deepcopy(ENTRIES)
        self.readings = {}  # by topic: (time in ms, level)
        self.states = {}  # of the listed sensors
        self.firing = set()  # (topic, kind)
        self.cleared = []  # likewise
        self.has_hold = False
        self._time_ms = (int(time.time()) - 3600) * 1000

    @property
    def topics(self):
        return [{"topic": f"{log}/+", "log": log, **keys} for log, keys in self.entries.items()]

    def each(self, action, *arguments):
        for site in self.sites:
            action(site, *arguments)

    def send(self, topic, level):
        entry = self.entries[topic.partition("/")[0]]
        self._time_ms += 1000
        payload = json.dumps({entry["time_field"]: self._time_ms, "level": level}).encode()
        for site in self.sites:
            publish_all(site.nodes[level % len(site.nodes)].port, topic, [payload])
        self.readings.setdefault(topic, []).append((self._time_ms, level * entry["fields"]["level"].get("scale", 1)))
        self.states.setdefault(topic, "ok")

    def reload(self, *options):
        self.each(Site.edit, self.topics)
        self.each(Site.run, "reload", *options)

    def wait_until_expired(self, *logs):
        def is_empty(node, log):
            found = ask(node, f"logs/{log}")
            return found["log_start_offset"] == found["high_watermark"]

        nodes = [node for site in self.sites for node in site.nodes]
        wait_until(lambda: all(is_empty(node, log) for node in nodes for log in logs), every=0.2)

    def check(self, step):
        rows = [(topic, *reading) for topic, readings in sorted(self.readings.items()) for reading in readings]
        for site in self.sites:
            where = f"{step}, on {'a cluster' if site.is_cluster else 'a single broker'}"
            for node in site.nodes:
                with suppress(AssertionError):  # the comparison below shows the difference
                    wait_until(lambda node=node: self._answers(node) == self._expected(), every=0.2)
                for kind, found in self._answers(node).items():
                    assert found == self._expected()[kind], f"{kind} after {where}"
            _, *lines = succeed("query", QUERY, "--format=csv", "-c", site.nodes[-1].config)
            found = [(topic, int(ms), float(level)) for topic, ms, level in (line.split(",") for line in lines)]
            assert found == rows, where

    def _expected(self):
        return {
            "sensors": {topic: (state, self.readings[topic][-1:]) for topic, state in self.states.items()},
            "charts": self.readings,
            "firing": sorted(self.firing),
            "cleared": sorted(self.cleared),
            "has_hold": self.has_hold,
            "lost": 0,
        }

    def _answers(self, node):
        def points(found):
            return [(point["time"], point["value"]) for point in found]

        def alarms(path):
            return sorted((alarm["topic"], alarm["state"]) for alarm in ask(node, path)["alarms"])

        status = ask(node, "status")
        return {
            "sensors": {row["topic"]: (row["state"], points(row["values"])) for row in ask(node, "sensors")["sensors"]},
            "charts": {topic: points(ask(node, f"history?topic={topic}&points=all")) for topic in self.readings},
            "firing": alarms("alarms"),
            "cleared": alarms("alarms/past"),
            "has_hold": any("on hold" in finding["text"] for finding in status["attention"]),
            "lost": sum(history["lost"] for history in status["history"]),
        }


def sensors_report(life):
    life.each(Site.start)
    for topic in "meter/1", "valve/1", "shed/1", "tank/1", "cold/1", "cold/2":
        if not topic.startswith("cold"):  # on a busy machine, it could go silent in between
            life.send(topic, 20)
        life.send(topic, 95)
    life.states |= {"tank/1": "alarm", "cold/1": "silent", "cold/2": "silent"}
    life.firing = {("tank/1", "above"), ("cold/1", "silent"), ("cold/2", "silent")}
    life.wait_until_expired("valve", "shed")


def a_sensor_is_forgotten(life):
    life.each(Site.run, "devices", "--forget", "cold/1")
    del life.states["cold/1"]
    life.firing.remove(("cold/1", "silent"))
    life.cleared.append(("cold/1", "silent"))


def a_history_replaces_a_long_retention(life):
    life.entries["meter"] |= YEARS
    life.reload("--allow-trim")
    life.wait_until_expired("meter")


def descriptions_change_and_an_entry_is_removed(life):
    life.entries["meter"]["fields"] = life.entries["cold"]["fields"] = {"level": {"scale": 2}}
    for topic in "meter/1", "cold/1", "cold/2":
        life.readings[topic] = [(time_ms, 2 * level) for time_ms, level in life.readings[topic]]
    life.entries["tank"]["time_field"] = "at"  # the stored messages have only the previous key
    del life.entries["shed"]
    life.reload()
    life.send("tank/1", 96)
    for site in life.sites:
        _, *rows = succeed("export", "csv", "cold", "--field", "level", "--no-payload", "-c", site.nodes[-1].config)
        assert [float(row.rpartition(",")[2]) for row in rows] == [190, 190]


def downtime_outlasts_the_retention_and_the_history_is_shortened_by_mistake(life):
    life.send("meter/1", 97)
    life.each(Site.stop)
    time.sleep(1.5)  # the downtime
    life.entries["valve"]["history"] = "2s"
    life.each(Site.edit, life.topics)
    life.each(Site.replace_nodes)
    life.each(Site.start)
    life.has_hold = True
    life.wait_until_expired("meter")


def a_backup_is_restored(life):
    life.each(Site.back_up_and_restore)


def each_site_migrates_to_the_other_engine(life):
    life.each(Site.migrate)


def the_mistake_is_reverted_and_sensors_return(life):
    life.entries["valve"] |= YEARS
    life.reload()
    life.has_hold = False
    life.send("tank/1", 11)
    life.send("cold/1", 12)
    life.states |= {"tank/1": "ok", "cold/1": "silent"}
    life.firing = {("cold/1", "silent"), ("cold/2", "silent")}
    life.cleared.append(("tank/1", "above"))


STEPS = [
    sensors_report,
    a_sensor_is_forgotten,
    a_history_replaces_a_long_retention,
    descriptions_change_and_an_entry_is_removed,
    downtime_outlasts_the_retention_and_the_history_is_shortened_by_mistake,
    a_backup_is_restored,
    each_site_migrates_to_the_other_engine,
    the_mistake_is_reverted_and_sensors_return,
    each_site_migrates_to_the_other_engine,
]


@pytest.mark.weekly
def test_a_site_gives_the_same_answers_on_both_engines_throughout_its_life(tmp_path):
    life = Life()
    with (
        Site(tmp_path / "single", life.topics, is_cluster=False) as single,
        Site(tmp_path / "cluster", life.topics, is_cluster=True) as cluster,
    ):
        life.sites = [single, cluster]
        for step in STEPS:
            step(life)
            life.check(step.__name__)


@pytest.mark.weekly
@pytest.mark.parametrize("is_cluster", [False, True])
def test_the_size_limit_of_other_waits_for_a_backlog_and_for_nothing_else_on_both_engines(tmp_path, is_cluster):
    """The limit is the real one, so the disk needs 3 GiB of free space to have room."""
    frames, readings = [os.urandom(512 * 1024) for _ in range(16)], [b"%d" % number for number in range(1500)]
    with Site(tmp_path, [], is_cluster=is_cluster) as site:
        site.start()
        first, last = site.nodes[0], site.nodes[-1]
        publish_all(first.port, "yard/camera", frames * 8, window=4)  # 64 MiB for which nobody waits
        with RawClient.connected(last.port, "display", clean=False) as display:
            display.subscribe(("shed/#", 0))  # flood protection makes no copies for QoS 0
        publish_all(first.port, "shed/level", readings)
        publish_all(first.port, "yard/camera", frames * 38, window=4)  # 304 MiB

        def start_offset():
            return ask(first, "logs/other")["log_start_offset"]

        wait_until(start_offset, every=0.2)
        time.sleep(3)  # further rounds of retention
        with RawClient.connected(first.port, "display", clean=False) as display:
            assert [message.payload for message in display.messages(len(readings))] == readings
        wait_until(lambda: start_offset() > len(frames) * 8 + len(readings), every=0.2)
