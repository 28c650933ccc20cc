"""Clients and alarms while the journal's syncs take long."""

import random

import pytest

from highway.broker.operations.broker_uptime import Uptime
from highway.storage import BALANCED, FAST, SAFE
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.depth import seeds
from tests.storage.simulated_filesystem import SimulatedFileSystem

ENTRIES = ((b"fast", "fast", FAST), (b"reading", "reading", BALANCED), (b"command", "command", SAFE))


class Gateway:
    """A client that publishes without waiting for its acknowledgements."""

    def __init__(self, tmp_path):
        self.disk = SimulatedFileSystem(tmp_path)
        self.harness = BrokerHarness(tmp_path / "data", ENTRIES, filesystem=self.disk)
        self.client, self.sent, self.answered = self.harness.connect("gateway"), [], []
        self.publish("fast", "reading")  # reserves offsets
        self.harness.settle()

    def publish(self, *topics):
        for topic in topics:
            self.sent.append(topic)
            self.client.feed(packets.publish(topic, b"1", qos=1, packet_id=len(self.sent)))
            self.harness.storage._journal.write_during_sync()
            self.check()

    def check(self):
        self.answered += [int.from_bytes(body, "big") for first, body in self.client.take() if first == 0x40]
        assert self.answered == list(range(1, len(self.answered) + 1))
        acknowledged, logs = self.sent[: len(self.answered)], self.harness.storage.logs
        assert acknowledged.count("command") <= logs["command"].recovery_point
        assert acknowledged.count("reading") <= logs["reading"].high_watermark


def test_readings_after_a_command_need_no_sync_of_their_own(tmp_path):
    gateway = Gateway(tmp_path)
    gateway.disk.during_sync = lambda _: gateway.publish("reading")
    gateway.publish("command")
    gateway.harness.storage._journal.run_once()
    gateway.check()
    assert len(gateway.answered) == len(gateway.sent) == 4
    assert gateway.harness.storage._journal.idle


@pytest.mark.parametrize("seed", seeds(4))
def test_acknowledgements_keep_their_order_and_their_durability(tmp_path, seed):
    gateway, rng = Gateway(tmp_path), random.Random(seed)

    def publish_some(_path=None):
        gateway.publish(*rng.choices(["fast", "reading", "command"], k=rng.randrange(3)))

    gateway.disk.during_sync = publish_some
    for _ in range(100):
        publish_some()
        gateway.harness.storage._journal.run_once()
        gateway.check()
    gateway.disk.during_sync = None
    gateway.harness.settle()
    gateway.check()
    assert len(gateway.answered) == len(gateway.sent)
    assert not gateway.harness.broker.dispatcher.buffer._followers


@pytest.mark.parametrize(("sync_s", "is_silent"), [(0.5, True), (8, False)])
def test_a_stalled_disk_does_not_count_as_a_sensors_silence(tmp_path, sync_s, is_silent):
    harness = BrokerHarness(tmp_path)
    uptime = Uptime(harness.broker.core, lambda: False)
    last_message_ms = harness.clock.now_ms()
    for half_seconds in range(16):
        if half_seconds % (2 * sync_s) == 0:
            harness.storage._journal.busy_since = harness.clock.monotonic()
        harness.clock.advance(0.5)
        harness.scheduler.run()
    assert (last_message_ms < uptime.silent_before_ms(6000, harness.clock.now_ms())) == is_silent
