"""Counting records back from an offset, across the journal and the segments."""

from highway.storage import DISK, LogSettings
from highway.storage.checking.directory_view import look_at
from highway.storage.checking.stored_records import iterate_records, offset_of_last
from highway.storage.settings import StorageSettings
from tests.harness.clock import ManualClock
from tests.storage.harness import StorageHarness


def test_the_last_records_below_any_offset_are_found(tmp_path):
    small = StorageSettings(journal_file_bytes=4 << 20, reserve_bytes=1 << 20)
    storage = StorageHarness(DISK, small, ManualClock(), tmp_path)
    for is_last_run in False, False, True:  # closing moves the journal's records to segments
        storage.open([LogSettings("road")])
        for size in 3, 1, 4:
            storage.store("road", *[b"reading"] * size)
        if not is_last_run:
            storage.close()
    log = look_at(tmp_path).logs["road"]
    offsets = [offset for offset, *_ in iterate_records(log, 0, None, lambda _: None)]
    assert (len(offsets), bool(log.segments), len(log.tail)) == (24, True, 3)

    for index, until in enumerate([*offsets, log.end]):
        found = [offset_of_last(log, count, until) for count in range(1, 26)]
        assert found == [offsets[max(0, index - count)] for count in range(1, 26)], until
    storage.close()
