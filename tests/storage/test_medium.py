import logging
from pathlib import Path

import pytest

from highway.errors import DataDirectoryError
from highway.storage.disk.filesystem import FileSystem
from highway.storage.disk.medium import fit_to_machine
from highway.storage.settings import MIB, StorageSettings
from tests.storage.harness import DIRECTORY, StorageHarness


@pytest.mark.parametrize("kind", ["nfs", "smb"])
def test_a_network_file_system_is_refused_without_changing_anything(kind):
    harness = StorageHarness()
    harness.filesystem.kind_name = kind
    with pytest.raises(DataDirectoryError, match=f"{DIRECTORY} is on {kind}: .*choose a directory on a local disk"):
        harness.open(["a"])
    assert harness.filesystem.operations == []


@pytest.mark.parametrize("kind", ["tmpfs", "overlayfs", "fuse", "9p"])
def test_a_file_system_in_memory_is_accepted_with_a_warning(kind, caplog):
    harness = StorageHarness()
    harness.filesystem.kind_name = kind
    harness.open(["a"])
    (warning,) = [record for record in caplog.records if record.levelno == logging.WARNING]
    assert f"{DIRECTORY} is on {kind}: " in warning.getMessage()


@pytest.mark.skipif(not Path("/dev/shm").is_dir(), reason="there is no /dev/shm")
def test_the_kind_of_a_file_system_is_detected():
    assert FileSystem().kind(Path("/dev/shm")) == "tmpfs"
    assert FileSystem().kind(Path("/proc")) == ""
    assert FileSystem().kind(Path("/nowhere")) == ""


def test_a_small_disk_gets_a_small_journal_and_reserve():
    fitted = fit_to_machine(StorageSettings(), 64 * MIB)
    assert fitted.journal_file_bytes == fitted.checkpoint_bytes == fitted.reserve_bytes == 4 * MIB
    assert fit_to_machine(StorageSettings(), 1 << 40) == StorageSettings()
    assert fit_to_machine(StorageSettings(), 100).journal_file_bytes == MIB


def test_a_small_memory_budget_gets_frequent_checkpoints():
    """A start needs memory for all messages since the last checkpoint."""
    fitted = fit_to_machine(StorageSettings(memory_budget=32 * MIB), 1 << 40)
    assert (fitted.checkpoint_bytes, fitted.journal_file_bytes) == (8 * MIB, 64 * MIB)
