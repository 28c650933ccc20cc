"""On a read-only file system, stored records can be read but nothing is accepted."""

import pytest

from highway.errors import DataDirectoryError, ReadOnlyError
from highway.storage import Durability, LogSettings
from tests.storage.harness import DIRECTORY, StorageHarness
from tests.storage.simulated_filesystem import Crash

SAFE = Durability.SAFE
LOGS = [
    LogSettings("a", SAFE, segment_bytes=1500, flush_bytes=400, retention_ms=3_600_000),
    LogSettings("b", Durability.FAST, flush_bytes=400),
]


def stored(stop):
    """Return a harness whose disk is read-only since the stop, and the contents of its logs."""
    harness = StorageHarness()
    harness.open(LOGS)
    for number in range(60):
        for log in LOGS:
            harness.append(log.name, b"%d " % number + bytes(60))
        harness.storage.put([(b"k/%d" % (number % 7), b"%d" % number)], SAFE)
        harness.settle()
        if number == 30:
            harness.checkpoint()
    assert harness.reached(SAFE) == [None]
    before = {log.name: harness.contents(log.name) for log in LOGS}
    if stop == "close":
        harness.close()
    if stop == "power cut":
        harness.power_cut(Crash.TORN)
    else:
        harness.kill()
    harness.filesystem.read_only = True
    return harness, before


def everything(harness):
    """Return the contents of every file by path."""
    return {path: bytes(node.cached) for path, node in harness.filesystem._names.items() if node is not None}


@pytest.mark.slow
@pytest.mark.parametrize("stop", ["close", "kill", "power cut"])
def test_stored_records_are_served_and_new_ones_refused(stop):
    harness, before = stored(stop)
    files = everything(harness)
    harness.reopen()
    assert {log.name: harness.contents(log.name) for log in LOGS} == before
    assert harness.storage.meta.get(b"k/3") == b"59"
    assert harness.storage.fault is not None
    assert isinstance(harness.storage.fault, ReadOnlyError)
    with pytest.raises(ReadOnlyError):
        harness.append("a", b"new")
    harness.storage.put([(b"k/3", b"session state")])  # kept in memory while the broker runs
    trimmed = []
    harness.storage.trim("a", 40, trimmed.append)
    harness.storage.reap()
    harness.advance(7200, step=600)
    assert isinstance(trimmed[0], ReadOnlyError)
    assert {log.name: harness.contents(log.name) for log in LOGS} == before, "retention must not delete anything"
    assert harness.storage.fault is not None
    harness.close()
    assert everything(harness) == files
    harness.kill()
    harness.filesystem.read_only = False
    harness.reopen()
    harness.append("a", b"new")
    assert harness.reached(SAFE) == [None]
    assert list(harness.contents("a").values()) == [*before["a"].values(), b"new"]


def test_a_read_only_file_system_without_a_data_directory_is_refused():
    harness = StorageHarness()
    harness.filesystem.read_only = True
    with pytest.raises(DataDirectoryError, match="Read-only file system"):
        harness.open(LOGS)
    assert not harness.filesystem.exists(DIRECTORY)
