"""A gateway and a centre in the test's process. The test moves the packets and the clock, so nothing has to wait."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from highway.bridge.bridge import Bridge
from highway.bridge.handshake import Peer
from highway.bridge.messages import Encoder
from highway.bridge.outbound import Outbound
from highway.config.bridges import BridgeSection
from highway.mqtt import V5, PubackPacket
from tests.broker.harness import BrokerHarness
from tests.harness import packets5

CENTRE = Peer(highway="centre", is_current=True)


class Centre(BrokerHarness):
    """A broker, and a subscriber to all its messages."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.office = self.connect5("office")
        self.office.subscribe(("#", 0))


def publish(harness: BrokerHarness, topic: str, *payloads: bytes, **settings: Any) -> None:
    device = harness.connect5("device")
    device.send(b"".join(packets5.publish(topic, payload, **settings) for payload in payloads))


def delete_everything(harness: BrokerHarness) -> None:
    """Let retention delete all stored messages."""
    logs = [feed.log for feed in harness.broker.logs.feeds.values()]
    harness.storage.change_logs([replace(log.settings, retention_ms=60_000) for log in logs])
    for _ in range(4):
        harness.advance(60)
    assert all(log.log_start_offset == log.log_end_offset for log in logs)


async def new_bridge(gateway: BrokerHarness, **settings: Any) -> Bridge:
    """Return a bridge that doesn't connect by itself."""
    settings = {"addresses": ["centre:1"], "topics": ["# out 1"], "start": "earliest", **settings}
    bridge = Bridge(gateway.broker, "up", BridgeSection(notifications="off", **settings), "up-data")
    bridge._task.cancel()
    bridge.address = settings["addresses"][0]
    await settled(gateway, bridge.tick())
    return bridge


async def settled(harness: BrokerHarness, coroutine: Any) -> Any:
    """Run a coroutine, and let the broker do what that waits for."""
    task = asyncio.ensure_future(coroutine)
    while not task.done():
        harness.settle()
        await asyncio.sleep(0)
    return task.result()


async def forward(gateway: BrokerHarness, bridge: Bridge, centre: Centre, peer: Peer = CENTRE) -> None:
    """Connect, send all that can be sent, and disconnect."""
    link = centre.connect5(bridge.client_id, user_property=[("bridge", "2")])
    connection: Any = SimpleNamespace(version=V5, write=link.send, drain=lambda: asyncio.sleep(0))
    core, positions = gateway.broker.core, bridge.positions
    encoder = Encoder(core, bridge.section, peer, "bridge up ")
    outbound = Outbound(
        core.storage,
        bridge.section,
        positions,
        bridge.counters,
        connection,
        peer,
        encoder,
        bridge._identities,
        bridge._values,
    )
    await settled(gateway, bridge._begin(connection, peer))
    sending = asyncio.ensure_future(outbound.run())
    for _ in range(3):
        await settled(gateway, bridge.tick())
        await settled(gateway, bridge._retained.make_up(bridge.address))
        while positions.wake.is_set() or positions.ready or outbound.inflight or sending._fut_waiter is None:
            for ack in link.acks():
                outbound.acknowledged(PubackPacket([ack.packet_id], ack.reason_code))
            await settled(gateway, asyncio.sleep(0))
            assert not sending.done(), sending.result()
    sending.cancel()
    await settled(gateway, bridge.tick())
    positions.rewind()
