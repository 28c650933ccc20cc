"""The walk-through of examples/cluster/README.md works as written."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import yaml

from highway.config.sources import Source
from tests.harness.broker_process import PROGRAM, ROOT, free_port, wait_until
from tests.harness.http import request
from tests.harness.publisher import publish_all
from tests.jetstream.load import with_long_lease

FOLDER = ROOT / "examples" / "cluster"
PORTS = ("1883", "1884", "8080", "8081", *(f"{kind}{number}" for kind in (422, 822, 622) for number in (2, 3, 4)))
STEP_S = 60


def wait_for_worker(ports: dict[str, str], *, is_online: bool) -> None:
    """Wait until node 1 has stored the subscription or the last position of `worker`. A person is slow enough anyway."""

    def is_there() -> bool:
        session = request(int(ports["8080"]), "/api/v1/sessions/worker").json()
        return bool(session.get("subscriptions")) and session["online"] == is_online

    wait_until(is_there, timeout=STEP_S, every=0.1)
    publish_all(int(ports["1883"]), "other", [b""])  # it is acknowledged after all earlier changes


@pytest.mark.slow
def test_the_walk_through_works_as_written(tmp_path: Path) -> None:
    ports = {port: str(free_port()) for port in PORTS}
    for file in FOLDER.iterdir():
        if file.is_file():
            text = re.sub(r"\b\d{4}\b", lambda found: ports.get(found[0], found[0]), file.read_text())
            (tmp_path / file.name).write_text(text)
    (tmp_path / "highway").write_text(f'#!/bin/sh\nPYTHONPATH={ROOT} exec {" ".join(PROGRAM)} "$@"\n')
    (tmp_path / "highway").chmod(0o755)
    # `sleep` lasts until the test ends it, by closing its input.
    (tmp_path / "sleep").write_text("#!/bin/sh\nexec cat <&3\n")
    (tmp_path / "sleep").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    cluster = subprocess.Popen(
        [sys.executable, "cluster.py"],
        cwd=tmp_path,
        env=os.environ | with_long_lease(tmp_path),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert cluster.stdin is not None
    assert cluster.stdout is not None
    try:
        assert cluster.stdout.readline().startswith("ready"), (tmp_path / "cluster-data/node-1.log").read_text()
        cluster.stdout.readline()
        waiting = None
        steps = (tmp_path / "README.md").read_text().partition("\n1. ")[2].partition("\n## ")[0]
        for name, block in re.findall(r"Type `(\S+)` and Enter|```console\n +\$ (.*?)```", steps, flags=re.DOTALL):
            if name == "node-1":
                wait_for_worker(ports, is_online=False)
            if name:
                cluster.stdin.write(f"{name}\n")
                cluster.stdin.flush()
                cluster.stdout.readline()
                continue
            for part in re.split(r"\n +\$ ", block):
                command, _, output = part.partition("\n")
                waiting = subprocess.Popen(
                    ["sh", "-c", f"exec 3<&0; {command}"],
                    cwd=tmp_path,
                    env=environment,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
                if "sleep" in command:
                    wait_for_worker(ports, is_online=True)
                if command.endswith("-m 5"):
                    with pytest.raises(subprocess.TimeoutExpired):
                        waiting.wait(3)
                else:
                    assert waiting.communicate(timeout=STEP_S)[0].split() == output.split(), command
        assert waiting is not None
        assert (waiting.communicate(timeout=STEP_S)[0], waiting.returncode) == ("", 0)
    finally:
        cluster.send_signal(signal.SIGINT)
        cluster.communicate(timeout=STEP_S)
    assert cluster.returncode == 0
    assert not [process for process in psutil.process_iter(["cwd"]) if process.info["cwd"] == str(tmp_path)]


def test_the_containers_use_the_same_settings(tmp_path: Path) -> None:
    services = yaml.safe_load((FOLDER / "compose.yaml").read_text())["services"]
    servers = {name: service for name, service in services.items() if name.startswith("server")}
    for name, node in services.items():
        assert all(port.startswith("127.0.0.1:") for port in node.get("ports", ()))
        if name not in servers:
            settings = Source(FOLDER / "highway.yaml", environ=node["environment"]).load()
            assert list(settings.storage.servers) == [f"nats://{server}:4222" for server in servers]
            assert list(settings.storage.monitors) == [f"http://{server}:8222" for server in servers]
            assert (FOLDER / node["build"]["context"]).resolve() == ROOT
