"""An erasure that is interrupted at any step loses no other message, and the next one completes it."""

import random
import time
from contextlib import contextmanager, suppress
from dataclasses import replace

import pytest

from highway.erasure.directory import erase
from highway.errors import StorageError
from highway.server.health import losses
from highway.storage import Durability, LogSettings
from highway.storage.checking.verification import verify
from highway.storage.disk.layout import Layout
from tests.broker.harness import BrokerHarness
from tests.erasure.traces import holds, no_progress
from tests.harness import packets
from tests.harness.clock import ManualClock
from tests.harness.depth import seeds
from tests.storage.harness import DIRECTORY, SMALL, StorageHarness
from tests.storage.simulated_filesystem import Crash, Failure, PowerCut, SimulatedFileSystem

pytestmark = pytest.mark.slow

ENTRIES = (b"a/#", "a", Durability.SAFE), (b"b/#", "b", Durability.BALANCED)
SECRET = b"contract-4711"
PARTS = 4  # of the steps, so that each test is short
CHANGES = {"pwrite", "pwritev", "fdatasync", "fsync", "truncate", "allocate", "rename", "unlink", "mkdir", "sync_dir"}


def broker_on(disk):
    clock = ManualClock()
    clock.step(time.time() - clock.now_ms() / 1000)  # the erasure uses the real clock
    return BrokerHarness(DIRECTORY, ENTRIES, filesystem=disk, storage=SMALL, clock=clock, max_inflight=5)


def used_disk(rng, *, is_killed):
    """Return a disk with a session that has messages in flight, and the missed messages that must stay, by topic."""
    harness = broker_on(SimulatedFileSystem())
    harness.storage.change_logs([replace(log, segment_bytes=400, flush_bytes=500) for log in harness.logs])
    away = harness.connect("away", clean=False).send(packets.subscribe(1, ("#", rng.choice([1, 2]))))
    sensor = harness.connect("sensor")
    missed = {}
    for number in range(1, 25):
        is_erased = number in (1, 24) or rng.random() < 0.4
        topic = f"{rng.choice('ab')}/{7 if is_erased else rng.randrange(2)}"
        payload = b"%d %b %b" % (number, rng.randbytes(20), SECRET * is_erased)
        sensor.send(packets.publish(topic, payload, qos=2, packet_id=number, retain=rng.random() < 0.3))
        sensor.send(packets.ack(0x62, number))
        harness.advance(1)
        if not is_erased:
            missed.setdefault(topic, []).append(payload)
    away.drop()
    harness.advance(2)
    if not is_killed:
        harness.broker.close()
        harness.storage.close()
    return harness.filesystem.kill(), missed


def erase_on(disk, show=no_progress):
    return erase(DIRECTORY, [b"+/7"], {}, show, disk)


def other_records(disk):
    harness = StorageHarness(disk.kill())
    assert not harness.open([]).report.damaged
    return {name: [one for one in harness.records(name) if SECRET not in one[-1]] for name in "ab"}


def delivered(disk):
    harness = broker_on(disk.kill())
    got = {}
    for message in harness.connect("away", clean=False).drain():
        got.setdefault(message.topic, []).append(message.payload)
    assert not list(losses.findings(harness.broker.core))
    return got


def files_with_secret(disk):
    return [path for path in Layout(DIRECTORY).files(disk) if holds(disk.content(path), SECRET)]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(2))
@pytest.mark.parametrize("failure", [Failure.POWER_CUT, Failure.ENOSPC])
@pytest.mark.parametrize("part", range(PARTS))
def test_an_erasure_can_fail_at_each_step(seed, failure, part):
    rng = random.Random(seed)
    original, missed = used_disk(rng, is_killed=seed % 2)
    others = other_records(original)
    assert files_with_secret(original)
    whole = original.kill()
    erase_on(whole)
    kinds = CHANGES if failure is Failure.POWER_CUT else {"pwrite", "pwritev", "allocate"}
    steps = sum(operation.kind in kinds for operation in whole.operations)
    assert steps > 20

    for step in range(1 + part, steps + 2, PARTS):
        disk = original.kill()
        disk.fail(step, failure, kinds)
        with suppress(PowerCut, StorageError):
            erase_on(disk)
            assert not files_with_secret(disk.kill()), f"step {step}: it has reported success"
        disk = disk.kill() if rng.random() < 0.1 else disk.crash(rng.choice(list(Crash)), rng)
        assert missed.items() <= delivered(disk).items(), step

        assert not erase_on(disk).damaged, step
        disk = disk.crash(Crash.NOTHING)
        assert not files_with_secret(disk), step
        assert other_records(disk) == others, step
        assert delivered(disk) == missed, step
        assert not verify(DIRECTORY, filesystem=disk).damaged, step


def test_an_erasure_needs_space_for_one_segment_and_shows_its_progress():
    segment_bytes = 1 << 20
    harness = StorageHarness(settings=replace(SMALL, journal_file_bytes=segment_bytes))
    harness.open([LogSettings("a", Durability.SAFE, segment_bytes=segment_bytes, flush_bytes=1 << 15)])
    for number in range(150):
        harness.append("a", SECRET, topic=b"a/7")
        harness.store("a", random.Random(number).randbytes(1 << 15), topic=b"a/8")
    harness.close()
    disk = harness.filesystem
    disk.capacity = disk._used() + segment_bytes
    shares = {}

    @contextmanager
    def show(label, total):
        steps = []
        yield steps.append
        shares[label] = sum(steps) / total
        assert max(steps) < total / 10

    assert erase_on(disk, show).topics[b"a/7"].messages == 150
    assert shares == {"searched": 1, "erased": 1}
    assert not files_with_secret(disk)
