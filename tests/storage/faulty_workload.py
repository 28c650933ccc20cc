"""A random workload on a disk whose operations fail."""

import random

import pytest

from highway.errors import DataDirectoryError, DiskFailedError, StorageError
from highway.storage import Durability
from tests.harness.depth import scaled
from tests.storage.crash_workload import LOGS, Ledger, check, compacted, go_on
from tests.storage.harness import DIRECTORY, StorageHarness
from tests.storage.simulated_filesystem import Crash, Failure

STATES = scaled(80)
STEPS = 90
ONE_SHOT = (Failure.EIO, Failure.ENOSPC, Failure.SHORT_WRITE)
SAFE = Durability.SAFE


class Faulty:
    """A workload that continues after errors, with a ledger of its records."""

    def __init__(self, harness, seed):
        self.harness = harness
        self.rng = random.Random(seed)
        self.ledger = Ledger()
        self.number = 0
        self.told = []  # (log, offset, error or None) of every acknowledgement, in order
        self.refused = set()  # payloads

    def append(self, name, *, durability=Durability.FAST):
        self.number += 1
        payload = b"%d:t:%s" % (self.number, self.rng.randbytes(self.rng.choice((0, 9, 120))))
        log = self.harness.log(name)
        offset = log.log_end_offset
        self.ledger.logs[name].sent[offset] = payload
        was_writable = self.harness.storage.fault is None and log.fault is None
        try:
            assert self.harness.append(name, payload, durability=durability) == offset
        except StorageError:
            assert not was_writable, "an append was refused although the storage was writable"
            del self.ledger.logs[name].sent[offset]
            self.refused.add(payload)
            return
        level = max(durability or log.settings.durability, log.acknowledge_at)
        self.harness.storage.after(level, lambda error: self.answer(name, offset, level, error))

    def answer(self, name, offset, level, error):
        self.told.append((name, offset, error))
        if error is None:
            assert not isinstance(self.harness.storage.fault, DiskFailedError), "acknowledged after the disk has failed"
            known = self.ledger.logs[name]
            known.written = max(known.written, offset + 1)
            if level == SAFE:
                known.durable = max(known.durable, offset + 1)

    def put(self):
        key, value = b"k%d" % self.rng.randint(0, 3), b"%d" % self.number
        if isinstance(self.harness.storage.fault, DiskFailedError):
            return
        self.ledger.keys.pop(key, None)
        self.harness.storage.put([(key, value)], SAFE)

        def answered(error):
            if error is None:
                self.ledger.keys[key] = value

        self.harness.storage.after(SAFE, answered)

    def look(self):
        """Read all records, and note in the ledger what a reader has seen."""
        for name, known in self.ledger.logs.items():
            log = self.harness.log(name)
            found = self.harness.contents(name)
            for offset, payload in found.items():
                assert known.sent.get(offset) == payload, f"{name} {offset} is not what was accepted"
            known.visible = max(known.visible, log.high_watermark)
            known.start = max(known.start, log.log_start_offset)
            known.durable = max(known.durable, log.recovery_point)

    def step(self):
        rng = self.rng
        action = rng.random()
        if action < 0.7:
            for _ in range(rng.randint(1, 4)):
                name = rng.choices([log.name for log in LOGS], [4, 4, 4, 1, 2])[0]
                self.append(name, durability=SAFE if rng.random() < 0.1 else Durability.FAST)
        elif action < 0.8:
            self.put()
        elif action < 0.95:
            self.harness.advance(rng.choice((0.05, 0.15, 1.1, 5.0)), step=0.5)
        else:
            self.harness.storage.reap()
        if rng.random() < 0.7:
            self.harness.settle()

    def run(self, steps=STEPS):
        for number in range(steps):
            self.step()
            if number % 15 == 0:
                self.harness.settle()
                self.look()
        self.harness.settle()
        self.look()


def operations_of(seed):
    """Return the kinds of all operations of the workload, including its open."""
    harness = StorageHarness()
    harness.open(LOGS)
    Faulty(harness, seed).run()
    return [operation.kind for operation in harness.filesystem.operations]


def opened_with_a_fault(nth, failure, kinds=None):
    """Open a storage whose disk fails once, with a second attempt if the first one fails."""
    harness = StorageHarness()
    harness.filesystem.fail(nth, failure, kinds)
    try:
        harness.open(LOGS)
    except DataDirectoryError, DiskFailedError:
        assert harness.filesystem.open_descriptors() == 0
        harness.reopen()
    return harness


def goes_on(harness, work):
    """Unless the disk is known to have failed, check that the storage accepts records and lost none."""
    harness.filesystem.heal()
    if isinstance(harness.storage.fault, DiskFailedError):
        assert harness.filesystem.exists(DIRECTORY / "POISON")
        with pytest.raises(DiskFailedError):
            harness.append("safe", b"no")
        return
    harness.advance(8, step=0.5)
    assert harness.storage.fault is None
    for log in harness.storage.logs.values():
        log.drainer.try_again()
    harness.settle()
    running = [log for log in LOGS if harness.log(log.name).fault is None]
    assert len(LOGS) - len(running) <= harness.filesystem.exists(DIRECTORY / "POISON"), "a failed sync stops one log"
    for log in running:
        work.append(log.name, durability=SAFE)
    harness.settle()
    assert [error for _, _, error in work.told[-len(running) :]] == [None] * len(running)
    work.look()
    for name, known in work.ledger.logs.items():
        start = harness.log(name).log_start_offset
        found = harness.contents(name)
        gone = compacted(known, found) - set(found) if name == "latest" else set()
        expected = {offset: payload for offset, payload in known.sent.items() if offset >= start and offset not in gone}
        assert found == expected, f"{name}: an accepted record must be stored once, even if its acknowledgement failed"


def crash_and_check(harness, work, rng, label):
    """Crash the storage and check it. Then cut the power: everything that the open made visible must be durable."""
    failed = harness.filesystem.exists(DIRECTORY / "POISON")
    killed = rng.random() < 0.5
    harness.filesystem.on_operation = None
    if killed:
        harness.kill()
    else:
        harness.power_cut(rng.choice(list(Crash)), rng.randint(0, 99))
    harness.clock.advance(1000.0)
    harness.reopen()
    assert not harness.filesystem.exists(DIRECTORY / "POISON"), label
    # After a failed sync, a kill may lose as much as a power cut.
    shown = check(harness, work.ledger, killed=killed and not failed, label=label)
    harness.power_cut()
    harness.reopen()
    for name, before in shown.items():
        found = harness.contents(name)
        start = harness.log(name).log_start_offset
        gone = {offset for offset in before if offset >= start and found.get(offset) != before[offset]}
        assert not gone, f"{label}: {name} lost {sorted(gone)[:5]} in a power cut after it was visible"
    go_on(harness, work.ledger, killed=False, label=label)


def faults():
    """Yield (seed, n, failure): all of them for one workload, then random ones of others, up to STATES."""
    first = 100
    every = [
        (first, nth, failure)
        for failure in ONE_SHOT
        for nth, kind in enumerate(operations_of(first), 1)
        if failure is not Failure.SHORT_WRITE or kind in ("pwrite", "allocate")
    ]
    rng = random.Random(STATES)
    if len(every) > STATES:
        return rng.sample(every, STATES)
    others = [(seed, rng.randint(1, 220), rng.choice(ONE_SHOT)) for seed in range(101, 101 + STATES - len(every))]
    return every + others
