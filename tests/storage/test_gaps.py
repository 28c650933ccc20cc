"""Searching and counting in a list of gaps."""

from itertools import product

import pytest

from highway.broker.logs.feed import overlapping_gaps
from highway.storage.gaps import SKIPPED, Gap, RecordCounter


@pytest.mark.parametrize("ranges", [[], [(0, 1)], [(2, 5), (5, 6), (7, 8), (10, 13)]])
def test_searches_and_counts_agree_with_a_scan(ranges):
    gaps = [Gap(start, end, SKIPPED, 0) for start, end in ranges]
    missing = {offset for start, end in ranges for offset in range(start, end)}

    for start, end in product(range(15), repeat=2):
        assert RecordCounter(gaps).between(start, end) == len(set(range(start, end)) - missing)
        overlapping = [gap for gap in gaps if gap.from_offset < end and gap.to_offset > start]
        assert list(overlapping_gaps(gaps, start, end)) == overlapping


def test_searches_and_counts_read_few_of_many_gaps():
    read = []

    class WatchedGaps:
        def __len__(self):
            return 15_000

        def __getitem__(self, index):
            read.append(index)
            start = range(0, 30_000, 2)[index]
            return Gap(start, start + 1, SKIPPED, 0)

    gaps = WatchedGaps()
    counter = RecordCounter(gaps)
    read.clear()

    assert counter.between(10_000, 30_000) == 10_000
    assert [gap.from_offset for gap in overlapping_gaps(gaps, 10_000, 10_004)] == [10_000, 10_002]
    assert len(read) < 100
