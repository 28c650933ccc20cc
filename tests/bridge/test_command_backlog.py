"""A backlog of commands delays neither the gateway's readings nor its other clients."""

import asyncio
from types import SimpleNamespace

import pytest

from highway.bridge.handshake import Peer
from highway.mqtt import V5, PublishPacket, publish_first_byte
from tests.bridge.commands import ALL, in_loop
from tests.bridge.in_process import CENTRE, new_bridge, publish, settled


@pytest.mark.slow
@pytest.mark.parametrize(
    ("peer", "incoming_bytes", "has_suspect", "expected"),
    [(CENTRE, 2500, False, 50), (CENTRE, 0, False, 1), (CENTRE, 2500, True, 1), (Peer(), 2500, False, 1)],
    ids=["commands", "silent link", "suspect message", "third-party broker"],
)
@in_loop
async def test_readings_are_sent_while_the_first_puback_waits(gateway, peer, incoming_bytes, has_suspect, expected):
    publish(gateway, "plant/a", b"first")
    bridge, traffic = await new_bridge(gateway), SimpleNamespace(received=0)
    link = SimpleNamespace(version=V5, write=lambda _: None, drain=lambda: asyncio.sleep(0), traffic=traffic)
    outbound = bridge._new_outbound(link, peer)
    await settled(gateway, bridge._begin(link, peer))
    sending = asyncio.ensure_future(outbound.run(next(iter(bridge.positions.ready)) if has_suspect else None))
    for _ in range(49):
        publish(gateway, "plant/a", b"reading")
        traffic.received += incoming_bytes
        outbound.tick()
        for _ in range(3):
            await settled(gateway, asyncio.sleep(0))
    sending.cancel()
    assert sum(len(flight.offsets) for flight in outbound.inflight.values()) == expected


@in_loop
async def test_other_tasks_run_while_buffered_commands_are_published(gateway):
    async def buffered():
        for _ in range(500):
            yield PublishPacket(b"commands/a", publish_first_byte(0), b"open")

    bridge, link = await new_bridge(gateway, topics=[ALL]), SimpleNamespace(packets=buffered())
    receiving = asyncio.ensure_future(bridge._receive(link, None, bridge._new_inbound(link, Peer())))
    while not receiving.done():
        before = bridge.counters.received
        await asyncio.sleep(0)
        assert bridge.counters.received - before < 100
    assert bridge.counters.received == 500
