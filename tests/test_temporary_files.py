import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent

TESTS = """
def test_passes(tmp_path, tmp_path_factory):
    (tmp_path / "file").touch()
    (tmp_path_factory.mktemp("broker") / "file").touch()

def test_fails(tmp_path):
    (tmp_path / "file").touch()
    assert False

def test_can_not_be_shown(request):
    request.node.repr_failure = None
    assert False, "the cause"
"""


@pytest.mark.slow
def test_a_run_reports_all_failures_and_keeps_only_the_files_of_failed_tests(tmp_path: Path) -> None:
    (tmp_path / "test_one.py").write_text(TESTS)
    left = tmp_path / "left"
    left.mkdir()
    options = ["-n0", "-c", ROOT / "pyproject.toml", "-p", "tests.conftest"]
    environment = {**os.environ, "PYTEST_DEBUG_TEMPROOT": str(left)}
    command = [sys.executable, "-m", "pytest", *options, tmp_path / "test_one.py"]
    ran = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert "the cause" in ran.stdout
    assert "2 failed, 1 passed" in ran.stdout
    assert [path.parent.name for path in left.rglob("file")] == ["test_fails0"]
