"""What must hold at the moment of a sync, when a crash could still lose everything that is being synced."""

import pytest

from highway.storage import Durability, LogSettings
from highway.storage.checkpoint import checkpointer
from tests.storage.harness import StorageHarness
from tests.storage.simulated_filesystem import Crash

LOGS = [
    LogSettings("fast", Durability.FAST),
    LogSettings("balanced", Durability.BALANCED),
    LogSettings("other", Durability.BALANCED),
    LogSettings("safe", Durability.SAFE),
]


@pytest.fixture
def harness():
    harness = StorageHarness()
    harness.open(LOGS)
    harness.settle()
    return harness


def watch_syncs(harness, look):
    """Call `look` before each sync of the journal; return the list of its results."""
    seen = []

    def hook(operation):
        if operation.kind == "fdatasync" and operation.path.parent.name == "journal":
            seen.append(look())

    harness.filesystem.on_operation = hook
    return seen


def test_no_offset_is_visible_before_its_reservation_is_durable(harness):
    """Otherwise, a power cut could free the offset of a visible record."""
    seen = watch_syncs(harness, lambda: [harness.log(name).high_watermark for name in ("fast", "balanced")])
    harness.append("fast", b"1")
    harness.append("balanced", b"2")  # makes the journal announce the frame before its sync
    harness.settle()
    assert seen[0] == [0, 0]
    assert [harness.log(name).high_watermark for name in ("fast", "balanced")] == [1, 1]


def test_a_safe_record_that_shares_a_frame_with_balanced_ones_is_acknowledged_after_the_sync(harness):
    acknowledged = []
    for name in ("fast", "balanced"):
        harness.append(name, b"the reservations are durable behind this")
    harness.settle()
    seen = watch_syncs(harness, lambda: list(acknowledged))
    harness.append("balanced", b"1")
    harness.storage.after(Durability.BALANCED, lambda error: acknowledged.append(("balanced", error)))
    harness.append("safe", b"2")
    harness.storage.after(Durability.SAFE, lambda error: acknowledged.append(("safe", error)))
    harness.settle()
    assert seen == [[("balanced", None)]]
    assert acknowledged == [("balanced", None), ("safe", None)]


def test_a_safe_record_in_a_balanced_log_is_visible_after_its_sync(harness):
    for name in ("balanced", "other"):
        harness.append(name, b"the reservations are durable behind this")
    harness.settle()
    seen = watch_syncs(harness, lambda: [harness.log(name).high_watermark for name in ("other", "balanced")])
    harness.append("other", b"1")
    harness.append("balanced", b"2", durability=Durability.SAFE)
    harness.settle()
    assert seen == [[2, 1]]
    assert harness.log("balanced").high_watermark == 2


@pytest.mark.parametrize("mode", list(Crash))
def test_a_record_and_the_puts_of_its_append_survive_a_power_cut_together(mode, monkeypatch):
    """A checkpoint syncs the segment of the second log after the journal. This must not store a record alone."""
    monkeypatch.setattr(checkpointer, "_SYNCED_TOGETHER", 1)
    monkeypatch.setattr(checkpointer, "_QUIET_BYTES", 0)
    harness = StorageHarness()
    harness.open(["first", "second"])
    for name in ("first", "second"):
        harness.append(name, b"early")
    harness.settle()
    results = []
    harness.storage.checkpoint(results.append)
    harness.storage._journal.run_once()  # the checkpoint syncs the journal, and begins with the first log
    harness.append("second", b"late", puts=[(b"late", b"stored")])
    harness.storage._journal.run_once()  # writes the record, without a sync
    harness.settle()
    assert results == [True]
    assert harness.log("second").recovery_point < harness.log("second").high_watermark == 2
    harness.power_cut(mode)
    harness.reopen()
    assert (b"late" in harness.contents("second").values()) == (harness.storage.meta.get(b"late") is not None)
