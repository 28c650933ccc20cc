"""An erasure doesn't succeed while it can't see a log, and a log that is gone for good doesn't prevent it."""

import pytest

from highway.erasure.directory import erase
from highway.errors import StorageError
from highway.storage import SAFE, LogSettings
from highway.storage.checking import verification
from highway.storage.checking.offline_repair import repair
from tests.erasure.traces import no_progress
from tests.storage.harness import DIRECTORY, StorageHarness


@pytest.fixture
def harness(monkeypatch):
    """A stopped storage. The logs `a` and `b` have the topic, and `unused` has never had a directory."""
    monkeypatch.setattr(verification, "_PAUSE_S", 0)
    harness = StorageHarness()
    harness.open([LogSettings(name, SAFE, retention_ms=None) for name in ("a", "b", "unused")])
    for name in ("a", "b"):
        harness.store(name, b"secret", topic=b"flat/7")
        harness.store(name, b"other", topic=b"flat/8")
    harness.close()
    return harness


def erase_flat_7(harness):
    return erase(DIRECTORY, [b"flat/7"], {}, no_progress, harness.filesystem)


def directory_of_a(harness):
    return harness.log("a").writer.segments[0].path.parent


@pytest.mark.parametrize("mount", ["logs", "link", "log"])
def test_an_erasure_changes_nothing_until_the_disk_is_back(harness, mount):
    filesystem = harness.filesystem
    filesystem.unmount(DIRECTORY / "logs" if mount == "logs" else directory_of_a(harness), is_link=mount == "link")
    filesystem.operations.clear()
    with pytest.raises(StorageError, match=f"{directory_of_a(harness)}.*mount its disk"):
        erase_flat_7(harness)
    assert filesystem.operations == []
    filesystem.end_wear()
    erase_flat_7(harness)
    harness.reopen()
    assert harness.contents("a") == harness.contents("b") == {1: b"other"}


@pytest.mark.slow
@pytest.mark.parametrize("keeps_directory", [False, True])
def test_a_repair_gives_up_a_deleted_log_and_ends_the_refusal(harness, keeps_directory):
    harness.filesystem.unmount(directory_of_a(harness), is_link=not keeps_directory)
    with pytest.raises(StorageError, match="highway log repair --apply"):
        erase_flat_7(harness)
    repair(DIRECTORY, filesystem=harness.filesystem)
    erase_flat_7(harness)
    harness.reopen()
    assert harness.contents("b") == {1: b"other"}


def test_a_loss_that_a_reader_has_recorded_needs_no_repair(harness):
    harness.reopen()
    harness.filesystem.unmount(directory_of_a(harness))
    assert harness.contents("a") == {}
    harness.close()
    erase_flat_7(harness)


def test_the_files_of_a_file_system_are_not_listed_as_quarantined(harness):
    harness.filesystem.mkdir(DIRECTORY / "quarantine" / "lost+found")
    assert erase_flat_7(harness).quarantined == []
