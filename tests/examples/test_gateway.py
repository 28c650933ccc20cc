"""The commands of examples/gateway/README.md and of docs/gateways.md, run in their order, print what the page says."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import yaml

from tests.harness.broker_process import PROGRAM, ROOT, free_port, wait_until
from tests.harness.commands import highway
from tests.harness.timing import PATIENCE_S

FOLDER = ROOT / "examples" / "gateway"
PORTS = ("1883", "1884", "1885")


def commands(text: str) -> list[tuple[str, str]]:
    """Return each command of the README with the output that it shows."""
    found = []
    for block in re.findall(r"```console\n(.*?)```", text, flags=re.DOTALL):
        for part in block.split("$ ")[1:]:
            command, _, output = part.partition("\n")
            found.append((command, "\n".join(line.strip() for line in output.splitlines() if line.strip())))
    return found


def environment_with_highway(folder: Path) -> dict[str, str]:
    """Put the command `highway` into a folder, and return an environment that finds it."""
    (folder / "highway").write_text(f'#!/bin/sh\nPYTHONPATH={ROOT} exec {" ".join(PROGRAM)} "$@"\n')
    (folder / "highway").chmod(0o755)
    return {"PATH": f"{folder}:{os.environ['PATH']}"}


def test_the_walk_through_works_as_written(tmp_path: Path) -> None:
    ports = {port: str(free_port()) for port in PORTS}
    for file in FOLDER.iterdir():
        if file.is_file():
            text = file.read_text()
            for port, other in ports.items():
                text = text.replace(port, other)
            (tmp_path / file.name).write_text(text)
    environment = environment_with_highway(tmp_path)
    central, link, gateway, *others = commands((tmp_path / "README.md").read_text())
    servers = [
        subprocess.Popen(
            command.replace("python3", sys.executable).split(),
            cwd=tmp_path,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        for command, _ in (central, link, gateway)
    ]

    def run(command: str) -> str:
        done = subprocess.run(
            ["sh", "-c", command],
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        return done.stdout.strip()

    def press_enter() -> None:
        assert servers[1].stdin is not None
        servers[1].stdin.write(b"\n")
        servers[1].stdin.flush()

    def wait_for_bridge(state: str) -> None:
        with contextlib.chdir(tmp_path):
            listed = ("bridge", "list", "-c", "gateway.yaml")
            wait_until(lambda: state in highway(*listed).out.decode(), every=0.2)

    try:
        wait_for_bridge(" connected ")
        for command, output in others:
            if command.startswith("for "):
                press_enter()
                wait_for_bridge(" waiting ")
            if command.endswith("-C 4"):
                press_enter()
            found = run(command)
            assert found == output or not output, command
    finally:
        for server in reversed(servers):
            server.terminate()
        for server in servers:
            server.communicate(timeout=PATIENCE_S)


def test_the_guide_connects_a_gateway_with_tls_and_a_login(tmp_path: Path) -> None:
    guide = (ROOT / "docs" / "gateways.md").read_text("utf-8")
    local = {"central.example": "localhost", "0.0.0.0": "127.0.0.1", "1883": free_port(), "8883": free_port()}
    guide = re.sub("|".join(map(re.escape, local)), lambda found: str(local[found[0]]), guide)
    centre_text, bridges_text, topics_text = re.findall(r"```yaml\n(.*?)```", guide, flags=re.DOTALL)
    centre, gateway = tmp_path / "centre", tmp_path / "gateway"
    centre.mkdir()
    gateway.mkdir()
    environment = environment_with_highway(tmp_path)
    brokers = []

    def start(command: str, folder: Path) -> None:
        brokers.append(subprocess.Popen(command.split(), cwd=folder, env=environment, stdout=subprocess.DEVNULL))
        wait_until(lambda: highway("status", "--data-dir", folder / "highway-data").code == 0, every=0.2)

    def run(command: str, folder: Path) -> str:
        done = subprocess.run(
            ["sh", "-c", command],
            cwd=folder,
            env=environment,
            input="password of office\n",
            start_new_session=True,  # without a terminal, the commands read the password from the input
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout.strip()

    def wait_for_bridge() -> None:
        """Wait until the centre has the gateway's subscription, with which the commands begin."""
        shown = ("sessions", "show", "site7", "--data-dir", centre / "highway-data")
        wait_until(lambda: b"site7/commands/#" in highway(*shown).out, every=0.2)

    for_centre, _, for_both = guide.partition("## Set up a gateway")
    for command, _ in commands(for_centre):
        run(command, centre)
    (centre / "centre.yaml").write_text(centre_text)
    for name in ("centre.pem", "site7.password"):
        shutil.copy(centre / name, gateway)
    settings = yaml.safe_load((ROOT / "config" / "gateway.yaml").read_text("utf-8"))
    settings |= {"data_dir": "highway-data", **yaml.safe_load(bridges_text)}
    settings["listeners"]["plant"]["port"] = free_port()
    (gateway / "gateway.yaml").write_text(yaml.safe_dump(settings))
    try:
        (serve_centre,) = re.findall("`(highway serve .*?)`", for_centre)
        start(serve_centre, centre)
        for command, output in commands(for_both):
            if command.startswith("highway serve"):
                start(command, gateway)
                wait_for_bridge()
            else:
                found = run(command, centre if "centre.yaml" in command else gateway)
                assert found == output or not output, command
        settings["bridges"]["central"] |= yaml.safe_load(topics_text)
        (gateway / "gateway.yaml").write_text(yaml.safe_dump(settings))
        run("highway reload -c gateway.yaml", gateway)
    finally:
        for broker in reversed(brokers):
            broker.terminate()
            broker.wait(timeout=PATIENCE_S)
