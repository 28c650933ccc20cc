"""A retained command that has expired at the gateway doesn't run again when a SUBSCRIBE returns it."""

import random
from types import SimpleNamespace

import pytest

from highway.bridge import remote_values, value_records
from highway.bridge.handshake import Peer
from highway.mqtt import V5, PublishPacket, publish_first_byte
from tests.bridge.commands import command, in_loop
from tests.bridge.in_process import Centre, delete_everything, fetch, forward, new_bridge, publish
from tests.harness.depth import seeds

VALVE = "commands/valve"
EXPIRES_AFTER_S = 10


def stored_count(harness):
    return harness.storage.logs["other"].log_end_offset


def let_pass(seconds, *harnesses):
    for harness in harnesses:
        harness.advance(seconds)
        harness.broker.dispatcher.retained.set_sys([])  # deletes the expired retained messages


class Site:
    """A gateway whose commands expire. Each call uses a new bridge, which knows only the stored state."""

    def __init__(self, gateway, direction="both", **settings):
        gateway.change_entries("other", expires_after_s=EXPIRES_AFTER_S)
        self.gateway = gateway
        self.settings = {"topics": [f"commands/# {direction} 1"], **settings}

    async def takes(self, payload, expiry_s=None, *, topic=VALVE, is_copy=True, transit_s=0):
        """Deliver a retained message from a third-party broker, and return whether the gateway stores it."""
        bridge = await new_bridge(self.gateway, **self.settings)
        link = SimpleNamespace(version=V5, write=lambda _: None, after_round_trip=lambda _: None)
        inbound, before = bridge._new_inbound(link, Peer()), stored_count(self.gateway)
        if is_copy:
            inbound.copies.expect(b"#")
        self.gateway.advance(transit_s)
        properties = b"" if expiry_s is None else b"\x02" + expiry_s.to_bytes(4, "big")
        first_byte = publish_first_byte(1, retain=True)
        inbound.publish(PublishPacket(topic.encode(), first_byte, payload, packet_id=1, properties=properties))
        self.gateway.settle()
        inbound.end()
        return stored_count(self.gateway) > before

    async def send_to(self, centre):
        """Forward the gateway's messages as to a third-party broker."""
        bridge = await new_bridge(self.gateway, **self.settings)
        await forward(self.gateway, bridge, centre, Peer(has_session=True))

    def recorded_topics(self):
        return sorted(key.partition(b"\0")[2] for key, _ in self.gateway.storage.meta.items(b"v/"))


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["in", "both"])
@pytest.mark.parametrize("retain", ["keep", "drop"])
@pytest.mark.parametrize("seed", seeds(2))
@in_loop
async def test_each_command_is_stored_once_however_often_it_is_fetched(gateway, direction, retain, seed):
    rng, site = random.Random(seed), Site(gateway, direction, retain=retain)
    last = None
    for _ in range(12):
        payload, expiry_s = rng.choice([b"open", b"close"]), rng.choice([None, 1000])
        is_ambiguous = expiry_s is None and last == (payload, None)
        assert await site.takes(payload, expiry_s, is_copy=not is_ambiguous and rng.random() < 0.7)
        last, age_s = (payload, expiry_s), 0
        for pause_s in rng.choices([4, 60], k=2):
            let_pass(pause_s, gateway)
            transit_s = rng.choice([0, 30])
            assert not await site.takes(payload, expiry_s and expiry_s - age_s - pause_s, transit_s=transit_s)
            age_s += pause_s + transit_s


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["3.1.1", 5])
@in_loop
async def test_expired_commands_on_many_topics_neither_return_nor_are_deleted(gateway, tmp_path, monkeypatch, protocol):
    monkeypatch.setattr(remote_values, "MIN_SWEEP", 2)
    monkeypatch.setattr(value_records, "MIN_SWEEP", 2)
    site, centre = Site(gateway, protocol=protocol), Centre(tmp_path)
    for is_new in (True, False):
        for number in range(5):
            assert await site.takes(b"open", topic=f"commands/{number}") == is_new
            await site.send_to(centre)
            let_pass(100, gateway)
    assert centre.office.payloads() == []


@in_loop
async def test_a_command_of_the_gateway_does_not_return_from_a_broker_that_knows_no_expiry(gateway, tmp_path):
    site, centre = Site(gateway, protocol="3.1.1"), Centre(tmp_path)
    publish(gateway, VALVE, b"open", retain=True)
    for _ in range(2):  # the second connection deletes the value at the centre, which a copy may overlap
        await site.send_to(centre)
        let_pass(60, gateway)
        assert not await site.takes(b"open")
    assert centre.office.payloads() == [b"open", b""]


@pytest.mark.parametrize("own", [b"close", b""])
@in_loop
async def test_a_command_is_new_again_after_the_gateway_has_replaced_it(gateway, tmp_path, own):
    site = Site(gateway)
    assert await site.takes(b"open")
    publish(gateway, VALVE, own, retain=True)
    await site.send_to(Centre(tmp_path))
    let_pass(60, gateway)
    assert await site.takes(b"open")


@in_loop
async def test_records_end_with_the_remote_value_or_at_the_limit(gateway, monkeypatch):
    monkeypatch.setattr(value_records, "MIN_SWEEP", 1)
    monkeypatch.setattr(value_records, "MAX_EXPIRING", 3)
    site = Site(gateway)
    for name, expiry_s in {"e": None, "d": None, "short": 20, "c": 5000, "b": None}.items():
        await site.takes(b"open", expiry_s, topic=f"commands/{name}")
        let_pass(100, gateway)
    assert site.recorded_topics() == [b"commands/b", b"commands/c", b"commands/d"]


@in_loop
async def test_after_a_gap_at_a_highway_only_the_republished_command_is_stored(gateway, centre):
    for topic in ("same", "republished"):
        command(centre, topic, b"open", retain=True, message_expiry_interval=3600)
    await fetch(gateway, centre, "commands/# both 1")
    let_pass(60, gateway, centre)
    command(centre, "republished", b"open", retain=True, message_expiry_interval=3600)
    delete_everything(centre)
    let_pass(240, gateway)
    for _ in range(2):
        await fetch(gateway, centre, "commands/# both 1", resubscribe=True)
        assert stored_count(gateway) == 3
