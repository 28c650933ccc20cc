"""Building and loading the C module, in a copy of its folder."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from highway import speedups

REPORT = "from highway import speedups; print(speedups.describe(speedups.REASON))"


class Checkout:
    """A package `highway` with nothing but the sources of the module."""

    def __init__(self, root):
        self.root = root
        self.folder = root / "highway" / "speedups"
        shutil.copytree(speedups.FOLDER, self.folder, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
        (root / "highway" / "__init__.py").touch()

    def python(self, *arguments, **variables):
        environment = os.environ | {speedups.SWITCH: "", "CFLAGS": "-O0", "PYTHONPATH": str(self.root)} | variables
        command = [sys.executable, *arguments]
        return subprocess.run(command, cwd=self.root, env=environment, capture_output=True, text=True, check=True)

    def build(self, **variables):
        """Return the note for the user."""
        return self.python("-m", "highway.speedups.compiler", **variables).stderr

    def state(self, **variables):
        return self.python("-c", REPORT, **variables).stdout.strip()

    def modules(self):
        return list(self.folder.glob("*.so"))


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


def test_a_module_is_used_until_a_source_changes_and_is_then_replaced(checkout, compiler):
    assert checkout.state() == "not in use, because it was not built"
    assert checkout.build() == ""
    assert checkout.state() == "in use"
    assert checkout.build(CC="false") == ""  # nothing is compiled again
    header = checkout.folder / "speedups.h"
    header.write_text(header.read_text() + "\n")
    assert checkout.state() == "not in use, because its C files have changed; run `make speedups`"
    assert "false has failed" in checkout.build(CC="false")
    assert checkout.state().startswith("not in use")
    assert checkout.build() == ""
    assert checkout.state() == "in use"
    assert len(checkout.modules()) == 1


def test_the_switch_prevents_building_and_loading(checkout, compiler):
    switched_off = {speedups.SWITCH: "1"}
    checkout.build(**switched_off)
    assert not checkout.modules()
    checkout.build()
    assert checkout.state(**switched_off) == "not in use, because HIGHWAY_NO_SPEEDUPS is set"


def test_a_missing_compiler_is_named_and_is_no_error(checkout):
    assert "the C compiler 'no-such-compiler' is missing" in checkout.build(CC="no-such-compiler")
    assert checkout.state() == "not in use, because it was not built"


def test_missing_headers_are_named_and_are_no_error(checkout):
    without_headers = "import runpy, sysconfig; sysconfig.get_path = lambda _: '/nowhere'"
    code = f"{without_headers}; runpy.run_module('highway.speedups.compiler', run_name='__main__')"
    assert "/nowhere/Python.h is missing" in checkout.python("-c", code, CC="true").stderr


def test_a_module_that_cannot_be_loaded_is_not_used_and_is_replaced(checkout, compiler):
    (checkout.folder / speedups.file_name()).write_bytes(b"for another processor")
    assert checkout.state().startswith("not in use, because it can't be loaded: ")
    checkout.build()
    assert checkout.state() == "in use"


def test_the_module_calls_the_variants_of_functions_that_python_3_11_needs(compiled):
    code = Path(compiled.__spec__.origin).read_bytes()
    assert b"_PyArg_ParseTuple_SizeT" in code
    assert b"_Py_BuildValue_SizeT" in code
