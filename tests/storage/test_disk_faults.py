"""Make each disk operation of a workload fail in turn.

After each failure, no acknowledged record may be missing, no refused one visible and no offset reused. A kill or a
power cut afterwards must keep every promise, and the storage must work again once the disk does.
"""

import random

import pytest

from tests.storage.crash_workload import LOGS
from tests.storage.faulty_workload import (
    SAFE,
    Faulty,
    crash_and_check,
    faults,
    goes_on,
    opened_with_a_fault,
)
from tests.storage.harness import DIRECTORY, StorageHarness


@pytest.mark.slow
def test_every_failed_disk_operation_keeps_every_promise():
    for seed, nth, failure in faults():
        label = f"seed {seed}, operation {nth}, {failure.name}"
        harness = opened_with_a_fault(nth, failure)
        work = Faulty(harness, seed)
        try:
            work.run()
            goes_on(harness, work)
            crash_and_check(harness, work, random.Random(nth), label)
        except AssertionError as error:
            raise AssertionError(f"{label}: {error}") from error


def test_every_file_has_a_durable_name_before_records_in_it_are_acknowledged():
    """All journal files at each SAFE acknowledgement, and all segments after each checkpoint."""
    harness = StorageHarness()
    harness.open(LOGS)
    work = Faulty(harness, 7)
    looked_at = set()

    def names_are_durable():
        filesystem = harness.filesystem
        for name in filesystem.listdir(DIRECTORY / "journal"):
            path = DIRECTORY / "journal" / name
            node, durable = filesystem._names[path], filesystem._durable_names.get(path)
            if name.endswith(".wal") and path not in unsynced_spares():
                assert node is durable, f"the name of {name} is not durable"
                looked_at.add(path)
        for path in (DIRECTORY, DIRECTORY / "journal", DIRECTORY / "logs", DIRECTORY / "FORMAT"):
            assert filesystem.is_durable(path)

    def unsynced_spares():
        # A spare file is renamed and its directory synced before anything is written to it.
        return {op.target for op in harness.filesystem.operations[-1:] if op.kind == "rename"}

    answer = work.answer
    work.answer = lambda name, offset, level, error: (
        names_are_durable() if level == SAFE else None,
        answer(name, offset, level, error),
    )
    for number in range(60):
        work.step()
        if number % 10 == 0:
            assert harness.checkpoint()
            for log in LOGS:
                for segment in harness.log(log.name).writer.segments:
                    assert harness.filesystem.is_durable(segment.path)
    harness.settle()
    assert len(looked_at) > 2
