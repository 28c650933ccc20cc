"""The centre's open alarms after an outage whose alarm messages the bridge skips. Time is simulated."""

import pytest

from tests.bridge.alarm_site import ALARM_ITEM, NORMAL, SETTLE_S, WARM, Site

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path):
    with Site(tmp_path) as site:
        yield site


async def alarms_after_a_connect(site):
    """Return the alarm messages that a connect brings, and check that both brokers then agree."""
    await site.connect()
    await site.wait(SETTLE_S)
    await site.disconnect()
    assert await site.centre.open_alarms() == await site.gateway.open_alarms()
    _, alarms = site.arrived()
    return sorted((topic.rpartition("/")[2], state) for topic, state, _ in alarms.elements())


@pytest.mark.parametrize(
    ("item", "keys"),
    [({}, {}), ({"max_age": "10s"}, {}), ({}, {"start": "latest"})],
    ids=["forwarded", "max_age", "start"],
)
def test_the_changes_of_an_outage_reach_the_centre_once(site, item, keys):
    async def run():
        await site.configure([ALARM_ITEM | item], **keys)
        await site.measure("recovers", WARM)
        assert await alarms_after_a_connect(site) == [("recovers", "above")]
        await site.measure("recovers", NORMAL)
        await site.measure("thaws", WARM)
        await site.wait(20)
        assert await alarms_after_a_connect(site) == [("recovers", "ok"), ("thaws", "above")]
        assert await alarms_after_a_connect(site) == []

    site.loop.run_until_complete(run())


def test_an_alarm_from_before_its_filter_is_corrected_although_an_older_all_clear_is_forwarded(site):
    async def run():
        await site.configure([ALARM_ITEM])
        await site.measure("box", WARM)
        await alarms_after_a_connect(site)
        await site.measure("box", NORMAL)
        await site.wait(1)
        await site.configure(["plant/#"])
        await site.measure("box", WARM)
        await site.wait(1)
        await site.configure([ALARM_ITEM])
        assert await alarms_after_a_connect(site) == [("box", "above"), ("box", "ok")]

    site.loop.run_until_complete(run())
