"""No test drops out of `.ci/run` without the mark `weekly` or `sampled`."""

import os
import re
import subprocess
import sys

import pytest

from tests.harness.broker_process import ROOT
from tests.selection import END_TO_END

FILES = {
    "tests/broker/test_a.py": "def test_core(): ...",
    "tests/cli/test_b.py": """
def test_plain(): ...
@pytest.mark.slow
def test_marked(): ...
@pytest.mark.weekly
def test_costly(): ...
@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize("case", range(4))
def test_many(case): ...
@pytest.mark.slow
@pytest.mark.interpreted("counts")
def test_counting(): ...
@pytest.mark.interpreted("patches")
def test_patching(): ...
from tests.harness.machine import needs_ipv6, needs_root
@needs_root
def test_owner(): ...
@needs_ipv6
def test_six(): ...
@pytest.mark.parametrize("seed", range(2))
def test_seeded(seed): ...
""",
    "tests/cli/test_c.py": "import pandas\npytestmark = pytest.mark.slow\ndef test_frames(): ...",
    "tests/integration/test_crash.py": "def test_kill(): ...",
    "tests/integration/test_d.py": "def test_disk(): ...",
}


def collected(folder, part):
    words = ["--disable-plugin-autoload", "-ptests.selection", "--collect-only", "--quiet", f"--part={part}"]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "HIGHWAY_TEST_SEED": "0"}
    printed = subprocess.check_output([sys.executable, "-m", "pytest", *words], cwd=folder, env=environment, text=True)
    return " ".join(line.partition("::test_")[2] for line in printed.splitlines() if "::test_" in line)


@pytest.mark.slow
def test_each_test_is_in_one_part_and_those_of_the_core_in_two(tmp_path):
    for name, code in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"import pytest\n{code}")
    (tmp_path / "pandas.py").write_text("raise ImportError")
    assert collected(tmp_path, "short") == "core plain patching seeded[0] kill"
    (tmp_path / "pandas.py").write_text("")
    assert re.fullmatch(r"core marked (many\S+ ){2}owner six seeded\[1] frames disk", collected(tmp_path, "compiled"))
    assert collected(tmp_path, "interpreted") == "counting"


@pytest.mark.parametrize("test", END_TO_END)
def test_the_listed_end_to_end_test_exists(test):
    file, _, name = test.partition("[")[0].partition("::")
    assert f"def {name}" in (ROOT / file).read_text("utf-8")
