"""A gateway's alarm that an operator forgets at the centre. Time is simulated."""

import json

import pytest

from highway.alarms.alarm import Alarm, encode_alarm
from highway.alarms.open_lists import OpenLists
from tests.bridge.alarm_site import ALARM_ITEM, NORMAL, SETTLE_S, WARM, Site
from tests.bridge.in_process import publish

ITEMS = [ALARM_ITEM, {"from": "cold/#", "to": "site7/%t"}]


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


async def listed(site):
    await site.wait(SETTLE_S)
    return sorted(sensor for sensor, _, _ in await site.centre.open_alarms())


async def forget(site):
    """Do what `highway devices --forget 'site7/#'` does."""
    await site.centre.monitor.devices.forget(b"site7/#")
    await site.centre.monitor.board.gateways.forget(b"site7/#")
    assert await listed(site) == []


async def connect_with_alarms(site):
    await site.configure(ITEMS)
    await site.connect()
    for sensor in "warm", "retired":
        await site.measure(sensor, WARM)
    assert await listed(site) == ["cold/retired", "cold/warm"]


@pytest.mark.slow
def test_the_next_message_reopens_an_alarm_after_each_forget_until_the_gateway_clears_it(site):
    async def run():
        await connect_with_alarms(site)
        before = await site.centre.open_alarms()
        for _ in range(2):
            await forget(site)
            await site.measure("warm", WARM)
            assert await listed(site) == ["cold/warm"]
            assert await site.centre.open_alarms() < before
        await site.measure("warm", NORMAL)
        assert await listed(site) == []

    site.loop.run_until_complete(run())


def test_a_sensor_that_returns_with_a_normal_value_has_no_alarm(site):
    async def run():
        await connect_with_alarms(site)
        await forget(site)
        await site.measure("warm", NORMAL)
        assert await listed(site) == []

    site.loop.run_until_complete(run())


@pytest.mark.slow
def test_the_next_connect_brings_back_an_alarm_that_was_forgotten_during_an_outage(site):
    async def run():
        await connect_with_alarms(site)
        await site.disconnect()
        await forget(site)
        await site.measure("warm", WARM)
        await site.connect()
        assert "cold/warm" in await listed(site)

    site.loop.run_until_complete(run())


@pytest.mark.slow
@pytest.mark.parametrize("is_corrected", [True, False])
@pytest.mark.parametrize("is_forgotten_first", [True, False])
def test_a_stale_alarm_stays_forgotten_with_the_next_gateway(site, monkeypatch, is_corrected, is_forgotten_first):
    async def run():
        await site.configure(ITEMS)
        await site.connect()
        stale = Alarm(b"site7/$highway/alarms/cold/1", "temp", "above", 1, 1, WARM, -15)
        publish(site.centre, stale.topic_name.decode(), encode_alarm(stale))
        assert await listed(site) == ["cold/1"]
        if is_forgotten_first:
            await forget(site)
        await site.disconnect()
        if not is_corrected:
            monkeypatch.setattr(OpenLists, "_answer", lambda *_: site.wait(0))
        await site.connect()
        await forget(site)
        await site.publish("cold/1", json.dumps({"temp": NORMAL}))
        assert await listed(site) == []

    site.loop.run_until_complete(run())


def test_a_forgotten_alarm_does_not_return_with_another_kind(site):
    async def run():
        await site.configure(ITEMS)
        await site.connect()
        stale = Alarm(b"site7/$highway/alarms/cold/1", "temp", "above", 1, 1, WARM, -15)
        publish(site.centre, stale.topic_name.decode(), encode_alarm(stale))
        assert await listed(site) == ["cold/1"]
        await forget(site)
        missing = Alarm(stale.topic_name, "temp", "missing", 2, 2, None, None)
        publish(site.centre, stale.topic_name.decode(), encode_alarm(missing))
        assert await listed(site) == ["cold/1"]
        assert [alarm.state async for _, alarm in site.centre.monitor.board.gateways.open_below(b"site7/")] == [
            "missing"
        ]

    site.loop.run_until_complete(run())


@pytest.mark.slow
def test_ended_connections_do_not_pile_up(site):
    async def run():
        await site.configure(ITEMS)
        for _ in range(6):
            await site.connect()
            await site.wait(SETTLE_S)
            await site.disconnect()
        [recipients] = site.centre.monitor._reopening._connections.values()
        assert len(recipients) <= 2

    site.loop.run_until_complete(run())
