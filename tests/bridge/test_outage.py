"""A link that is away for a week, by the clock of the gateway, which the test sets."""

import asyncio
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from highway.bridge.bridge import Bridge
from highway.config.forwarders.bridges import BridgeSection
from highway.storage import Durability, LogSettings
from tests.broker.harness import SMALL, BrokerHarness
from tests.harness import packets
from tests.harness.fake_broker import FakeBroker
from tests.harness.fault_proxy import FaultProxy
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow

HOURS = 7 * 24
READINGS = 20  # in an hour
PAYLOAD_BYTES = 2000
KIB = 1024
LIMIT = 2048 * KIB  # enough for two days


def test_after_a_week_without_a_link_the_newest_messages_arrive_and_the_others_are_a_counted_gap(tmp_path: Path):
    storage = replace(SMALL, max_bytes=LIMIT, journal_file_bytes=256 * KIB, checkpoint_bytes=256 * KIB)
    harness = BrokerHarness(tmp_path, ((b"#", "plant", Durability.BALANCED),), storage=storage)
    harness.storage.change_logs([LogSettings("plant", segment_bytes=128 * KIB, flush_bytes=16 * KIB)])
    published: list[bytes] = []

    async def wait_until(condition: Callable[[], object]) -> None:
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                harness.settle()
                await asyncio.sleep(0.001)

    async def run() -> None:
        with FakeBroker() as central, FaultProxy(central.port) as proxy:
            section = BridgeSection(addresses=[f"127.0.0.1:{proxy.port}"], topics=["plant/# out 1"], backoff="10ms")
            bridge = Bridge(harness.broker, "up", section, "up-directory")
            await wait_until(lambda: bridge.state == "connected")
            proxy.refuse()
            await wait_until(lambda: bridge.state != "connected")
            published.extend(_publish_for_a_week(harness, tmp_path))
            proxy.flow()
            await wait_until(lambda: bridge.state == "connected" and not bridge.lag_records)
            await bridge.close()
        arrived = central.received
        assert len(arrived) > LIMIT // PAYLOAD_BYTES * 3 // 4
        assert arrived == published[-len(arrived) :]
        assert bridge.positions.lost == len(published) - len(arrived)

    asyncio.run(run())


def _publish_for_a_week(harness: BrokerHarness, data: Path) -> list[bytes]:
    """Publish readings every hour, and check that the logs stay within their limit."""
    device, content = harness.connect("device"), random.Random(1)
    published = []
    for _ in range(HOURS):
        payloads = [content.randbytes(PAYLOAD_BYTES) for _ in range(READINGS)]
        device.send(b"".join(packets.publish("plant/a", payload, qos=1, packet_id=1) for payload in payloads))
        for _ in range(4):
            harness.advance(900)
        assert sum(file.stat().st_size for file in (data / "logs").rglob("*") if file.is_file()) <= LIMIT
        published += payloads
    return published
