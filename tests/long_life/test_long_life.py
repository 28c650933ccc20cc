"""A central broker and a gateway live for 135 days. `make long-life` runs 400."""

import importlib.util
import subprocess
import sys

import pytest

from highway.storage.segment.name_lists import NameLists
from tests.harness.broker_process import ROOT
from tests.long_life.growth import _attributes_of, find_leaks
from tests.long_life.ledger import Ledger


@pytest.mark.slow
@pytest.mark.timeout(3600)  # on a busy machine, the clocks of the site wait for its threads
def test_a_site_lives_for_135_days_without_a_loss_a_leak_or_a_lasting_problem(tmp_path):
    for library in ("aiosmtpd", "apprise", "pyarrow"):
        if importlib.util.find_spec(library) is None:
            pytest.skip(f"{library} is not installed")
    command = [sys.executable, "-m", "tests.long_life", "--days", "135", "--keep", tmp_path / "site"]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "135 days without a fault" in ran.stdout


@pytest.mark.parametrize(
    ("received", "fault"),
    [([1, 3], "lost"), ([1, 1, 2, 3], "repeated"), ([2, 1, 3], "out of order"), ([1, 2], "never delivered")],
)
def test_the_ledger_finds_a_fault(received, fault):
    ledger = Ledger()
    for number in (1, 2, 3):
        ledger.owe("a", {"time": number})
    for number in received:
        ledger.receive("a", {"time": number})
    with pytest.raises(AssertionError, match=fault):
        ledger.check(may_wait=("b",))


@pytest.mark.parametrize(
    ("sizes", "is_leak"), [([0, 14, 28, 42], True), ([0, 90, 90, 180], False), ([0, 1, 2, 3], False)]
)
def test_only_steady_growth_is_a_leak(sizes, is_leak):
    samples = [{"Core.names": size, "Route": 2 * size} for size in sizes]
    assert find_leaks(samples, apart_days=14) == ({"Core.names": sizes} if is_leak else {})


def test_the_census_sees_the_fields_of_a_compiled_class():
    lists = NameLists()
    lists.create(b"a", 0)
    assert [*_attributes_of(lists)] == ["_lists"]
