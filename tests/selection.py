"""The plugin that divides the suite in two: `--part=short` is `make test`, and `--part=rest` is all other tests.

The short part leaves out:

- the folders in which most tests start processes, and the tests that use an expensive fixture;
- the files that import a package which only the extra `test` installs;
- the tests with the mark `slow`, and those whose examples Hypothesis generates;
- the tests that need root or IPv6, because CI runs the short part without them;
- all seeds of a test but the first, and most combinations of its parameters.

The mark `smoke` brings back a test that its folder or a fixture would leave out.

`--part=interpreted` is the tests that have the mark `interpreted`, which a run with compiled code skips.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

import pytest
from hypothesis import is_hypothesis_test

from tests.harness.depth import FIRST_SEED
from tests.harness.machine import needs_ipv6, needs_root

SLOW_FOLDERS = {"benchmarks", "clients", "crash", "examples", "fuzz", "integration", "jetstream", "releases"}
SLOW_FIXTURES = {"compiler", "database", "dist", "empty_kafka", "mail", "new_gateway", "new_pair", "supervised", "tab"}
LARGE_IMPORT = re.compile(r"^(from|import) (numpy|pandas|playwright|schemathesis)\b", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=("short", "rest", "interpreted"), help="see tests/selection.py")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if not collection_path.match("test_*.py"):
        return None
    if config.option.part == "short" and not is_collected(collection_path):
        return True
    if config.option.part == "interpreted" and "interpreted" not in collection_path.read_text("utf-8"):
        return True
    return None


@pytest.hookimpl(tryfirst=True)  # before `-k` and `-m`, which must not move a test into the other part
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    if config.option.part is None:
        return
    short = set(few_combinations(filter(is_short, items)))
    marked = {item for item in items if item.get_closest_marker("interpreted")}
    chosen = {"short": short, "rest": set(items) - short, "interpreted": marked}[config.option.part]
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = [item for item in items if item in chosen]


@cache
def is_in_slow_folder(path: Path) -> bool:
    return any(folder.name in SLOW_FOLDERS and folder.parent.name == "tests" for folder in path.parents)


@cache
def is_collected(path: Path) -> bool:
    """Tell from its text whether a file may have tests of the short part. Importing it would take time, or fail."""
    text = path.read_text("utf-8")
    return not LARGE_IMPORT.search(text) and (not is_in_slow_folder(path) or "mark.smoke" in text)


def is_short(item: pytest.Function) -> bool:
    if not is_collected(item.path) or item.get_closest_marker("slow") or is_hypothesis_test(item.obj):
        return False
    if any(mark in (needs_root.mark, needs_ipv6.mark) for mark in item.iter_markers("skipif")):
        return False
    if parameters_of(item).get("seed", FIRST_SEED) != FIRST_SEED:
        return False
    is_expensive = is_in_slow_folder(item.path) or not SLOW_FIXTURES.isdisjoint(item.fixturenames)
    return not is_expensive or item.get_closest_marker("smoke") is not None


def few_combinations(items: Iterable[pytest.Function]) -> Iterator[pytest.Function]:
    """Where several `parametrize` marks multiply, keep only the cases in which a parameter has a new value."""
    seen = defaultdict(list)
    for item in items:
        if len(list(item.iter_markers("parametrize"))) < 2:
            yield item
            continue
        earlier = seen[item.parent, item.originalname]
        if new := [pair for pair in parameters_of(item).items() if pair not in earlier]:
            earlier.extend(new)
            yield item


def parameters_of(item: pytest.Function) -> dict[str, object]:
    return item.callspec.params if hasattr(item, "callspec") else {}
