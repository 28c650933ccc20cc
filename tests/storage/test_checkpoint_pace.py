"""Checkpoints follow the amount of data."""

from dataclasses import replace

import pytest

from tests.broker.harness import SMALL, BrokerHarness
from tests.harness import packets

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("interval_s", "bytes_per_s", "apart_s"),
    [(5, 100, 60), (25, 100, 50), (90, 100, 90), (4, 100, 4), (5, 130_000, 10), (5, 300_000, 5)],
)
def test_a_checkpoint_waits_up_to_a_minute_while_little_is_new(tmp_path, interval_s, bytes_per_s, apart_s):
    settings = replace(
        SMALL, checkpoint_interval_ms=interval_s * 1000, journal_file_bytes=8 << 20, memory_budget=64 << 20
    )
    harness = BrokerHarness(tmp_path, storage=settings)
    sensor, counts = harness.connect("sensor"), []
    for _ in range(2 * apart_s + 1):
        sensor.send(packets.publish("readings", b"." * bytes_per_s))
        harness.advance(1)
        counts.append(harness.storage._committer.checkpoints)
    assert (counts.count(1), counts[-1]) == (apart_s, 2)


@pytest.mark.parametrize(("interval_s", "drained_after_s"), [(5, 900), (60, 900), (90, 900), (4, 16), (300, 1200)])
def test_a_quiet_broker_rarely_writes_its_small_tails_to_segments(tmp_path, interval_s, drained_after_s):
    harness = BrokerHarness(tmp_path, storage=replace(SMALL, checkpoint_interval_ms=interval_s * 1000))
    harness.connect("sensor").send(packets.publish("readings", b"21.5"))
    (log,) = (log for log in harness.storage.logs.values() if log.tail.undurable_entry)
    for _ in range(drained_after_s - 1):
        harness.advance(1)
    assert log.tail.undurable_entry
    harness.advance(2)
    assert not log.tail.undurable_entry


@pytest.mark.parametrize("retention_s", [900, 1800])
def test_the_small_tails_of_a_quiet_broker_hardly_delay_retention(tmp_path, retention_s):
    harness = BrokerHarness(tmp_path, storage=replace(SMALL, checkpoint_interval_ms=5000))
    harness.logs = [replace(log, retention_ms=retention_s * 1000) for log in harness.logs]
    harness.restart()
    sensor = harness.connect("sensor")
    for second in range(0, retention_s + retention_s // 8 + 90, 5):
        if second % 30 == 0:
            sensor.send(packets.publish("readings", b"21.5"))
        harness.advance(5)
    assert harness.storage.logs["other"].log_start_offset > 0
