"""Run the benchmark of the binary formats with a small load. It checks the results, and here no times."""

import sys
from pathlib import Path

import pytest

from tests.benchmarks.binary_formats import FORMATS, LOADS, cost_of_readings, cost_of_refusals
from tests.fuzz.binary_payloads import excessive_payloads

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="it needs Linux's clocks and limits"),
]


@pytest.mark.parametrize("load", ["devices", "batches of 20"])
def test_every_format_unpacks_all_readings(tmp_path: Path, load: str) -> None:
    assert tuple(cost_of_readings(tmp_path, 100, LOADS[load], rounds=1)) == FORMATS


def test_payloads_beyond_the_limits_are_refused_under_the_memory_cap() -> None:
    assert cost_of_refusals(rounds=1).keys() == excessive_payloads().keys()
