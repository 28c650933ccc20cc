"""A broker in which the commands of a door have their own log."""

from dataclasses import replace

from highway.storage import Durability
from tests.broker.harness import BrokerHarness


def start(directory, **settings):
    entries = (b"door/#", "door", Durability.SAFE), (b"#", "other", Durability.SAFE)
    harness = BrokerHarness(directory, entries, **settings)
    door, other = harness.logs
    harness.logs = [
        replace(door, retention_ms=3_600_000),
        replace(other, segment_bytes=4096, flush_bytes=2048, retention_bytes=16_384, retention_ms=None),
    ]
    harness.restart()
    return harness
