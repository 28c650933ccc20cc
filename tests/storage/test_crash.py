"""Crash the storage at random operations of a workload, and of the recovery after it.

The ledger records what was appended, acknowledged, shown to readers and promised to be durable, independently of the
storage.
"""

import random

import pytest

from highway.storage.maintenance import segment_rewriter
from tests.harness.depth import FIRST_SEED
from tests.storage.crash_workload import (
    LOGS,
    MODES,
    STATES,
    Workload,
    check,
    crashes,
    go_on,
    open_crashed,
)
from tests.storage.harness import StorageHarness
from tests.storage.simulated_filesystem import Crash

SEEDS = range(FIRST_SEED, FIRST_SEED + max(3, STATES // 250))  # a workload has about 290 operations


@pytest.fixture(autouse=True)
def small_segments_are_written_anew(monkeypatch):
    """Lower the limits, so that both rewritten and original segments exist."""
    monkeypatch.setattr(segment_rewriter, "_MIN_FRAMES", 3)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_crash_at_any_operation_keeps_every_promise(seed):
    count = 0
    for label, filesystem, ledger, killed in crashes(seed, steps=150, states=STATES // len(SEEDS)):
        harness = open_crashed(filesystem, 1000.0)
        go_on(harness, ledger, killed=killed, label=label)
        count += 1
    assert count > STATES // len(SEEDS) // 2, "too few crashes were tested"


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_a_crash_keeps_every_promise_if_writes_overlap_syncs(seed):
    count = 0
    for label, filesystem, ledger, killed in crashes(seed, steps=80, states=STATES // len(SEEDS), overlaps=True):
        go_on(open_crashed(filesystem, 1000.0), ledger, killed=killed, label=label)
        count += 1
    assert count > STATES // len(SEEDS) // 2, "too few crashes were tested"


@pytest.mark.parametrize("seed", range(10, 12))
def test_a_crash_during_recovery_does_not_affect_the_next_recovery(seed):
    rng = random.Random(seed)
    count = 0
    for label, filesystem, ledger, _ in crashes(seed, steps=80, states=max(8, STATES // 20)):
        states = []
        probe = StorageHarness(filesystem)
        probe.configured = LOGS

        def hook(operation, probe=probe, states=states):
            mode = rng.choice(MODES)
            states.append((f"recovery before {operation.kind} {operation.path.name}, {mode.name}", mode))
            states[-1] += (probe.filesystem.crash(mode, rng),)

        filesystem.on_operation = hook
        probe.clock.advance(1000.0)
        probe.reopen()
        filesystem.on_operation = None
        for inner, _, crashed in rng.sample(states, min(3, len(states))):
            harness = open_crashed(crashed, 1010.0)
            # After a kill, recovery makes the page cache durable. Until then, a power cut may lose it.
            check(harness, ledger, killed=False, label=f"{label}; {inner}")
            count += 1
    assert count > 10


@pytest.mark.slow
def test_a_power_cut_during_the_start_after_a_kill_leaves_a_checkpoint():
    harness = StorageHarness()
    harness.open(LOGS)
    killed, crashed = [], []

    def kill_before_sync(operation):
        if "sync" in operation.kind and operation.path.name.startswith("CHECKPOINT"):
            killed.append(harness.filesystem.kill())

    harness.filesystem.on_operation = kill_before_sync
    harness.store("safe", b"kept")
    harness.advance(30)
    filesystem = killed[0]
    filesystem.on_operation = lambda _: crashed.append(filesystem.crash(Crash.TORN_BLOCKS))
    open_crashed(filesystem, 1000.0)
    filesystem.on_operation = None
    for one in crashed:
        assert open_crashed(one, 1010.0).log("safe").log_end_offset >= 1


def test_broken_promises_are_found_if_the_disk_ignores_syncs():
    """This proves that the tests above can fail."""
    harness = StorageHarness()
    harness.open(LOGS)
    work = Workload(harness, 5)
    harness.filesystem.lying = True
    for _ in range(60):
        work.step()
    harness.settle()
    harness.filesystem.lying = False
    broken = open_crashed(harness.filesystem.crash(Crash.NOTHING), 1000.0)
    with pytest.raises(AssertionError):
        check(broken, work.ledger, killed=False, label="lying disk")
