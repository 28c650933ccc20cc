"""Whatever the bottleneck is, a fleet of impatient devices gets back in.

Each fleet needs several times longer than a device waits. All times are simulated. `tests/jetstream/test_storms.py`
covers the wait for a dead node.
"""

import asyncio
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from highway.bridge.bridge import Bridge
from highway.broker.access.token_bucket import Rate
from highway.config.forwarders.bridges import BridgeSection
from tests.broker.harness import FakeClient
from tests.harness import packets
from tests.harness.issuer import AUDIENCE, OWN_TOPICS, Key, key_set
from tests.harness.raw_client import PUBACK, SUBACK
from tests.server.storms.simulation import connect, names, reading
from tests.server.storms.slow_plugins import Backend

pytestmark = pytest.mark.slow

PUBLISH = 0x30
both_ways_to_give_up = pytest.mark.parametrize("vanishes", [False, True], ids=["closes", "vanishes"])


@pytest.mark.sampled
@pytest.mark.parametrize(("transport", "vanishes"), [("tls", False), ("tls", True), ("wss", False)])
def test_a_fleet_gets_through_slow_tls_handshakes(site, transport, vanishes):
    site.start(transport)
    site.signature_s = 0.15
    fleet = site.fleet(60, vanishes=vanishes, spread_s=3)
    site.admits(fleet, within_s=25)
    assert fleet.given_up > 30


def test_devices_that_compute_for_most_of_connect_timeout_get_in(site):
    site.start("tls")
    site.signature_s = 0.1
    site.endpoint = replace(site.endpoint, compute_s=8)
    fleet = site.fleet(130, patience_s=10, spread_s=7)
    site.admits(fleet, within_s=60)
    assert fleet.given_up > 50


@both_ways_to_give_up
def test_a_fleet_that_exceeds_max_connections_gets_in(site, vanishes):
    site.start("tls", max_connections=25, connect_timeout_ms=4000)
    site.signature_s = 0.1
    site.admits(site.fleet(50, vanishes=vanishes, stays=False), within_s=40)
    assert site.metric("limited_total")["max_connections"]


@pytest.mark.sampled
@both_ways_to_give_up
@pytest.mark.parametrize("transport", ["tcp", "proxied"])
def test_a_fleet_behind_one_address_gets_in_at_the_connect_rate(site, transport, vanishes):
    site.start(transport, connect_rate_per_address=Rate(10, 1))
    site.admits(site.fleet(120, vanishes=vanishes), within_s=25)
    assert site.loop.time() >= 11


@pytest.mark.sampled
@both_ways_to_give_up
@pytest.mark.parametrize("style", ["blocking", "pooled"])
def test_a_fleet_gets_through_a_busy_login_plugin(site, style, vanishes):
    backend = Backend(0.3, style)
    site.start(logins=backend)
    site.admits(site.fleet(50, vanishes=vanishes), within_s=30)
    assert len(backend.calls) < 100


@pytest.mark.parametrize("style", ["blocking", "pooled"])
def test_devices_with_a_new_client_id_for_each_attempt_get_through_a_busy_plugin(site, style):
    site.start(logins=Backend(0.2, style))
    fleet = site.fleet(60, lambda name: connect("", username=name), spread_s=3)
    site.admits(fleet, within_s=40)


@pytest.mark.sampled
@pytest.mark.parametrize("patience_s", [3, 60])
@pytest.mark.parametrize("style", ["blocking", "pooled"])
def test_a_busy_topic_plugin_loses_no_acknowledged_reading(site, style, patience_s):
    site.start(topics=Backend(0.3, style))
    fleet = site.fleet(50, lambda name: connect(name, will=None) + reading(name), goal=PUBACK, patience_s=patience_s)
    site.admits(fleet, within_s=30)
    assert set(site.stored()) == {name.encode() for name in names(50)}


@pytest.mark.parametrize("transport", ["tcp", "tls"])
def test_a_fleet_gets_through_slow_hashes_and_nobody_looks_offline(site, transport):
    site.start(transport, users=names(50))
    site.hash_s = 0.3
    site.signature_s = 0.05
    fleet = site.fleet(50)
    site.admits(fleet, within_s=20)
    site.run(5)
    assert (site.stored(), site.hashes.finished) == ([], 50)
    assert site.metric("logins_abandoned_total") == fleet.given_up > 50


def test_a_fleet_with_tokens_gets_through_slow_tls_handshakes(site):
    key = Key("first")
    keys = site.directory / "keys.json"
    keys.write_text(key_set(key))
    issuer = "https://issuer.example.com"
    site.start("tls", auth={"jwt": {"issuer": issuer, "audience": AUDIENCE, "jwks": str(keys)}, "acl": [OWN_TOPICS]})
    site.signature_s = 0.15
    claims = {"iss": issuer, "aud": AUDIENCE, "exp": site.loop.clock.now_ms() // 1000 + 600}
    fleet = site.fleet(40, lambda name: connect(name, will=None, password=key.sign(claims | {"sub": name})))
    site.admits(fleet, within_s=25)


def subscriber(name):
    return connect(name, clean=False, will=None) + packets.subscribe(1, (f"{name}/command", 1))


def test_new_sessions_share_the_writes_of_a_slow_disk(site):
    site.start()
    site.write_only_every(1)
    site.admits(site.fleet(100, subscriber, goal=SUBACK), within_s=4)
    assert site.loop.time() >= 1


@both_ways_to_give_up
def test_sensors_catch_up_from_a_slow_disk(site, vanishes, monkeypatch):
    # Each sensor searches by itself, as in a log that is too long for a shared search.
    monkeypatch.setattr("highway.broker.logs.backlog_refills.LONE_SEARCHES", 10_000)
    site.start()
    office = site.dial(connect("office"))
    for name in names(100):
        office.send(reading(name))
        site.run(1)
        site.storage.logs["all"].drain()  # so each sensor needs a read of its own
    site.read_slowly(0.1)
    offsets = {name: offset for offset, name in enumerate(names(100))}

    def replay(name):
        return connect(name, will=None) + packets.subscribe(1, (f"$replay/{offsets[name]}/{name}/reading", 1))

    fleet = site.fleet(100, replay, goal=PUBLISH, stays=False, vanishes=vanishes, spread_s=3, patience_s=2)
    site.admits(fleet, within_s=40)
    assert fleet.given_up > 50


def test_bridges_that_time_out_deliver_all_messages_in_order(site):
    site.start(connect_rate_per_address=Rate(1, 1))
    payloads = {name: [f"{name} {number}".encode() for number in range(5)] for name in names(12)}

    async def forward():
        gateway = site.new_broker(site.open_storage("gateway"))
        sensor = FakeClient(SimpleNamespace(broker=gateway), "sensor", clean=True, settle=False)
        section = partial(BridgeSection, start="earliest", notifications="off", connect_timeout="1s")
        addresses = [f"127.0.0.1:{site.endpoint.port}"]
        bridges = []
        for name, own in payloads.items():
            sensor.feed(b"".join(packets.publish(name, payload, qos=1, packet_id=1) for payload in own))
            bridges.append(Bridge(gateway, name, section(addresses=addresses, topics=[f"{name} out 1"]), name))
        await asyncio.sleep(30)
        for bridge in bridges:
            await bridge.close()

    site.loop.run_until_complete(forward())
    stored = site.stored()
    assert {name: [each for each in stored if each in own] for name, own in payloads.items()} == payloads
    assert site.metric("logins_abandoned_total") >= 10
