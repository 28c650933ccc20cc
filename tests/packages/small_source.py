"""A copy of the project that compiles only one module, so that building it takes seconds instead of minutes."""

import shutil
from pathlib import Path

from tests.harness.broker_process import ROOT


def copy_with_one_compiled_module(folder: Path) -> Path:
    for name in ("highway", "config"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__", "built-*", ".*"))
    for name in ("pyproject.toml", "hatch_build.py", "Makefile", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / name, folder)
    (folder / "highway" / "speedups" / "modules.py").write_text('COMPILED = frozenset(["highway.mqtt.topics"])\n')
    return folder
