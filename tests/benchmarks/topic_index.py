"""Measure the topic index: `python -m tests.benchmarks.topic_index [MESSAGES] [SENSORS]`.

One sensor reads its five commands among the readings of all others, from a storage that has just been opened. The
figures are processor time.
"""

import random
import shutil
import sys
import tempfile
import time
from pathlib import Path

from highway.errors import OffsetNotFoundError
from highway.storage import DISK
from highway.storage.settings import StorageSettings
from tests.benchmarks.replay import say
from tests.storage.harness import StorageHarness

COMMAND = b"fleet/s7/cmd/set"
COMMANDS = 5
FILTERS = [b"fleet/s7/cmd/#", COMMAND, b"+/s7/#", b"fleet/+/cmd/set", b"+/+/cmd/+"]
BATCH = 1000


def opened(directory):
    harness = StorageHarness(DISK, StorageSettings(), directory=directory)
    harness.open(["fleet"])
    return harness


def fill(harness, messages, sensors):
    rng = random.Random(1)
    names = [b"fleet/s%d/telemetry" % number for number in range(8, sensors + 8)]
    readings = [b'{"speed": %.2f, "lane": %d}' % (rng.random() * 150, rng.randrange(4)) for _ in range(5000)]
    for _ in range(COMMANDS):
        harness.append("fleet", b"on", topic=COMMAND)
        for _ in range(messages // COMMANDS // BATCH):
            topics, payloads = rng.choices(names, k=BATCH), rng.choices(readings, k=BATCH)
            harness.log("fleet").append(topics, [1] * BATCH, [b""] * BATCH, payloads)
            harness.settle()
    assert harness.checkpoint()


def measure(harness, title, topic_filters):
    began = time.process_time()
    offset = found = 0
    while not isinstance(batch := harness.load("fleet", offset, topic_filters), OffsetNotFoundError):
        found += batch.columns().topics.count(COMMAND)
        offset = batch.end_offset
    assert found == COMMANDS
    say(f"{title}: {(time.process_time() - began) * 1000:.0f} ms")
    harness.close()


def main(messages=10_000_000, sensors=10_000):
    with tempfile.TemporaryDirectory() as folder:
        stopped, crashed = Path(folder, "stopped"), Path(folder, "crashed")
        harness = opened(stopped)
        fill(harness, messages, sensors)
        shutil.copytree(stopped, crashed)  # the files as a kill leaves them
        harness.close()
        for suffix in (".log", ".idx"):
            sizes = [path.stat().st_size for path in stopped.rglob(f"*{suffix}")]
            say(f"{len(sizes)} files {suffix}: {sum(sizes) / 1e6:.1f} MB")
        for topic_filter in FILTERS:
            measure(opened(stopped), topic_filter.decode(), frozenset([topic_filter]))
        measure(opened(stopped), "100,000 filters", frozenset(b"+/s%d/cmd/#" % number for number in range(100_000)))
        harness = opened(crashed)
        began = time.process_time()
        while harness.storage.maintainer.running:
            harness.advance(0.001, step=0.001)
        say(f"rebuild after a crash: {(time.process_time() - began) * 1000:.0f} ms")
        measure(harness, "after the rebuild", frozenset(FILTERS[:1]))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
