"""A data directory that has more than its broker has left: the files of a later run, or those of a file system."""

import pytest

from highway.errors import DataDirectoryError
from highway.storage.backup.backup import create_backup
from highway.storage.checking.verification import verify
from highway.storage.disk.layout import Layout
from tests.storage.damaged_copies import ONE_SEGMENT
from tests.storage.harness import DIRECTORY, ROOT, StorageHarness
from tests.storage.wear import Owner

LAYOUT = Layout(DIRECTORY)


def run(harness, count):
    """Store some records and a reader's position after them, and stop."""
    harness.open([ONE_SEGMENT])
    harness.store("a", *[b"record"] * count)
    harness.storage.put([(b"position", b"%d" % harness.log("a").log_end_offset)])
    harness.close()


@pytest.mark.parametrize("only_checkpoints", [False, True])
def test_a_snapshot_after_the_clean_stop_is_used_and_new_records_follow_its_positions(only_checkpoints, caplog):
    """Old checkpoints beside newer files are also what a run leaves whose checkpoints have all failed."""
    harness = StorageHarness()
    run(harness, 2)
    paths = LAYOUT.checkpoints if only_checkpoints else harness.filesystem.files(DIRECTORY)
    saved = {path: harness.filesystem.content(path) for path in paths}
    run(harness, 10)
    for path, content in saved.items():
        harness.filesystem.overwrite(path, content)

    storage = harness.reopen()

    assert not storage.report.clean
    assert "copy it to an empty directory" in caplog.text
    assert storage.meta.get(b"position") == b"12"
    assert harness.contents("a").keys() >= {0, 1}
    assert harness.store("a", b"new") >= 12
    harness.close()
    caplog.clear()
    assert harness.reopen().report.clean
    assert "empty directory" not in caplog.text


@pytest.mark.parametrize("folder", [LAYOUT.logs, LAYOUT.journal, LAYOUT.meta], ids=lambda folder: folder.name)
def test_a_folder_can_be_a_disk_with_a_closed_lost_and_found(folder):
    harness = StorageHarness()
    filesystem = harness.filesystem
    for path in (DIRECTORY, folder, folder / "lost+found"):
        filesystem.mkdir(path)
    filesystem.wear_of(folder / "lost+found").owner = Owner.OTHER
    run(harness, 1)
    assert harness.storage.report.new
    assert folder / "lost+found" not in LAYOUT.files(filesystem)
    assert verify(DIRECTORY, filesystem=filesystem).findings == []
    assert create_backup(DIRECTORY, ROOT / "backup", filesystem=filesystem).damaged == []


def test_the_closed_directory_of_a_log_is_still_reported():
    harness = StorageHarness()
    run(harness, 1)
    directory = harness.log("a").writer.segments[0].path.parent
    harness.filesystem.wear_of(directory).owner = Owner.OTHER
    with pytest.raises(PermissionError):
        LAYOUT.files(harness.filesystem)
    with pytest.raises(DataDirectoryError, match=directory.name):
        verify(DIRECTORY, filesystem=harness.filesystem)
