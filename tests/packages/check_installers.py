"""pip, pipx and uv install compiled code from a wheel and a git URL, and run the README's example.

`make packages` runs this file.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.packages.shell_scripts import PREAMBLE, readme_example
from tests.packages.small_source import copy_with_one_compiled_module

pytestmark = pytest.mark.timeout(1800)  # each installation downloads the libraries

# By default, pipx would run uv, which would then take its own test's build from the cache.
INSTALLERS = {
    "pip": '"$PYTHON" -m venv . && bin/pip install --no-compile "$SOURCE"',
    "pipx": 'PIPX_HOME=$PWD/pipx PIPX_BIN_DIR=$PWD/bin PIPX_MAN_DIR=$PWD/man "$TOOLS/pipx" install --backend pip --python "$PYTHON" "$SOURCE"',
    "uv": 'UV_TOOL_DIR=$PWD/uv UV_TOOL_BIN_DIR=$PWD/bin "$TOOLS/uv" tool install --python "$PYTHON" "$SOURCE"',
}


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A repository that compiles one module, with pipx and uv in .venv."""
    clone = copy_with_one_compiled_module(tmp_path_factory.mktemp("clone"))
    script = """
        git init --quiet && git add . && git -c user.name=test -c user.email=test@localhost commit --quiet --message test
        "$0" -m venv .venv
        .venv/bin/pip install --quiet pipx uv
    """
    subprocess.run(["sh", "-ec", script, sys.executable], cwd=clone, check=True)
    return clone


def version_after_installing(installer: str, source: str, clone: Path, folder: Path, **variables: str) -> str:
    variables |= {"PYTHON": sys.executable, "SOURCE": source, "TOOLS": str(clone / ".venv" / "bin")}
    subprocess.run(["sh", "-c", INSTALLERS[installer]], cwd=folder, env=os.environ | variables, check=True)
    return subprocess.run(
        [folder / "bin/highway", "--version"], cwd="/", capture_output=True, text=True, check=True
    ).stderr


@pytest.mark.parametrize("kind", ["wheel", "git"])
@pytest.mark.parametrize("installer", INSTALLERS)
def test_an_installation_runs_compiled_code_and_the_example_of_the_readme(
    request: pytest.FixtureRequest, clone: Path, tmp_path: Path, installer: str, kind: str
) -> None:
    source = str(request.getfixturevalue("wheel")) if kind == "wheel" else f"git+{clone.as_uri()}"
    assert version_after_installing(installer, source, clone, tmp_path).endswith("\ncompiled code: in use\n")

    script, expected = readme_example()
    # With its own process ids, the script takes its broker with it when it ends.
    isolated = ["timeout", "--signal=KILL", "300", "unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
    variables = {"PATH": f"{tmp_path}/bin:/usr/sbin:/usr/bin:/sbin:/bin", "TMPDIR": str(tmp_path)}
    printed = subprocess.check_output([*isolated, "bash", "-ec", PREAMBLE + script], env=variables, text=True)
    assert printed.splitlines() == expected


def test_an_installation_with_a_failing_compiler_works_and_says_so(clone: Path, tmp_path: Path) -> None:
    printed = version_after_installing("pip", str(clone), clone, tmp_path, CC="false")
    assert printed.endswith("not in use, because the C compiler has failed; build and install Highway again\n")
