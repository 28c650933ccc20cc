"""What a comparison with Python doesn't show about `NameLists`: threads, and collisions."""

from __future__ import annotations

import sys
import threading
from array import array
from random import Random

import pytest

from highway.speedups import PYTHON_VERSIONS
from highway.storage.segment.postings import NameLists
from tests.speedups.name_lists import read_while_growing


@pytest.fixture(params=["C", "Python"])
def kind(request):
    return (
        request.getfixturevalue("compiled").NameLists if request.param == "C" else PYTHON_VERSIONS[NameLists.__name__]
    )


@pytest.fixture
def set_switch_interval():
    interval_s = sys.getswitchinterval()
    yield sys.setswitchinterval
    sys.setswitchinterval(interval_s)


def test_readers_miss_no_entry_while_the_lists_grow(kind, set_switch_interval):
    set_switch_interval(0.0001)
    read_while_growing(kind, Random(1))


def test_other_threads_run_while_entries_are_appended(compiled, set_switch_interval):
    lists, names = compiled.NameLists(), (b"a",) * 100_000
    lists.create(b"a", 0)
    may_run, has_run = threading.Event(), threading.Event()
    other = threading.Thread(target=lambda: may_run.wait() and has_run.set())
    set_switch_interval(1000)  # from now on, a thread keeps the interpreter until it releases it
    other.start()
    may_run.set()
    has_run_meanwhile = any(lists.append(names, entry) and has_run.is_set() for entry in range(2000))
    other.join()
    assert has_run_meanwhile


def test_names_with_the_same_hash_have_their_own_lists(kind):
    class Colliding(bytes):
        def __hash__(self):
            return 2**31 - 1  # the last slot, so that a search continues at the first

    lists, names = kind(), [Colliding(b"a" * size) for size in range(20)]
    for entry, name in enumerate(names):
        lists.create(name, entry)
    assert [list(array("I", lists.entries_from(name, 0))) for name in names] == [[entry] for entry in range(20)]


@pytest.mark.parametrize("entry", [-1, 2**32, 2**70])
def test_an_entry_that_needs_more_than_four_bytes_is_refused(kind, entry):
    with pytest.raises(OverflowError):
        kind().create(b"a", entry)
