"""The step of the build that copies Python into the package, with its licences. `make packages` runs this file."""

import importlib
import re
import subprocess
import sys
import sysconfig
from pathlib import Path
from types import ModuleType

import pytest

from tests.harness.broker_process import ROOT

RULES = ROOT / "packaging" / "debian"
# How python-build-standalone, which uv installs, links its program.
STATIC = "-lbz2 -lffi -ldl -lm -lncursesw -lpanelw -lmpdec -lexpat -lcrypto -l:libatomic.a -llzma -lrt -lsqlite3 -lssl -luuid -ledit -lz -lzstd"


@pytest.fixture
def bundling(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> ModuleType:
    """The script, with a licence file for each project, because this machine may lack the build's packages."""
    monkeypatch.syspath_prepend(RULES)
    monkeypatch.delitem(sys.modules, "bundle_python", raising=False)
    module = importlib.import_module("bundle_python")
    for project, (_, names) in module.PROJECTS.items():
        (tmp_path / project).write_text(f"the licence of {project}")
        module.PROJECTS[project] = (tmp_path / project, names)
    return module


@pytest.fixture
def target(tmp_path: Path) -> Path:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "environment"], check=True)
    return tmp_path / "environment"


def test_statically_linked_libraries_get_their_licences(
    bundling: ModuleType, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sysconfig.get_config_vars(), "MODLIBS", STATIC)
    monkeypatch.setattr(bundling, "shared_libraries", lambda _: {Path("/lib/libc.so.6"), Path("/lib/libz.so.1")})
    named = set(re.findall(r"/usr/lib/highway/licences/(.+)", bundling.bundle(target)))
    assert named == bundling.PROJECTS.keys() - {"ICU", "zlib"}
    assert (target / "licences/libedit").read_text() == "the licence of libedit"


@pytest.mark.parametrize("flag", ["-lunknown", "-l:libunknown.a"])
def test_an_unknown_static_library_fails_the_build(
    bundling: ModuleType, target: Path, monkeypatch: pytest.MonkeyPatch, flag: str
) -> None:
    monkeypatch.setitem(sysconfig.get_config_vars(), "MODLIBS", flag)
    with pytest.raises(SystemExit, match="contains libunknown, with no licence file"):
        bundling.bundle(target)


def test_a_library_whose_licence_file_is_missing_fails_the_build(bundling: ModuleType, target: Path) -> None:
    bundling.PROJECTS["OpenSSL"][0].unlink()
    with pytest.raises(SystemExit, match="contains libcrypto, libssl, with no licence file"):
        bundling.bundle(target)


def test_the_build_depends_on_the_packages_that_have_the_licences() -> None:
    packages = set(re.findall(r'DOCS / "(.+)/copyright"', (RULES / "bundle_python.py").read_text()))
    build_depends = set(re.findall(r"^ (\S+),$", (RULES / "control").read_text().partition("\n\n")[0], re.MULTILINE))
    assert packages == build_depends
