"""Each test is in exactly one of the two parts of the suite."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

FILES = {
    "tests/broker/test_a.py": """
def test_plain(): ...
@pytest.mark.slow
def test_marked(): ...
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
def test_browser(tab): ...
@pytest.mark.parametrize("seed", range(2))
def test_seeded(seed): ...
@pytest.mark.parametrize("qos", [1, 2])
@pytest.mark.parametrize("version", [4, 5])
def test_combined(qos, version): ...
""",
    "tests/broker/test_b.py": "import pandas\ndef test_frames(): ...",
    "tests/crash/test_c.py": "def test_campaign(): ...\n@pytest.mark.smoke\ndef test_kill(): ...",
    "tests/crash/test_d.py": "def test_disk(): ...",
}


def collected(folder, part):
    words = ["--disable-plugin-autoload", "-ptests.selection", "--collect-only", "--quiet", f"--part={part}"]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "HIGHWAY_TEST_SEED": "0"}
    printed = subprocess.check_output([sys.executable, "-m", "pytest", *words], cwd=folder, env=environment, text=True)
    return " ".join(line.partition("::test_")[2] for line in printed.splitlines() if "::test_" in line)


@pytest.mark.slow
def test_the_rest_has_exactly_what_the_short_part_leaves_out(tmp_path):
    for name, code in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"import pytest\n{code}")
    (tmp_path / "pandas.py").write_text("raise ImportError")
    assert collected(tmp_path, "short") == "plain patching seeded[0] combined[4-1] combined[4-2] combined[5-1] kill"
    (tmp_path / "pandas.py").write_text("")
    assert (
        collected(tmp_path, "rest") == "marked counting owner six browser seeded[1] combined[5-2] frames campaign disk"
    )
    assert collected(tmp_path, "interpreted") == "counting patching"
