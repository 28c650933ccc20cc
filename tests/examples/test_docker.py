"""The container image of `examples/docker`."""

import fnmatch
import json
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
import yaml

from highway.config.sources import Source
from tests.cli.data_directory import stopped
from tests.harness.broker_process import ROOT, BrokerProcess, free_port
from tests.harness.commands import highway
from tests.harness.guides import section
from tests.harness.http import request

DOCKER = ROOT / "examples" / "docker"
LINES = (DOCKER / "Dockerfile").read_text(encoding="utf-8").replace("\\\n", "").splitlines()
HADOLINT = shutil.which("hadolint") or shutil.which("hadolint", path=str(Path(sys.executable).parent))
CLOSED = "listener 1883 127.0.0.1\nallow_anonymous true\n"
OPEN = "listener 1883\nallow_anonymous true\n"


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


@pytest.mark.parametrize(("example", "service"), [("docker", "highway"), ("cluster", "node-1")])
def test_compose_mounts_the_folder_of_the_configuration(example: str, service: str) -> None:
    """A mount of the file itself would keep showing the old file after an editor has replaced it."""
    folder = ROOT / "examples" / example
    volumes = yaml.safe_load((folder / "compose.yaml").read_text(encoding="utf-8"))["services"][service]["volumes"]
    ((source, target, mode),) = [volume.split(":") for volume in volumes if volume.startswith(".")]
    assert (folder / source / "highway.yaml").is_file()
    assert (target, mode) == ("/etc/highway", "ro")


class LocalImage:
    """The files and commands of the image, with their absolute paths moved below a folder."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.volume = root / "var/lib/highway"
        self.conf = root / "mosquitto/config/mosquitto.conf"
        self.config = root / "etc/highway/highway.yaml"
        self.volume.mkdir(parents=True)
        self.write(self.config, (DOCKER / "highway.yaml").read_text())
        for name in "entrypoint.py", "highway.yaml":
            self.write(root / "opt/highway/image" / name, (DOCKER / name).read_text())

    def _moved(self, text: str) -> str:
        return re.sub(r"(?<!\w)/(?=(var/lib|etc|opt)/highway|mosquitto)", f"{self.root}/", text)

    def write(self, file: Path, text: str) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(self._moved(text))

    def command(self, instruction: str) -> list[str]:
        (line,) = [line for line in LINES if line.startswith(f"{instruction} ")]
        return json.loads(self._moved(line[line.index("[") :]))

    def starts(self, *arguments: str) -> bool:
        """Run the entry point in this process, and return whether it hands over to `highway`."""
        main = runpy.run_path(self.command("ENTRYPOINT")[-1])["main"]
        with mock.patch("os.execvp") as execvp, suppress(SystemExit):
            main(list(arguments) or self.command("CMD"))
        return execvp.called


@pytest.fixture
def image(tmp_path: Path) -> LocalImage:
    return LocalImage(tmp_path)


@pytest.mark.parametrize(
    ("command", "in_volume", "in_data_dir"),
    [("serve", 2, 2), ("config check", 2, 0), ("import mosquitto a --to b", 0, 0), ("backup restore a b", 0, 0)],
)
def test_tokens_are_created_unless_a_command_needs_an_empty_directory(
    image, monkeypatch, command, in_volume, in_data_dir
):
    data_dir = image.root / "data"
    data_dir.mkdir()
    monkeypatch.setenv("HIGHWAY__DATA_DIR", str(data_dir))
    assert image.starts(*command.split())
    assert [len(list(folder.iterdir())) for folder in (image.volume, data_dir)] == [in_volume, in_data_dir]


@pytest.mark.parametrize(
    ("name", "text", "starts"),
    [("mosquitto.conf", CLOSED, False), ("mosquitto.conf", OPEN, True), ("other.conf", OPEN, False)],
)
def test_changing_only_the_image_prints_the_recipe_and_opens_no_closed_broker(image, capsys, name, text, starts):
    image.write(image.conf.with_name(name), text)
    for _restart in range(2):
        assert image.starts() is starts
        assert "docker compose stop" in capsys.readouterr().err


def test_a_site_that_already_runs_beside_mosquittos_files_keeps_starting(image, capsys):
    image.write(image.conf, CLOSED)
    stopped(image.volume)
    assert image.starts()
    assert "docker compose stop" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["highway.yaml", "conf.d/users.yaml"])
def test_a_configuration_of_the_user_gets_no_recipe(image, capsys, name):
    image.write(image.conf, CLOSED)
    image.conf.with_name("passwd").touch(0o600)
    image.write(image.config.parent / name, "auth: {anonymous: false, password_file: /mosquitto/config/passwd}")
    assert image.starts()
    assert capsys.readouterr().err == ""


def test_an_import_is_served_only_with_its_configuration_and_its_data(image, monkeypatch):
    image.write(image.conf, CLOSED)
    target = image.root / "mosquitto/data/highway"
    assert highway("import", "mosquitto", str(image.conf), "--to", str(target)).code == 0
    serve = ("serve", "-c", f"{target}/highway.yaml")
    monkeypatch.setenv("HIGHWAY__DATA_DIR", f"{target}/highway-data")
    assert image.starts(*serve)
    assert not image.starts()
    monkeypatch.setenv("HIGHWAY__DATA_DIR", f"{target}/highway_data")
    assert not image.starts(*serve)


def test_the_printed_recipe_is_that_of_the_manual():
    recipe = runpy.run_path(str(DOCKER / "entrypoint.py"))["RECIPE"]
    guide = section((ROOT / "docs/from-mosquitto.md").read_text("utf-8"), "With Docker Compose")
    lines = re.findall(r"^ +(.+\n)", recipe, re.MULTILINE)
    assert lines
    assert [line for line in lines if line not in guide] == []


def test_the_container_serves_the_dashboard_and_reports_its_health(image: LocalImage) -> None:
    http_port = free_port()
    broker = BrokerProcess(image.root)
    broker.config = image.config
    broker.program = image.command("ENTRYPOINT")
    broker.environment = {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HIGHWAY__LISTENERS__CONTAINER__PORT": str(broker.port),
        "HIGHWAY__HTTP__PORT": str(http_port),
    }
    health_check = [sys.executable, *image.command("HEALTHCHECK")[1:]]
    with broker:
        assert request(http_port, "/").status == 200
        assert request(http_port, "/api/v1/status").status == 401
        for name in ("http-token", "http-read-token"):
            token = (image.volume / name).read_text().strip()
            assert request(http_port, "/api/v1/status", headers={"Authorization": f"Bearer {token}"}).status == 200
        assert subprocess.run(health_check, check=False).returncode == 0
    assert subprocess.run(health_check, check=False, stderr=subprocess.DEVNULL).returncode == 1
