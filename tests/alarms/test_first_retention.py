"""After a crash, the alarms reread the newest messages. The first round of retention must not overtake them."""

import asyncio

import pytest

from highway import Broker
from highway.alarms.silence.watch import DeviceWatch
from highway.alarms.values.check import ValueAlarms
from highway.storage import Storage
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import run_at

ENTRY = {"topic": "cold/+", "silent_after": "1h", "fields": {"temp": {"alarm": {"above": 8}}}}
each_reader = pytest.mark.parametrize(
    "reader", [(ValueAlarms, "_check_log"), (DeviceWatch, "_read_newest")], ids=["values", "silence"]
)


def killed_broker(folder):
    killed = BrokerProcess(folder, topics=[ENTRY]).start()
    with killed.client("sensor") as sensor:
        sensor.publish("cold/1", b'{"temp": 9}')
    killed.kill()
    return killed


def events_after_a_crash(folder, monkeypatch, reader, reading_s):
    """Restart a killed broker with a slow reader. Return what happens until retention begins."""
    killed = killed_broker(folder)
    events, read = [], getattr(*reader)

    async def read_slowly(*arguments):
        await asyncio.sleep(reading_s)
        result = await read(*arguments)
        events.append("read")
        return result

    monkeypatch.setattr(*reader, read_slowly)
    monkeypatch.setattr(Storage, "begin_retention", lambda _: events.append("retention"))
    with Broker(killed.config):
        wait_until(lambda: "retention" in events)
    return events


@each_reader
def test_retention_begins_when_the_alarms_have_caught_up(tmp_path, monkeypatch, reader):
    monkeypatch.setattr("highway.server.lifecycle._REREADING_S", 3600)
    assert events_after_a_crash(tmp_path, monkeypatch, reader, reading_s=0.2)[0] == "read"


@each_reader
def test_retention_does_not_wait_for_alarms_that_stay_behind(tmp_path, monkeypatch, reader):
    monkeypatch.setattr("highway.server.lifecycle._REREADING_S", 0.1)
    assert events_after_a_crash(tmp_path, monkeypatch, reader, reading_s=3600) == ["retention"]


def test_retention_does_not_wait_for_a_rule_that_a_reload_has_removed(tmp_path, monkeypatch):
    monkeypatch.setattr("highway.server.lifecycle._REREADING_S", 3600)
    killed, events = killed_broker(tmp_path), []

    async def read_nothing(*_):
        events.append("behind")

    monkeypatch.setattr(DeviceWatch, "_read_newest", read_nothing)
    monkeypatch.setattr(Storage, "begin_retention", lambda _: events.append("retention"))
    with Broker(killed.config):
        wait_until(lambda: events)
        assert "retention" not in events
        killed.write_config({"topics": [{"topic": "cold/+"}]})
        assert run_at(killed, "reload").code == 0
        wait_until(lambda: "retention" in events)
