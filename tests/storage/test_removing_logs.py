"""The broker removes logs of single topics after retention has deleted all their messages."""

import random

import pytest

from highway.storage import Durability, LogSettings
from highway.storage.checking.verification import verify
from tests.storage.harness import DIRECTORY, StorageHarness

MINUTE_MS = 60_000
OWN = LogSettings("own", Durability.SAFE, per_topic=True, retention_ms=20 * MINUTE_MS)


def emptied(*topics: str, keeps_journal: bool = True) -> StorageHarness:
    """Return a harness with logs of topics whose messages retention has deleted."""
    harness = StorageHarness()
    harness.open([OWN, LogSettings("a", Durability.SAFE)])
    if keeps_journal:
        harness.storage.put([(b"s/1", b"1")])  # keeps the journal file in use
    for topic in topics:
        harness.storage.add_topic_log("own", f"own/{topic}")
        harness.append(f"own/{topic}", b"old", topic=topic.encode())
    harness.advance(40 * 60, step=5)
    assert all(harness.log(f"own/{topic}").is_empty for topic in topics)
    return harness


def remove(harness: StorageHarness, *topics: str) -> None:
    harness.storage.remove_logs([f"own/{topic}" for topic in topics])


def directories(harness: StorageHarness) -> list[str]:
    return [name.rpartition("-")[0] for name in harness.filesystem.listdir(DIRECTORY / "logs")]


def test_a_log_keeps_the_start_with_which_it_was_created_over_a_crash():
    harness = StorageHarness()
    harness.open([OWN])
    harness.storage.add_topic_log("own", "own/x", 7)
    harness.append("own/x", b"1", topic=b"x")
    harness.settle()
    after = StorageHarness(harness.filesystem.kill(), clock=harness.clock)
    after.open(harness.configured)
    assert after.storage.logs["own/x"].log_start_offset == 7
    assert after.contents("own/x") == {7: b"1"}


def test_a_log_is_empty_only_when_no_message_can_be_read():
    harness = StorageHarness()
    harness.open([OWN])
    log = harness.storage.add_topic_log("own", "own/x", 7)
    assert log.is_empty
    harness.append("own/x", b"1", topic=b"x")
    assert not log.is_empty
    harness.settle()
    assert not log.is_empty
    assert harness.contents("own/x") == {7: b"1"}
    harness.advance(19 * 60, step=5)
    assert not log.is_empty
    harness.advance(20 * 60, step=5)
    assert log.is_empty
    assert log.log_start_offset == log.log_end_offset == 8
    harness.storage.remove_logs(["own/x"])
    assert "own/x" not in harness.storage.logs


def test_an_empty_log_is_removed_with_its_directory():
    harness = emptied("x", "y")
    remove(harness, "x")
    harness.checkpoint()
    assert list(harness.storage.logs) == ["a", "own/y"]
    assert directories(harness) == ["own%2Fy"]
    harness.close()
    harness.reopen()
    assert list(harness.storage.logs) == ["a", "own/y"]
    assert harness.storage.report.clean
    assert not verify(DIRECTORY, filesystem=harness.filesystem).findings


def test_removals_during_a_checkpoint_wait_for_the_next_regular_one():
    """The broker removes thousands of logs in many small groups."""
    harness = emptied("x", "y")
    written = harness.storage._committer.checkpoints
    harness.storage.checkpoint()
    remove(harness, "x")
    harness.settle()
    assert harness.storage._committer.checkpoints == written + 1
    assert directories(harness) == ["own%2Fx", "own%2Fy"]
    harness.advance(10)
    assert directories(harness) == ["own%2Fy"]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("keeps_journal", [False, True])
@pytest.mark.parametrize("returns", [False, True])
def test_no_crash_restores_messages_of_a_removed_log(returns, keeps_journal):
    harness = emptied("x", "y", keeps_journal=keeps_journal)
    cuts = []

    def cut(operation):
        cuts.extend((operation, label, after) for label, after in harness.filesystem.crash_states(random.Random(7)))

    harness.filesystem.on_operation = cut
    remove(harness, "x")
    if returns:
        harness.storage.add_topic_log("own", "own/x", 1000)
        harness.append("own/x", b"new", topic=b"x")
        harness.storage._journal.run_once()  # before the checkpoint is written
    harness.settle()
    harness.checkpoint()
    harness.append("a", b"1")
    harness.settle()
    harness.filesystem.on_operation = None
    cuts.append((None, "at the end", harness.filesystem.kill()))
    assert len(cuts) > 20
    for operation, label, filesystem in cuts:
        after = StorageHarness(filesystem, clock=harness.clock)
        after.open(harness.configured)
        assert not after.storage.report.damaged, (operation, label)
        found = after.contents("own/x") if "own/x" in after.storage.logs else {}
        assert found in ({}, {1000: b"new"}), (operation, label)
        again = [name for name, log in after.storage.logs.items() if name.startswith("own/") and log.is_empty]
        after.storage.remove_logs(again)
        after.checkpoint()
        assert len(directories(after)) == sum(bool(log.writer.segments) for log in after.storage.logs.values())
        after.kill()
        after.reopen()
        assert not after.storage.report.damaged, (operation, label)
        assert (after.contents("own/x") if "own/x" in after.storage.logs else {}) == found, (operation, label)


def test_a_log_with_damage_is_kept_because_only_it_names_the_lost_offsets():
    harness = StorageHarness()
    harness.open([OWN])
    log = harness.storage.add_topic_log("own", "own/x")
    harness.append("own/x", b"1", b"2", topic=b"x")
    harness.settle()
    log.drain()
    harness.settle()
    harness.checkpoint()
    harness.close()
    (directory,) = (DIRECTORY / "logs" / name for name in harness.filesystem.listdir(DIRECTORY / "logs"))
    path = directory / f"{0:020}.log"
    harness.filesystem.overwrite(path, harness.filesystem.content(path)[:7])
    harness.reopen()
    assert harness.gap_offsets("own/x") == {0, 1}
    assert not harness.log("own/x").is_empty


def test_journal_files_that_mention_many_removed_logs_are_recycled(monkeypatch):
    monkeypatch.setattr("highway.storage.checkpoint.checkpointer._MANY_REMOVED", 2)
    harness = emptied("x", "y", "z")
    harness.append("a", b"1")
    remove(harness, "x", "y", "z")
    harness.settle()
    assert len(harness.storage._checkpointer.removed) == 3
    harness.advance(60)
    assert not harness.storage._checkpointer.removed
