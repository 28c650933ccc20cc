"""The plugin that divides the suite. `--part` chooses one of:

short          `make test`: the tests outside `SLOW_FOLDERS` that lack the mark `slow`, and those of `END_TO_END`
compiled       the other tests, and the short ones in `CORE_FOLDERS` again, because compiled code is another program
interpreted    the other tests that have the mark `interpreted`, which a run with compiled code skips

Together, they are `.ci/run`. They leave out the tests with the mark `weekly`, and two thirds of the slow cases of a test with
the mark `sampled`. A run without `--part`, such as `make test-all`, has all of them.
"""

import re
from itertools import groupby
from pathlib import Path
from random import Random

import pytest

from tests.harness.depth import FIRST_SEED
from tests.harness.machine import needs_ipv6, needs_root


def _below_tests(names: str) -> tuple[str, ...]:
    return tuple(f"tests/{name}" for name in names.split())


SLOW_FOLDERS = _below_tests("benchmarks/ clients/ crash/ examples/ fuzz/ integration/ jetstream/ releases/")
CORE_FOLDERS = _below_tests("broker/ conformance/ mqtt/ server/network/ speedups/ storage/")
# They include a test for ordinary users, because `.ci/run` runs the other parts as root.
END_TO_END = _below_tests("""
    benchmarks/growth/test_rows.py::test_every_command_has
    benchmarks/growth/test_rows.py::test_every_route_has
    integration/test_access.py
    integration/test_bad_input.py::test_a_directory_without_write_permission
    integration/test_crash.py
    integration/test_documentation.py
    integration/test_serve_lines.py::test_every_serve_line_has_a_case
    jetstream/model/test_traces.py::test_a_groups_replay_ends
    jetstream/test_state.py
    releases/test_listing.py
    releases/test_stored.py::test_what_a_release_stored_opens_whole[0.1.0-first
""")
SLOW_FILE = re.compile(r"^pytestmark = \[?\s*(\w+, )*pytest\.mark\.slow", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=("short", "compiled", "interpreted"), help="see tests/selection.py")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Import no file without tests of the part. Each worker would do so, and `make test` lacks some files' libraries."""
    if config.option.part in (None, "compiled") or not collection_path.match("test_*.py"):
        return None
    name, text = collection_path.relative_to(config.rootpath).as_posix(), collection_path.read_text("utf-8")
    if config.option.part == "interpreted":
        return "interpreted" not in text or None
    is_in_short_folder = not name.startswith(SLOW_FOLDERS) or any(test.startswith(name) for test in END_TO_END)
    return not is_in_short_folder or bool(SLOW_FILE.search(text)) or None


@pytest.hookimpl(tryfirst=True)  # before `-k` and pytest's reordering, which must not change a sample
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    if part := config.option.part:
        sampled = [item for item in items if item.get_closest_marker("sampled") and not is_short(item)]
        for name, group in groupby(sampled, lambda item: item.nodeid.partition("[")[0]):
            cases = list(group)
            for case in Random(f"{FIRST_SEED} {name}").sample(cases, len(cases) * 2 // 3):
                case.add_marker("weekly")
        left_out = {item for item in items if not is_in(part, item)}
        config.hook.pytest_deselected(items=list(left_out))
        items[:] = [item for item in items if item not in left_out]


def is_in(part: str, item: pytest.Function) -> bool:
    if item.get_closest_marker("weekly"):
        return False
    if is_short(item):
        return part == "short" or (part == "compiled" and item.nodeid.startswith(CORE_FOLDERS))
    return part == ("interpreted" if item.get_closest_marker("interpreted") else "compiled")


def is_short(item: pytest.Function) -> bool:
    """A further seed counts as slow. So do root and IPv6, because `.ci/run` gives the short part neither."""
    is_in_short_folder = not item.nodeid.startswith(SLOW_FOLDERS) or item.nodeid.startswith(END_TO_END)
    seed = item.callspec.params.get("seed", FIRST_SEED) if hasattr(item, "callspec") else FIRST_SEED
    needs_more = any(mark in (needs_root.mark, needs_ipv6.mark) for mark in item.iter_markers("skipif"))
    return is_in_short_folder and seed == FIRST_SEED and not needs_more and not item.get_closest_marker("slow")
