"""After a crash, the alarms reread the newest messages. The first round of retention must not overtake them."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from highway import Broker
from highway.alarms.silence.watch import DeviceWatch
from highway.alarms.values.check import ValueAlarms
from highway.errors import StorageError
from highway.storage import Storage
from highway.storage.log.retention import Reaper
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import run_at

pytestmark = pytest.mark.slow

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


@pytest.mark.sampled
@pytest.mark.parametrize("error", [StorageError, ZeroDivisionError])
@pytest.mark.parametrize("reader", ["values.check._read", "silence.watch.DeviceWatch._read"])
def test_retention_does_not_wait_for_alarms_that_fail(tmp_path, monkeypatch, task_failures, reader, error):
    """The limit of the wait begins again at each start, so short runs would never reach it."""
    monkeypatch.setattr("highway.server.lifecycle._REREADING_S", 3600)
    monkeypatch.setattr("highway.storage.engine._FIRST_RETENTION_S", 0.01)
    killed, read = killed_broker(tmp_path), AsyncMock(side_effect=error("planted"))
    monkeypatch.setattr(f"highway.alarms.{reader}", read)
    monkeypatch.setattr(Reaper, "_plan", plan := AsyncMock(return_value=[]))
    with Broker(killed.config):
        wait_until(lambda: read.called and plan.called)
    assert {type(failure) for _, failure in task_failures} == {error} - {StorageError}
    task_failures.clear()


def test_retention_does_not_wait_for_a_rule_that_a_reload_has_removed(tmp_path, monkeypatch):
    monkeypatch.setattr("highway.server.lifecycle._REREADING_S", 3600)
    killed, events = killed_broker(tmp_path), []

    async def read_endlessly(*_):
        events.append("behind")
        return True

    monkeypatch.setattr(DeviceWatch, "_read_newest", read_endlessly)
    monkeypatch.setattr(Storage, "begin_retention", lambda _: events.append("retention"))
    with Broker(killed.config):
        wait_until(lambda: events)
        assert "retention" not in events
        killed.write_config({"topics": [{"topic": "cold/+"}]})
        assert run_at(killed, "reload").code == 0
        wait_until(lambda: "retention" in events)
