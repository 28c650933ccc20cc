"""The commands of examples/gateway/README.md, run in their order, print what the page says."""

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path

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
            text = re.sub("|".join(ports), lambda found: ports[found[0]], file.read_text())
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
