"""The advice for installing optional libraries."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from highway.errors import StorageError
from highway.foundations import extras
from highway.server.engines import jetstream_engine

ROOT = Path(__file__).parents[2]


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


def test_the_advice_for_the_small_debian_package_is_the_full_one(monkeypatch):
    (prefix,) = re.findall(r"^VENV := (.+)", (ROOT / "packaging/debian/rules").read_text(), re.MULTILINE)
    monkeypatch.setattr(sys, "prefix", prefix)
    assert extras.install_command("query") == "make deb && sudo apt install ./dist/highway_*.deb"


@pytest.mark.parametrize(
    ("processor", "without_wheels"),
    [("amd64", set()), ("arm64", set()), ("armhf", {"cbor", "kafka", "msgpack", "parquet", "postgresql", "query"})],
)
def test_the_package_and_the_image_have_all_extras_with_wheels(processor, without_wheels, tmp_path):
    (tmp_path / "dpkg").write_text(f"#!/bin/sh\necho {processor}\n")
    (tmp_path / "dpkg").chmod(0o755)
    printed = subprocess.check_output([ROOT / "packaging/extras"], env=os.environ | {"PATH": str(tmp_path)}, text=True)
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert set(printed.strip().split(",")) == declared.keys() - {"test", "test-short"} - without_wheels


def test_the_advice_has_the_requirements_of_the_package():
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for extra, requirement in extras.REQUIREMENTS.items():
        assert declared[extra] == requirement.split()


@pytest.mark.slow
def test_no_text_advises_to_install_highway_by_name():
    patterns = ("*.md", "docs/*.md", "config/*.*", "highway/**/*.md", "highway/**/*.py", "examples/*/*.md")
    paths = [path for pattern in patterns for path in ROOT.glob(pattern)]
    assert [path for path in paths if re.search(r"\binstall\W+highway-mqtt", path.read_text("utf-8"))] == []
