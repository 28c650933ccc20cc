from __future__ import annotations

import pytest

from highway.speedups import load
from highway.speedups.compiler import compile_module, missing_tool


@pytest.fixture(scope="session")
def compiler():
    """Skip the test if this machine can't compile the C module."""
    if missing := missing_tool():
        pytest.skip(missing)


@pytest.fixture(scope="session")
def compiled_path(compiler, tmp_path_factory):
    """The file of the C module, also if it is switched off. It must compile without a warning."""
    path = tmp_path_factory.mktemp("speedups") / "compiled.so"
    compile_module(path, ["-Wconversion", "-Wshadow", "-Werror"])
    return path


@pytest.fixture(scope="session")
def compiled(compiled_path):
    return load(compiled_path)
