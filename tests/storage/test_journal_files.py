from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from highway.storage import Durability, LogSettings
from highway.storage.disk.bulk_writes import STEP_BYTES
from highway.storage.journal.files import JournalFiles, list_journal
from highway.storage.journal.format import parse_file_header
from tests.harness.broker_process import wait_until
from tests.harness.clock import ManualClock
from tests.harness.timing import PATIENCE_S
from tests.storage.harness import SMALL, StorageHarness
from tests.storage.simulated_filesystem import SimulatedFileSystem

ROOT = Path("/data")


def made():
    filesystem = SimulatedFileSystem(ROOT)
    return filesystem, JournalFiles(filesystem, ROOT, 4096, ManualClock(), 1)


def test_a_prepared_file_is_used_next():
    filesystem, files = made()
    files.prepare()
    before = len(filesystem.operations)
    file = files.take()
    assert len(filesystem.operations) == before, "a prepared file must be ready for use"
    assert parse_file_header(filesystem.content(file.path), "")[1] == file.salt
    assert filesystem.is_durable(file.path)


def test_a_late_preparation_does_not_replace_the_file_in_use():
    filesystem, files = made()
    file = files.take()
    filesystem.pwrite(file.fd, b"a frame", 128)
    files.prepare()
    files.prepare()
    assert b"a frame" in filesystem.content(file.path)
    assert [sequence for sequence, _ in list_journal(filesystem, ROOT)] == [1, 2]
    assert files.take().sequence == 2


def test_recycled_files_are_reused_and_surplus_ones_deleted():
    filesystem, files = made()
    for _ in range(6):
        filesystem.close(files.take().fd)
    files.recycle(6)
    assert [sequence for sequence, _ in list_journal(filesystem, ROOT)] == [4, 5, 6]
    salts = {parse_file_header(filesystem.content(path), "")[1] for _, path in list_journal(filesystem, ROOT)}
    file = files.take()
    assert file.salt not in salts
    assert [sequence for sequence, _ in list_journal(filesystem, ROOT)] == [4, 6, 7]


@pytest.mark.slow
def test_the_journal_works_without_prepared_files():
    harness = StorageHarness(settings=replace(SMALL, checkpoint_bytes=1 << 30))  # only the journal has the records
    harness.open([LogSettings("a", Durability.SAFE, flush_bytes=1 << 20)])
    for number in range(200):  # without background tasks, the journal creates every file itself
        harness.append("a", b"%d" % number + bytes(80))
        while not harness.storage._journal.idle:
            harness.storage._journal.run_once()
    harness.settle()
    harness.kill()
    harness.reopen()
    assert not harness.storage.report.damaged
    assert len(harness.contents("a")) == 200


def test_the_journal_does_not_wait_until_the_next_file_is_filled():
    filesystem = SimulatedFileSystem(ROOT)
    files = JournalFiles(filesystem, ROOT, 4 * STEP_BYTES, ManualClock(), 1)
    files.take()
    allocate, taking = filesystem.allocate, []
    with ThreadPoolExecutor(1) as journal:

        def allocate_while_taken(fd, length):
            allocate(fd, length)
            if not taking:
                taking.append(journal.submit(files.take))
                wait_until(lambda: files._is_awaited)

        filesystem.allocate = allocate_while_taken
        filesystem.operations.clear()
        files.prepare()
    assert [each.length for each in filesystem.operations if each.kind == "allocate"] == [STEP_BYTES]
    content = filesystem.durable_content(taking[0].result().path)
    assert parse_file_header(content, "").size == len(content) == files.file_bytes


def test_taking_and_preparing_a_file_overlap_with_recycling():
    filesystem, files = made()
    for _ in range(4):
        files.take()
    allocate, unlink, taken = filesystem.allocate, filesystem.unlink, []
    with ThreadPoolExecutor(1) as other:
        filesystem.allocate = lambda *args: (allocate(*args), other.submit(files.recycle, 1).result(PATIENCE_S))
        files.prepare()
        filesystem.unlink = lambda path: (unlink(path), taken.append(other.submit(files.take).result(PATIENCE_S)))
        files.recycle(4)
    assert [file.sequence for file in taken] == [5]
    assert [sequence for sequence, _ in list_journal(filesystem, ROOT)] == [2, 3, 4, 5]


def test_an_unfinished_file_of_an_earlier_run_is_deleted():
    filesystem, files = made()
    filesystem.overwrite(ROOT / f"{7:020}.tmp", b"old frames")
    file = files.take()
    assert filesystem.listdir(ROOT) == [file.path.name]
