"""A centre's open alarms after its gateway was replaced or restored."""

import asyncio
import json
import shutil
from contextlib import contextmanager

import pytest

from highway import Broker
from highway.alarms.alarm import Alarm, encode_alarm
from highway.bridge.bridge import Bridge
from highway.bridge.open_alarms import AlarmComparison, alarm_prefixes
from highway.config.forwarders.bridges import BridgeSection
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.http import request
from tests.harness.raw_client import RawClient

pytestmark = pytest.mark.slow

ALARMS = "$highway/alarms/#"
COLD = {"topic": "cold/+", "silent_after": "1h", "fields": {"temp": {"alarm": {"above": 5, "urgent": True}}}}
RULES = [
    {"allow": "publish", "client": "office", "topic": "#"},
    {"allow": "subscribe", "topic": "#"},
    {"allow": "publish", "topic": "site7/$highway/alarms/cold/#"},
]


class Centre:
    def __init__(self, broker, office):
        self.broker, self.office = broker, office
        self.comparisons = []  # one for each tick after the centre's list has arrived
        office.subscribe((f"site7/{ALARMS}", 1))

    def open(self):
        rows = request(self.broker.data_dir / "admin.sock", "/api/v1/alarms").json()["alarms"]
        return {row["topic"].removeprefix("site7/"): row["state"] for row in rows}

    def has_from_old_gateway(self, sensor, field, state):
        alarm = Alarm(f"site7/$highway/alarms/{sensor}".encode(), field, state, 1, 1, urgent=True)
        self.office.publish(alarm.topic_name.decode(), encode_alarm(alarm))
        self.office.message()
        assert sensor in self.open()

    def next_alarms(self, count):
        found = [json.loads(message.payload) for message in self.office.messages(count)]
        assert all(one["urgent"] for one in found)
        return sorted((one["topic"], one["state"], one.get("value")) for one in found)

    def wait_for_comparison(self):
        self.comparisons.clear()
        wait_until(lambda: len(self.comparisons) > 1)
        return self.comparisons[-1]

    @contextmanager
    def gateway(self, data, entry=COLD):
        """Run a gateway, and yield a function that publishes temperatures there."""

        def measure(**temps):
            for name, temp in temps.items():
                sensor.publish(f"cold/{name}", json.dumps({"temp": temp}).encode())

        bridge = {"addresses": [f"127.0.0.1:{self.broker.port}"], "topics": [{"from": ALARMS, "to": "site7/%t"}]}
        storage = {"journal_file_bytes": "4MiB", "reserve_bytes": "1MiB"}
        config = {"topics": [entry], "bridges": {"up": {**bridge, "notifications": "local"}}, "storage": storage}
        with Broker(config, data_dir=data) as gateway, RawClient.connected(gateway.port, "sensor") as sensor:
            yield measure


@pytest.fixture
def centre(monkeypatch):
    tick = AlarmComparison.tick

    async def noted_tick(comparison):
        await tick(comparison)
        if comparison._has_list:
            centre.comparisons.append(comparison)

    monkeypatch.setattr(AlarmComparison, "tick", noted_tick)
    monkeypatch.setattr("highway.alarms.open_lists.SETTLE_S", 0.01)
    monkeypatch.setattr("highway.alarms.open_lists._PACKET_ALARMS", 2)
    monkeypatch.setattr("highway.bridge.bridge.TICK_S", 0.05)
    with (
        Broker({"auth": {"anonymous": True, "acl": RULES}}) as broker,
        RawClient.connected(broker.port, "office") as office,
    ):
        centre = Centre(broker, office)
        yield centre


def test_a_new_gateway_clears_the_alarms_of_the_sensors_that_it_finds_normal(centre, tmp_path):
    for sensor in ("cold/back", "cold/dead", "secret/1"):
        centre.has_from_old_gateway(sensor, "", "silent")
    for sensor in ("cold/normal", "cold/pending", "cold/bad"):
        centre.has_from_old_gateway(sensor, "temp", "above")
    centre.has_from_old_gateway("cold/no-rule", "door", "equals")
    with centre.gateway(tmp_path, {**COLD, "fields": {"temp": {"alarm": {"above": 5, "for": "1h"}}}}) as measure:
        assert "secret" not in str(centre.wait_for_comparison()._unsettled)
        assert len(centre.open()) == 7
        measure(pending=9, bad=None, back=1, normal=2, **{"no-rule": 1})
        assert centre.next_alarms(3) == [
            ("cold/back", "ok", None),
            ("cold/no-rule", "ok", None),
            ("cold/normal", "ok", 2),
        ]
        assert centre.open().keys() == {"cold/dead", "cold/pending", "cold/bad", "secret/1"}


def test_a_forgotten_alarm_stays_away_if_the_gateway_may_not_clear_it(centre, tmp_path):
    centre.has_from_old_gateway("secret/1", "temp", "above")
    with centre.gateway(tmp_path) as measure:
        measure(a=9)
        centre.next_alarms(1)
        centre.wait_for_comparison()
        assert centre.open().keys() == {"secret/1", "cold/a"}
        assert highway("devices", "--forget", "site7/#", "--data-dir", centre.broker.data_dir).code == 0
        assert centre.open() == {}
        for sensor in "secret/1", "cold/a":
            centre.office.publish(f"site7/{sensor}", b"9")
        wait_until(centre.open)
        assert centre.open() == {"cold/a": "above"}


def test_a_restored_gateway_brings_its_open_alarms_back_and_clears_later_ones(centre, tmp_path):
    with centre.gateway(tmp_path / "data") as measure:
        measure(a=9, b=1, same=9)
        centre.next_alarms(2)
        wait_until(lambda: request(tmp_path / "data/admin.sock", "/api/v1/bridges/up").json()["lag_records"] == 0)
    shutil.copytree(tmp_path / "data", tmp_path / "backup", ignore=shutil.ignore_patterns("*.sock"))
    with centre.gateway(tmp_path / "data") as measure:
        measure(a=1, b=9)
        assert centre.next_alarms(2) == [("cold/a", "ok", 1), ("cold/b", "above", 9)]
        assert centre.open().keys() == {"cold/b", "cold/same"}
    with centre.gateway(tmp_path / "backup") as measure:
        assert centre.next_alarms(1) == [("cold/a", "above", 9)]
        measure(b=None)  # the sensor is heard, but that proves no normal value
        centre.wait_for_comparison()
        measure(b=2)
        assert centre.next_alarms(1) == [("cold/b", "ok", 2)]
        assert centre.open().keys() == {"cold/a", "cold/same"}


def test_changes_that_wait_in_the_backlog_are_not_sent_twice(centre, tmp_path, monkeypatch):
    async def held_back(bridge, *arguments):
        while not centre.comparisons:  # noqa: ASYNC110  the bridge has no event for this
            await asyncio.sleep(0.01)
        await send(bridge, *arguments)

    send = Bridge._send
    with centre.gateway(tmp_path) as measure:
        measure(a=9)
        centre.next_alarms(1)
        assert centre.open() == {"cold/a": "above"}
        assert highway("bridge", "pause", "up", "--data-dir", tmp_path).code == 0
        wait_until(lambda: request(tmp_path / "admin.sock", "/api/v1/bridges/up").json()["state"] == "paused")
        measure(a=1, b=9)
        wait_until(lambda: request(tmp_path / "admin.sock", "/api/v1/alarms?topic=cold/b").json()["total"])
        centre.comparisons.clear()
        monkeypatch.setattr(Bridge, "_send", held_back)
        assert highway("bridge", "resume", "up", "--data-dir", tmp_path).code == 0
        assert centre.next_alarms(2) == [("cold/a", "ok", 1), ("cold/b", "above", 9)]
        assert not centre.wait_for_comparison()._unsettled
        measure(last=9)
        assert centre.next_alarms(1) == [("cold/last", "above", 9)]


@pytest.mark.parametrize(
    ("route", "prefixes"),
    [
        ({"from": "$highway/#", "to": "north/7/%t"}, [b"north/7/"]),
        ({"from": "$highway/alarms/cold/+", "to": "site7/%t"}, [b"site7/"]),
        ({"from": "#", "to": "site7/%t"}, []),
        ({"from": ALARMS}, []),
    ],
)
def test_only_a_bridge_that_forwards_alarms_below_a_prefix_asks_for_them(route, prefixes):
    assert alarm_prefixes(BridgeSection(addresses=["127.0.0.1:1"], topics=[route]).rules()) == prefixes
