"""Logs with small segments, for tests of retention."""

from highway.storage import Durability, LogSettings
from tests.storage.harness import SMALL, StorageHarness

SAFE = Durability.SAFE
MINUTE_MS = 60_000
SMALL_LOG = {"segment_bytes": 300, "flush_bytes": 200, "compression": "none"}
# With a shorter retention, messages expire before their files are deleted (see test_expiry.py).
LONG = LogSettings("a", SAFE, retention_ms=20 * MINUTE_MS, **SMALL_LOG)


def opened(*logs, settings=SMALL):
    harness = StorageHarness(settings=settings)
    harness.open(logs or [LogSettings("a", SAFE, retention_ms=MINUTE_MS, **SMALL_LOG)])
    return harness


def fill(harness, name="a", count=40, seconds=0.0):
    for _ in range(count):
        harness.append(name, b"%d" % harness.log(name).log_end_offset + bytes(40))
        harness.settle()
        harness.clock.advance(seconds)


def reap(harness):
    harness.storage.reap()
    harness.settle()


def segment_files(harness, name="a"):
    log = harness.log(name)
    if not log.writer.segments:
        return []
    return [file for file in harness.filesystem.listdir(log.writer.segments[0].path.parent) if file.endswith(".log")]
