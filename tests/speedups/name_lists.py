"""Calls of `NameLists`, the only class of the C module, for the tests and the fuzzer."""

from __future__ import annotations

from array import array
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random

__all__ = ["function_of", "read_while_growing"]


def function_of(versions, name):
    """Return the function with this name in a dictionary. For the class, return a function that uses an instance."""
    return partial(_use, versions[name]) if name == "NameLists" else versions[name]


def _use(kind, calls, name, names, entry):
    """Make the `calls`, and then call each method with the other arguments. Return all results and all lists."""
    lists = kind()
    results = [getattr(lists, method)(*arguments) for method, *arguments in calls]
    results += [lists.append(names, entry), lists.entries_from(name, entry), lists.create(name, entry)]
    return results, [(each, lists.entries_from(each, 0)) for each in lists.sorted_names()]


def read_while_growing(kind, rng: Random, entries=300):
    """Let two threads read while the table and its lists grow. Each must see all entries that were complete before."""
    lists, names, complete = kind(), [], 0

    def read(own_rng):
        while True:
            before = complete
            if before:
                # Name number n is in all entries from n on.
                number, first = own_rng.randrange(before), own_rng.randrange(before)
                found = list(array("I", lists.entries_from(names[number], first)))
                start = max(number, first)
                assert found == list(range(start, max(before, start + len(found))))
                assert len(lists.sorted_names()) >= before
            if before == entries:
                return

    with ThreadPoolExecutor(2) as pool:
        readers = [pool.submit(read, Random(rng.random())) for _ in range(2)]
        try:
            for entry in range(entries):
                names.append(b"sensor/%d" % entry)
                lists.create(names[-1], entry)
                assert lists.append(names * 3, entry) == (entry, set())
                complete = entry + 1
        finally:
            complete = entries  # the readers must end after a failure too
    for reader in readers:
        reader.result()
