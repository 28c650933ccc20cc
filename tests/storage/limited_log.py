"""A log with `retention_bytes` and random settings, on the simulated disk.

`test_size_invariants.py` also runs this module with the code of earlier releases, to get their data directories:

    python -m tests.storage.limited_log SEED > PICKLE
"""

import pickle
import random
import sys

from highway.storage import Durability, LogSettings
from highway.storage.settings import KIB, MIB, StorageSettings
from tests.storage.harness import ROOT, StorageHarness

LIMITS = [512 * KIB, 900 * KIB, MIB, 2 * MIB]
ROUND_S = 5
STORAGE = StorageSettings(
    checkpoint_interval_ms=4999,  # below the default, so that a trickle doesn't stay in memory for minutes
    journal_file_bytes=MIB,
    reserve_bytes=64 * KIB,
    reaper_interval_ms=ROUND_S * 1000,
    scrub_rate=0,
)


class LimitedLog:
    """The log `a`, and every message that was published to it."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.is_compacted = seed % 3 == 2
        segment_sizes = [128 * KIB, 512 * KIB, MIB] if self.is_compacted else [128 * KIB, MIB, 64 * MIB, 64 * MIB]
        self.settings = LogSettings(
            "a",
            Durability.SAFE,
            retention_ms=None,
            retention_bytes=rng.choice(LIMITS),
            segment_bytes=rng.choice(segment_sizes),
            flush_bytes=rng.choice([8 * KIB, 64 * KIB, MIB]),
            cleanup="compact" if self.is_compacted else "delete",
        )
        self.message_bytes = rng.choice([10, 10, 25, 100]) * KIB  # after compression
        self._padding = bytes(rng.choice([0, 0, self.message_bytes]))
        self._new_topic_share = rng.choice([0.02, 0.1, 0.8])
        self.published = {}  # offset -> (topic, payload)
        self.harness = StorageHarness(settings=STORAGE)

    @property
    def log(self):
        return self.harness.log("a")

    def publish(self, size_bytes):
        """Publish messages that take about so much disk space, or until the disk is full. No time passes."""
        for _ in range(max(1, size_bytes // self.message_bytes)):
            if self.harness.storage.fault is not None:
                return
            is_new_topic = not self.published or self.rng.random() < self._new_topic_share
            topic = b"quiet/%d" % len(self.published) if is_new_topic else b"busy"
            payload = self.rng.randbytes(self.message_bytes) + self._padding
            self.published[self.harness.store("a", payload, topic=topic)] = topic, payload

    def write_tail(self):
        """Write checkpoints until all messages are in segments."""
        while self.log.tail.bytes and self.harness.storage.fault is None:
            self.harness.checkpoint()

    def settle(self):
        """Give retention and maintenance the rounds to seal, cut or compact, and delete."""
        self.write_tail()
        for _ in range(6):
            self.harness.advance(ROUND_S, step=ROUND_S)
            while self.harness.storage.maintainer.running:
                self.harness.advance(0.1, step=0.1)


def files_below(filesystem, directory):
    """Return the contents of all files by path, with None for a directory."""
    files = {}
    for name in filesystem.listdir(directory):
        path = directory / name
        try:
            files[path] = filesystem.content(path)
        except IsADirectoryError:
            files |= {path: None} | files_below(filesystem, path)
    return files


def leave_free(filesystem, free_bytes):
    """Shrink the disk until it has so much free space."""
    used_bytes = sum(len(content or b"") for content in files_below(filesystem, ROOT).values())
    filesystem.capacity = used_bytes + free_bytes


def used_directory(seed):
    """Fill a log, and stop or kill the broker. Return its files, the published messages, and the kept offsets."""
    site = LimitedLog(seed)
    site.harness.open([site.settings])
    for _ in range(3):
        site.publish(site.rng.randrange(site.settings.retention_bytes))
        site.settle()
    kept = set(site.harness.contents("a"))
    site.rng.choice([site.harness.close, site.harness.kill])()
    return files_below(site.harness.filesystem, ROOT), site.published, kept


if __name__ == "__main__":
    pickle.dump(used_directory(int(sys.argv[1])), sys.stdout.buffer)
