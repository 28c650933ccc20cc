"""`NameLists` with threads."""

import sys
from array import array
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

from highway.storage.segment.name_lists import NameLists

ENTRIES = 300


@pytest.fixture
def _quick_switches():
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(0.0001)
    yield
    sys.setswitchinterval(interval_s)


@pytest.mark.usefixtures("_quick_switches")
def test_readers_miss_no_entry_while_the_lists_grow():
    lists, names, complete = NameLists(), [], 0

    def read(chance):
        before = 0
        while before < ENTRIES:
            if before := complete:
                # Name number n is in all entries from n on.
                number, first = chance.randrange(before), chance.randrange(before)
                found = list(array("I", lists.entries_from(names[number], first)))
                start = max(number, first)
                assert found == list(range(start, max(before, start + len(found))))
                assert len(lists.sorted_names()) >= before

    with ThreadPoolExecutor(2) as pool:
        readers = [pool.submit(read, Random(seed)) for seed in range(2)]
        try:
            for entry in range(ENTRIES):
                names.append(b"sensor/%d" % entry)
                lists.create(names[-1], entry)
                assert lists.append(names * 3, entry) == (entry, set())
                complete = entry + 1
        finally:
            complete = ENTRIES  # the readers must end after a failure too
    for reader in readers:
        reader.result()


@pytest.mark.parametrize("entry", [-1, 2**32, 2**70])
def test_an_entry_that_needs_more_than_four_bytes_is_refused(entry):
    with pytest.raises(OverflowError):
        NameLists().create(b"a", entry)
