"""The advice for installing optional libraries."""

import re
import sys
import tomllib
from pathlib import Path

import pytest

from highway import extras
from highway.errors import StorageError
from highway.server.engines import jetstream_engine

ROOT = Path(__file__).parents[1]


@pytest.mark.parametrize(
    ("tool", "command"),
    [
        ("pip", "'/my env/python' -m pip install 'nats-py>=2.17,<2.18'"),
        ("pipx", "pipx inject highway-mqtt 'nats-py>=2.17,<2.18'"),
        ("uv", "uv pip install --python '/my env/python' 'nats-py>=2.17,<2.18'"),
    ],
)
def test_the_advice_fits_the_installation(tool, command, monkeypatch, tmp_path):
    prefix = tmp_path / "highway-mqtt"
    prefix.mkdir()
    if tool == "pipx":
        (prefix / "pipx_metadata.json").touch()
    monkeypatch.setattr(sys, "prefix", str(prefix))
    monkeypatch.setattr(sys, "executable", "/my env/python")
    monkeypatch.setattr(extras, "find_spec", lambda name: None if tool == "uv" else name)
    monkeypatch.setitem(sys.modules, "highway.jetstream", None)
    with pytest.raises(StorageError) as caught:
        jetstream_engine()
    assert caught.value.hint == f"install it with: {command}"


def test_the_advice_has_the_requirements_of_the_package():
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for extra, requirement in extras.REQUIREMENTS.items():
        assert declared[extra] == requirement.split()


def test_no_text_advises_to_install_highway_by_name():
    patterns = ("*.md", "docs/*.md", "config/*.*", "highway/**/*.md", "highway/**/*.py", "examples/*/*.md")
    paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
    assert [path for path in paths if re.search(r"\binstall\W+highway-mqtt", path.read_text("utf-8"))] == []
