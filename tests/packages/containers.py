"""Runs a container as Docker Compose would, with read-only files and only a loopback network.

systemd-nspawn is the runtime, because that of podman doesn't work with every layout of control groups.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import psutil

from tests.harness.broker_process import wait_until
from tests.harness.timing import PATIENCE_S
from tests.packages.debian import NSPAWN


@dataclass(frozen=True)
class Service:
    """The files of an image, and the keys of a Compose service."""

    root: Path
    user: str
    entrypoint: list[str]
    command: list[str]
    health_check: list[str]
    environment: dict[str, str] = field(default_factory=dict)
    volumes: list[str] = field(default_factory=list)

    def as_user(self, *words: str) -> list[str]:
        """Return a command with the service's user and variables. As with Docker, the user needs no account."""
        uid, _, gid = self.user.partition(":")
        user = ["setpriv", f"--reuid={uid}", f"--regid={gid or uid}", "--clear-groups"]
        variables = [f"{name}={value}" for name, value in self.environment.items()]
        return [*user, "env", "--ignore-environment", *variables, *words]

    @contextmanager
    def _process(self, **streams) -> Iterator[psutil.Popen]:
        options = ["--volatile=overlay", "--private-network", "--no-new-privileges=yes", "--pipe"]
        options += [f"--directory={self.root}", "--machine=highway-image", "--kill-signal=SIGKILL"]
        for volume in self.volumes:
            options.append(f"--bind-ro={volume.removesuffix(':ro')}" if volume.endswith(":ro") else f"--bind={volume}")
        # The overlay takes the mount points, so that they don't stay in the image. It then becomes read-only.
        read_only = ["sh", "-ec", 'mount -o remount,bind,ro /; exec "$@" 2>&1', "sh"]
        command = [*NSPAWN, *options, *read_only, *self.as_user(*self.entrypoint, *self.command)]
        with psutil.Popen(command, stdin=subprocess.DEVNULL, text=True, **streams) as nspawn:
            try:
                yield nspawn
            finally:
                if nspawn.poll() is None:
                    nspawn.terminate()

    def run(self) -> subprocess.CompletedProcess[str]:
        """Run a container that ends by itself. `stdout` also has its standard error."""
        with self._process(stdout=subprocess.PIPE) as nspawn:
            output, _ = nspawn.communicate(timeout=PATIENCE_S)
        return subprocess.CompletedProcess(self.command, nspawn.returncode, output)

    @contextmanager
    def started(self) -> Iterator[Container]:
        """Start a broker, wait until it is healthy, and stop it afterwards."""

        def brokers() -> list[psutil.Process]:
            found = psutil.process_iter(["name", "ppid"])
            return [
                one for one in found if one.info["ppid"] == nspawn.pid and one.info["name"] in ("highway", "mosquitto")
            ]

        with self._process() as nspawn:
            wait_until(brokers, every=0.2, what="the start")
            (broker,) = brokers()
            container = Container(self, broker.pid)
            wait_until(container.is_healthy, every=1, what="the health check")
            yield container
            broker.terminate()
            assert nspawn.wait(PATIENCE_S) == 0


class Container(NamedTuple):
    service: Service
    pid: int

    def _exec(self, *words: str) -> list[str]:
        return ["nsenter", "--all", f"--target={self.pid}", *self.service.as_user(*words)]

    def run(self, script: str) -> str:
        """Run a script as `docker exec` does, and return its output."""
        return subprocess.check_output(self._exec("sh", "-ec", script), text=True).strip()

    def client(self, script: str) -> str:
        """Run this machine's programs in the container's network, and return their output."""
        command = ["nsenter", "--net", f"--target={self.pid}", "sh", "-ec", script]
        return subprocess.check_output(command, text=True).strip()

    def is_healthy(self) -> bool:
        return subprocess.call(self._exec(*self.service.health_check), stderr=subprocess.DEVNULL) == 0
