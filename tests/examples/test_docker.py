"""The container image of `examples/docker`."""

from __future__ import annotations

import fnmatch
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from highway.config.sources import Source
from tests.harness.broker_process import ROOT, BrokerProcess, free_port
from tests.harness.http import request

DOCKER = ROOT / "examples" / "docker"
LINES = (DOCKER / "Dockerfile").read_text(encoding="utf-8").replace("\\\n", "").splitlines()
HADOLINT = shutil.which("hadolint") or shutil.which("hadolint", path=str(Path(sys.executable).parent))


def instructions(name: str) -> list[list[str]]:
    return [shlex.split(line)[1:] for line in LINES if line.startswith(f"{name} ")]


@pytest.mark.skipif(HADOLINT is None, reason="hadolint is not installed")
def test_hadolint_reports_nothing() -> None:
    done = subprocess.run([HADOLINT, str(DOCKER / "Dockerfile")], check=False, capture_output=True, text=True)  # type: ignore[list-item]
    assert (done.returncode, done.stdout) == (0, "")


def test_copied_files_exist_and_are_not_ignored() -> None:
    ignore = (ROOT / ".dockerignore").read_text(encoding="utf-8").split()
    sent = [pattern[1:] for pattern in ignore if pattern.startswith("!")]
    for words in instructions("COPY"):
        if any(word.startswith("--from=") for word in words):
            continue
        for source in [word for word in words if not word.startswith("--")][:-1]:
            assert (ROOT / source).exists(), source
            assert any(fnmatch.fnmatch(source, pattern) for pattern in sent), f"{source} is ignored"


def test_the_container_runs_without_root_and_with_a_valid_configuration(tmp_path: Path) -> None:
    ((user,),) = instructions("USER")
    assert int(user) > 0
    environ = {}
    for key in ("TOKEN", "READ_TOKEN"):
        (tmp_path / key).touch(0o600)
        (tmp_path / key).write_text(key * 4)
        environ[f"HIGHWAY__HTTP__{key}__FILE"] = str(tmp_path / key)
    settings = Source(DOCKER / "highway.yaml", environ=environ).load()
    ((volume,),) = instructions("VOLUME")
    assert str(settings.data_dir) == volume
    assert settings.file.http is not None
    ports = [*(listener.port for listener in settings.file.listeners.values()), settings.file.http.port]
    assert instructions("EXPOSE") == [[str(port) for port in ports]]
    required = re.search(r'requires-python = ">=3\.(\d+)"', (ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    assert required is not None
    assert {image for image, *_ in instructions("FROM")} == {"$BASE"}
    ((base,),) = instructions("ARG")
    found = re.fullmatch(r"BASE=python:3\.(\d+)-slim-\w+", base)
    assert found is not None
    assert int(found[1]) >= int(required[1])


def test_compose_publishes_ports_only_on_this_machine() -> None:
    service = yaml.safe_load((DOCKER / "compose.yaml").read_text(encoding="utf-8"))["services"]["highway"]
    assert service["ports"]
    assert all(mapping.startswith("127.0.0.1:") for mapping in service["ports"])
    assert service["read_only"] is True
    assert service["cap_drop"] == ["ALL"]
    assert (DOCKER / service["build"]["context"]).resolve() == ROOT
    assert (ROOT / service["build"]["dockerfile"]) == DOCKER / "Dockerfile"


def test_the_container_serves_the_dashboard_and_reports_its_health(tmp_path: Path) -> None:
    """Run the commands of the image with its configuration, but with another data directory and other ports."""

    def command(instruction: str) -> list[str]:
        (line,) = [line for line in LINES if line.startswith(f"{instruction} ")]
        words: list[str] = json.loads(line[line.index("[") :].replace("/var/lib/highway", str(tmp_path)))
        return words

    http_port = free_port()
    broker = BrokerProcess(tmp_path)
    broker.config.write_text((DOCKER / "highway.yaml").read_text().replace("/var/lib/highway", str(tmp_path)))
    broker.program = command("ENTRYPOINT")
    broker.environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HIGHWAY__LISTENERS__CONTAINER__PORT": str(broker.port),
        "HIGHWAY__HTTP__PORT": str(http_port),
    }
    health_check = [sys.executable, *command("HEALTHCHECK")[1:]]
    with broker:
        assert request(http_port, "/").status == 200
        assert request(http_port, "/api/v1/status").status == 401
        for name in ("http-token", "http-read-token"):
            token = (tmp_path / name).read_text().strip()
            assert request(http_port, "/api/v1/status", headers={"Authorization": f"Bearer {token}"}).status == 200
        assert subprocess.run(health_check, check=False).returncode == 0
    assert subprocess.run(health_check, check=False, stderr=subprocess.DEVNULL).returncode == 1
