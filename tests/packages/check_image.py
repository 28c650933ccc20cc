"""The container image, built by podman. `make packages` runs this file; `make test-all` doesn't.

A system from debootstrap is the base, so no registry is needed. systemd-nspawn runs the image, because podman's
runtime doesn't work with every layout of control groups.
"""

from __future__ import annotations

import json
import shlex
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import pytest

from tests.harness.broker_process import ROOT, wait_until
from tests.harness.timing import PATIENCE_S
from tests.packages.debian import ARCH, FOLDER, NATIVE, NSPAWN, SMALL, copy_pip_settings, system_with

pytestmark = [
    pytest.mark.timeout(3600),  # the first test waits for debootstrap and the build
    pytest.mark.skipif(bool(SMALL) or ARCH != NATIVE, reason="there is only a full image for this machine's processor"),
]

# The images stay apart from those of the user. This machine need not run systemd.
PODMAN = ["podman", f"--root={FOLDER}/images", "--cgroup-manager=cgroupfs", "--events-backend=none"]
BASE, IMAGE = "localhost/highway-base", "localhost/highway"


class Image(NamedTuple):
    root: str
    config: dict[str, Any]
    health_check: list[str]


class Container(NamedTuple):
    image: Image
    pid: int

    def command(self, *words: str) -> list[str]:
        """Return the command of this machine that does what `docker exec` does."""
        enter = ["nsenter", "--all", f"--target={self.pid}", f"--setuid={self.image.config['User']}"]
        return [*enter, "env", "--ignore-environment", *self.image.config["Env"], *words]

    def run(self, script: str) -> str:
        return subprocess.check_output(self.command("sh", "-ec", script), text=True).strip()

    def is_healthy(self) -> bool:
        return subprocess.call(self.command(*self.image.health_check), stderr=subprocess.DEVNULL) == 0


def podman(*words: str) -> str:
    return subprocess.check_output([*PODMAN, *words], text=True).strip()


def build_image() -> None:
    root = system_with("image-base", "python-is-python3 python3-venv python3-dev")
    copy_pip_settings(root)
    archive = FOLDER / "image-base.tar"
    subprocess.run(["tar", "--create", "--file", archive, "--exclude=*.deb", "--directory", root, "."], check=True)
    podman("rmi", "--all", "--force")
    podman("import", "--change=ENV PATH=/usr/sbin:/usr/bin:/sbin:/bin", str(archive), BASE)
    archive.unlink()
    arguments = f"ARGS=--isolation chroot --build-arg BASE={BASE}"
    subprocess.run(["make", "image", f"ENGINE={shlex.join(PODMAN)}", f"IMAGE={IMAGE}", arguments], cwd=ROOT, check=True)


@pytest.fixture(scope="module")
def image() -> Iterator[Image]:
    build_image()
    (found,) = json.loads(podman("image", "inspect", IMAGE))
    _kind, *health_check = found["Healthcheck"]["Test"]
    yield Image(podman("image", "mount", IMAGE), found["Config"], health_check)
    podman("image", "unmount", IMAGE)


@contextmanager
def started(image: Image, folder: Path) -> Iterator[Container]:
    """Run the entry point with read-only files, as compose.yaml does. The volume is in `folder`."""
    config, volume = image.config, folder / "volume"
    (mount_point,) = config["Volumes"]
    if not volume.exists():
        subprocess.run(["cp", "--archive", image.root + mount_point, volume], check=True)
    options = [f"--directory={image.root}", f"--bind={volume}:{mount_point}", f"--user={config['User']}"]
    options += ["--read-only", "--private-network", "--no-new-privileges=yes", "--pipe", "--machine=highway-image"]
    options += [f"--setenv={variable}" for variable in config["Env"]]
    nspawn = psutil.Popen([*NSPAWN, *options, *config["Entrypoint"], *config["Cmd"]], stdin=subprocess.DEVNULL)
    try:
        wait_until(lambda: [child.name() for child in nspawn.children()] == ["highway"], every=0.2, what="the start")
        (broker,) = nspawn.children()
        container = Container(image, broker.pid)
        wait_until(container.is_healthy, every=1, what="the health check")
        yield container
        broker.send_signal(signal.Signals[config["StopSignal"]])
        assert nspawn.wait(PATIENCE_S) == 0
    finally:
        if nspawn.poll() is None:
            nspawn.terminate()
            nspawn.wait()


def test_commands_find_the_broker_and_have_the_extras(image: Image, tmp_path: Path) -> None:
    with started(image, tmp_path) as container:
        assert "C module: in use" in container.run("highway --version 2>&1")
        container.run("highway status; highway pub -q 1 -t highway/A1/control -m 1")
        answer = container.run("highway query --topic highway/A1/control 'SELECT count(*) > 0 FROM readings'")
        assert "true" in answer.lower()
        container.run("python -c 'import apprise, asyncpg, google.protobuf, jwt, nats, pyarrow.parquet'")


def test_a_new_container_keeps_messages_and_tokens(image: Image, tmp_path: Path) -> None:
    with started(image, tmp_path) as container:
        token = container.run("highway pub -q 1 -t highway/A1/control -m stored; cat /var/lib/highway/http-token")
    with started(image, tmp_path) as container:
        assert container.run("highway sub -t highway/A1/control --from -1 -C 1") == "stored"
        assert container.run("cat /var/lib/highway/http-token") == token
