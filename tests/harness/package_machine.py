"""A stand-in for a machine with the package, on which the commands of the guides run without root or systemd.

A folder stands for `/`. `sudo` only runs its command, and `systemctl` starts what the units of systemd/ say.
tests/packages has the checks that need the real system.
"""

import os
import re
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from unittest import mock

from highway.foundations import installed
from tests.harness.broker_process import ROOT, free_port, wait_until
from tests.harness.commands import highway
from tests.harness.timing import PATIENCE_S

# It stands for the group `highway`. Root takes one that its new files don't have anyway.
_GROUP = os.getgid() or 1
_SYSTEM_PATH = re.compile(r"(?<![\w./])/(?=(?:etc/highway|var/lib|usr/share/highway|mnt|srv)\b)")


class PackageMachine:
    """The package just after its installation. Its shell is in /etc/highway."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.folder = root / "etc/highway"
        self.home = root / "home"
        self.ports = {usual: free_port() for usual in (1883, 1885, 8080, 8883)}
        self.printed = root / "service.out"  # what the service has printed since its last start
        self._service: subprocess.Popen[bytes] | None = None
        for name in ("bin", "home", "mnt", "srv", "usr/share/highway", "var/lib/highway"):
            (root / name).mkdir(parents=True)
        (root / "bin/sudo").write_text('#!/bin/sh\nexec "$@"\n')
        (root / "bin/sudo").chmod(0o755)
        for client in ("mosquitto_pub", "mosquitto_sub"):
            (self.home / client).write_text(f"-p {self.ports[1883]}\n")
        self.environment = os.environ | {
            "PATH": f"{root / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(self.home),
            "XDG_CONFIG_HOME": str(self.home),  # for the default port of mosquitto's clients
            installed.ROOT: str(root),
            "HIGHWAY__STORAGE__JOURNAL_FILE_BYTES": "4MiB",
            "HIGHWAY__STORAGE__RESERVE_BYTES": "1MiB",
        }
        self._install()

    def _install(self) -> None:
        assert highway("config", "init", self.folder).code == 0
        self.write("highway.yaml", (self.folder / "highway.yaml").read_text("utf-8"))
        self.write("/usr/share/highway/gateway.yaml", (ROOT / "config/gateway.yaml").read_text("utf-8"))
        self.run("install -m 640 -g highway /dev/null passwd")

    def localised(self, text: str) -> str:
        """Return a command or a file with the paths, the ports and the group of the stand-in."""
        text = re.sub(r"(?<![\w/.-])(1883|1885|8080|8883)\b", lambda port: str(self.ports[int(port[0])]), text)
        text = re.sub(r"(-g|chgrp|chgrp -R) highway\b", rf"\1 {_GROUP}", text)
        text = text.replace("chown -R highway:", f"chown -R {os.getuid()}")
        text = text.replace("0.0.0.0", "127.0.0.1").replace("/usr/bin/", "")
        return _SYSTEM_PATH.sub(f"{self.root}/", text)

    def write(self, name: str, text: str, mode: str = "w") -> None:
        """Write a file as an editor of root would."""
        file = self.folder / self.localised(name)
        with file.open(mode, encoding="utf-8") as opened:
            opened.write(self.localised(text))
        file.chmod(0o644)

    def run(self, command: str, *, typed: str = "", code: int = 0) -> str:
        """Run a command that has to end with `code`, and return its output."""
        if action := re.fullmatch(
            r"sudo systemctl (start|stop|restart) highway", command.replace("enable --now", "start")
        ):
            getattr(self, action[1])()
            return ""
        if re.fullmatch(r"sudo highway [\w ./-]+", command):  # it needs no shell, and a process takes a second
            with chdir(self.folder), mock.patch.dict(os.environ, self.environment):
                done = highway(*self.localised(command).split()[2:], stdin=typed.encode())
            assert done.code == code, f"{command}: {done.err}"
            return done.out.decode()
        ran = subprocess.run(
            ["bash", "-o", "pipefail", "-c", self.localised(command)],
            cwd=self.folder,
            env=self.environment,
            input=typed,
            start_new_session=True,  # without a terminal, the commands read a password from the input
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
            check=False,
        )
        assert ran.returncode == code, f"{command}: {ran.stdout}{ran.stderr}"
        return ran.stdout

    def run_unit(self, unit: str) -> None:
        """Run the commands of a unit of the type `oneshot`."""
        for command in _commands_of(unit):
            self.run(command)

    def unreadable_files(self) -> list[str]:
        """Return the files of the configuration that root can read, but the service can't."""
        found = {file.name: file.stat() for file in self.folder.rglob("*")}
        return [
            name
            for name, status in found.items()
            if not status.st_mode & (stat.S_IRGRP if status.st_gid == _GROUP else stat.S_IROTH)
        ]

    def public_files(self) -> set[str]:
        return {file.name for file in self.folder.iterdir() if file.stat().st_mode & stat.S_IROTH}

    def start(self) -> None:
        assert self.unreadable_files() == []
        (command,) = _commands_of((ROOT / "systemd/highway.service").read_text("utf-8"))
        self._service = self._spawn(command, "highway: ready", self.root, self.printed)

    def stop(self) -> None:
        if self._service is not None:
            _end(self._service)
            self._service = None

    def kill(self) -> None:
        """End the service with SIGKILL."""
        assert self._service is not None
        self._service.kill()
        self.stop()

    def restart(self) -> None:
        self.stop()
        self.start()

    @contextmanager
    def running(self, command: str, until: str = "highway: ready") -> Iterator[None]:
        """Let a command run for the block, which begins when the command has printed `until`."""
        process = self._spawn(command, until, self.folder, self.root / "terminal.out")
        try:
            yield
        finally:
            _end(process)

    def _spawn(self, command: str, until: str, folder: Path, output: Path) -> subprocess.Popen[bytes]:
        words = ["bash", "-c", f"exec {self.localised(command)}"]
        with output.open("w") as file:
            process = subprocess.Popen(words, cwd=folder, env=self.environment, stdout=file, stderr=file)
        try:
            wait_until(lambda: until in output.read_text() or process.poll() is not None)
            assert until in output.read_text(), output.read_text()
        except AssertionError:
            _end(process)
            raise
        return process


@contextmanager
def package_machine(root: Path) -> Iterator[PackageMachine]:
    """Install the package, which starts its service."""
    machine = PackageMachine(root)
    machine.start()
    try:
        yield machine
    finally:
        machine.stop()


def _commands_of(unit: str) -> list[str]:
    return re.findall(r"^ExecStart=(.+)", unit, re.MULTILINE)


def _end(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    process.wait(PATIENCE_S)
