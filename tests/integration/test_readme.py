"""The README's commands work in their order: `make run`, the example with `kill -9`, and `make test`."""

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
from contextlib import suppress

import psutil
import pytest

from highway import speedups
from highway.speedups.compiler import has_mypyc, missing_tool
from tests.harness.broker_process import ROOT, free_port, wait_until
from tests.harness.guides import README, blocks, commands_of
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.skipif(bool(missing_tool()) or not has_mypyc(), reason="a compiler or mypyc is not installed")

NOT_SOURCE = shutil.ignore_patterns(".*", "built-*", "*_modules")
# This test reads every module in the package, and fails at one that belongs to no layer or breaks the layers.
TEST_OF_THE_TREE = "tests/test_tidy.py::test_imports_respect_the_layers"


def install(venv):
    """Create what `make` would install. It has the libraries of this environment, and the source beside it."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    packages = next(venv.glob("lib/*/site-packages"))
    (packages / "libraries.pth").write_text(f"{venv.parent}\n{sysconfig.get_path('purelib')}\n")
    for name in ("bin/pip", ".installed", ".installed-test"):
        (venv / name).touch()
    (venv / "bin/highway").write_text(f'#!/bin/sh\nexec {venv}/bin/python -m highway "$@"\n')
    (venv / "bin/highway").chmod(0o755)


@pytest.fixture
def clone(tmp_path):
    clone = tmp_path / "clone"
    for name in ("config", "highway", "tests"):
        shutil.copytree(ROOT / name, clone / name, ignore=NOT_SOURCE)
    for name in ("Makefile", "README.md", "pyproject.toml"):
        shutil.copy(ROOT / name, clone)
    install(clone / ".venv")
    return clone


class Shell:
    """A shell with job control, as in a terminal. The broker and mosquitto's clients use free ports."""

    def __init__(self, folder):
        port = free_port()
        for name in ("mosquitto_pub", "mosquitto_sub"):
            (folder.parent / name).write_text(f"-h 127.0.0.1\n-p {port}\n")
        variables = {
            "ARGS": f"--listen 127.0.0.1:{port} --http 127.0.0.1:{free_port()}",
            "XDG_CONFIG_HOME": str(folder.parent),
            "MAKEFLAGS": "",
            speedups.SWITCH: "",
        }
        self._errors = folder.parent / "errors"
        with self._errors.open("w") as errors:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors}
            environment = os.environ | variables
            self._bash = subprocess.Popen(
                ["bash"], cwd=folder, env=environment, text=True, start_new_session=True, **pipes
            )
        self.run("set -m")

    def run(self, command):
        """Return the output of a command that has to succeed, without the commands that `make` shows."""
        print(f"{command}\necho ended with $?", file=self._bash.stdin, flush=True)
        lines = []
        while not (line := self._bash.stdout.readline()).startswith("ended with"):
            assert line, self.errors()
            lines.append(line.removesuffix("\n"))
        assert line == "ended with 0\n", (command, lines, self.errors())
        return [line for line in lines if not re.match(r"exec |make\[", line)]

    def errors(self):
        return self._errors.read_text().splitlines()

    def wait_for(self, lines):
        wait_until(lambda: [line for line in self.errors() if line in lines] == lines, what=f"the lines {lines}")

    def close(self):
        for process in psutil.Process(self._bash.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        self._bash.communicate(timeout=PATIENCE_S)


@pytest.fixture
def shell(clone):
    shell = Shell(clone)
    yield shell
    shell.close()


def files_in(folder):
    return {path for path in folder.rglob("*") if "__pycache__" not in path.parts}


@pytest.mark.usefixtures("mosquitto_clients")
def test_the_example_shows_the_real_output_and_make_test_passes_beside_the_build(clone, shell):
    package, work = clone / "highway", clone / ".building"
    source = files_in(package)
    announced = []
    for command, expected in commands_of(blocks(README, "console")[0]):
        if command.endswith("make run &"):
            shell.run(command)
            announced += expected
            shell.wait_for(announced)
            wait_until(work.joinpath("failure.log").exists, what="the first step of the build")
        else:
            assert shell.run(f"timeout {PATIENCE_S} bash -c {shlex.quote(command)}") == expected

    assert "1 passed" in shell.run(f"make test ARGS='{TEST_OF_THE_TREE} -n 0'")[-1]
    assert files_in(package) == source
    assert [line for line in shell.errors() if re.match(r"\d{4}-\S+ (?!INFO )", line)] == []

    shell.run("kill -9 %%")
    wait_until(lambda: not work.exists(), what="the build's clean-up")
    assert files_in(package) == source
