"""A token's expiry publishes the Last Will. Each remedy of the guide avoids the false alarm, and keeps the true one."""

import asyncio

import pytest

from tests.alarms.cold_store import Site
from tests.broker.access.token_site import SESSION, Tokens, token
from tests.broker.workers import leave
from tests.harness import packets5

pytestmark = pytest.mark.slow

TOPIC = "pump/7/link"


@pytest.fixture
def site(tmp_path):
    with asyncio.Runner() as runner:
        yield Site(tmp_path, runner)


@pytest.mark.parametrize(
    ("remedy", "has_false_alarm"),
    [("none", True), ("takeover", True), ("disconnect", False), ("will delay", False), ("for", False)],
)
def test_a_renewal_raises_a_false_alarm_only_without_a_remedy(site, remedy, has_false_alarm):
    alarm = {"equals": "offline"} | ({"for": "1m"} if remedy == "for" else {})
    site.reload(
        {"topic": TOPIC, "only_changes": True, "fields": {"link": {"path": "value", "type": "text", "alarm": alarm}}}
    )
    admission = site.harness.broker.admission
    anonymous = admission.authenticator  # for the subscriber of the alarms
    will = {"will": (TOPIC, b"offline", 1, False)}
    if remedy == "will delay":
        will |= {"will_properties": {"will_delay_interval": 30}, **SESSION}

    def connect():
        admission.use_authenticator(Tokens(site.clock))
        client = site.harness.connect5("pump", **will, **token("acme"))
        admission.use_authenticator(anonymous)
        client.send(packets5.publish(TOPIC, b"online"))
        return client

    def alarms_within(seconds):
        alarms = []
        for _ in range(seconds // 10):
            site.harness.advance(10)
            alarms += site.alarms()
        return alarms

    pump = connect()
    renews_early = remedy in ("takeover", "disconnect")
    alarms = alarms_within(90 if renews_early else 110)  # a token lasts for 100 s
    assert pump.link.closed != renews_early
    if remedy == "disconnect":
        leave(pump)
    pump = connect()
    alarms += alarms_within(80)
    assert bool(alarms) == has_false_alarm

    pump.drop()
    assert [one["value"] for one in alarms_within(80)] == ["offline"]
