"""The C functions keep no memory and no references, whether they succeed or fail."""

from __future__ import annotations

import gc
import importlib
import operator
import subprocess
import sys
from array import array
from contextlib import suppress
from pathlib import Path
from random import Random

import pytest

from highway.speedups import load
from tests.speedups.inputs import ARGUMENTS
from tests.speedups.name_lists import function_of

REPETITIONS = 50
WRONG = [None, -1, 2**70, "text", b"", [], (None,), [b"x"], (1,) * 4, {}]


@pytest.fixture(autouse=True)
def _no_other_threads():
    """Keep threads of earlier tests waiting: they would change the counts."""
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1000)
    yield
    sys.setswitchinterval(interval_s)


def parts_of(value):
    """Yield an object and all that it contains."""
    yield value
    if isinstance(value, tuple | list | dict):
        for item in [*value, *value.values()] if isinstance(value, dict) else value:
            yield from parts_of(item)


def with_new_lists(arguments):
    """Copy the lists, because `read_plain` fills them."""
    return tuple(argument[:] if isinstance(argument, list) else argument for argument in arguments)


def call(function, arguments):
    with suppress(
        TypeError, ValueError, IndexError, OverflowError, SystemError, DeprecationWarning
    ):  # 3.15: an overflow
        function(*with_new_lists(arguments))


def direct_calls(compiled, name, count):
    """Return a function and `count` cases that run no Python code, because that leaks when an allocation fails."""
    rng = Random(name)
    cases = [ARGUMENTS[name](rng) for _ in range(count)]
    if name != "NameLists":
        return getattr(compiled, name), cases
    direct = [(compiled.NameLists,)]
    for calls, topic_name, names, entry in cases[:5]:
        lists = compiled.NameLists()
        for method, *arguments in calls:
            getattr(lists, method)(*arguments)
        direct += [(lists.append, names, entry), (lists.append, [*names, b"unknown"], entry), (lists.sorted_names,)]
        direct += [(lists.create, topic_name, entry), (lists.entries_from, topic_name, 0)]
    return operator.call, direct


def assert_nothing_is_kept(action, cases):
    """Anything that one case keeps, or releases too often, changes a count by REPETITIONS."""
    watched = [None, True, False, b"", *range(8), *parts_of(cases)]
    references, blocks = [], []
    for _ in range(2):  # the first round fills the caches of Python
        for _ in range(REPETITIONS):
            for case in cases:
                action(case)
        gc.collect()
        references.append(array("q", map(sys.getrefcount, watched)))  # a list would itself refer to small integers
        blocks.append(sys.getallocatedblocks())
    assert max(abs(before - after) for before, after in zip(*references, strict=True)) < REPETITIONS // 2
    assert blocks[1] - blocks[0] < REPETITIONS // 2


@pytest.mark.parametrize("name", ARGUMENTS)
def test_nearly_valid_input_leaves_nothing(compiled, name):
    rng = Random(name)
    cases = [ARGUMENTS[name](rng) for _ in range(300)]
    assert_nothing_is_kept(lambda case: call(function_of(vars(compiled), name), case), cases)


@pytest.mark.parametrize("name", ARGUMENTS)
def test_arguments_of_a_wrong_type_leave_nothing(compiled, name):
    function, valid = direct_calls(compiled, name, 5)
    cases = [(*case[:at], wrong, *case[at + 1 :]) for case in valid for at in range(len(case)) for wrong in WRONG]
    assert_nothing_is_kept(lambda case: call(function, case), cases)


def test_a_failed_allocation_leaves_nothing(compiled_path):
    """It needs a process of its own: `NameLists` lets other threads run, and they would meet the failed allocations."""
    pytest.importorskip("_testcapi")
    subprocess.run([sys.executable, "-m", __name__, compiled_path], cwd=Path(__file__).parents[2], check=True)


def check_failed_allocations(compiled, name):
    testcapi = importlib.import_module("_testcapi")
    function, valid = direct_calls(compiled, name, 20)
    failed = set()

    def fail_one_allocation(case):
        number, arguments = case
        arguments = with_new_lists(arguments)
        testcapi.set_nomemory(number, number + 1)
        try:
            function(*arguments)
        except MemoryError:
            failed.add(number)
        except (ValueError, IndexError):
            pass
        finally:
            testcapi.remove_mem_hooks()

    assert_nothing_is_kept(fail_one_allocation, [(number, case) for case in valid for number in range(25)])
    assert failed, name


if __name__ == "__main__":
    module = load(Path(sys.argv[1]))
    for each in ARGUMENTS:
        check_failed_allocations(module, each)
