"""The wheel that the checks of the extras and of the installers share, because compiling it takes minutes."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.broker_process import ROOT


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder]
    subprocess.run(build, cwd=ROOT, check=True)
    (built,) = folder.glob("*.whl")
    return built
