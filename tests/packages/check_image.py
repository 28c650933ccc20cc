"""The container image, built and run by podman. `make packages` runs this file; `make test` doesn't.

A system from debootstrap is the base, so no registry is needed.
"""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Iterator

import pytest

from tests.harness.broker_process import ROOT, wait_until
from tests.packages.debian import ARCH, FOLDER, NATIVE, SMALL, copy_pip_settings, system_with

pytestmark = [
    pytest.mark.timeout(3600),  # the first test waits for debootstrap and the build
    pytest.mark.skipif(bool(SMALL) or ARCH != NATIVE, reason="there is only a full image for this machine's processor"),
]

# The images stay apart from those of the user. This machine need not run systemd.
PODMAN = ["podman", f"--root={FOLDER}/images", "--cgroup-manager=cgroupfs", "--events-backend=none"]
BASE, IMAGE, CONTAINER = "localhost/highway-base", "localhost/highway", "highway-check"
# As in compose.yaml, but without a network and a control group of its own.
RESTRICTIONS = [
    "--read-only",
    "--cap-drop=ALL",
    "--security-opt=no-new-privileges",
    "--network=none",
    "--cgroups=disabled",
]


def podman(*words: str) -> str:
    return subprocess.check_output([*PODMAN, *words], text=True).strip()


def is_healthy() -> bool:
    return subprocess.call([*PODMAN, "healthcheck", "run", CONTAINER]) == 0


def run(script: str) -> str:
    return podman("exec", CONTAINER, "sh", "-ec", script)


@pytest.fixture(scope="module")
def container() -> Iterator[None]:
    root = system_with("image-base", "python-is-python3 python3-venv python3-dev")
    copy_pip_settings(root)
    archive = FOLDER / "image-base.tar"
    subprocess.run(["tar", "--create", "--file", archive, "--exclude=*.deb", "--directory", root, "."], check=True)
    podman("rmi", "--all", "--force")
    podman("import", "--change=ENV PATH=/usr/sbin:/usr/bin:/sbin:/bin", str(archive), BASE)
    archive.unlink()
    arguments = f"ARGS=--isolation chroot --build-arg BASE={BASE}"
    subprocess.run(["make", "image", f"ENGINE={shlex.join(PODMAN)}", f"IMAGE={IMAGE}", arguments], cwd=ROOT, check=True)
    podman("run", "--detach", f"--name={CONTAINER}", *RESTRICTIONS, IMAGE)
    try:
        wait_until(is_healthy, every=1, what="the health check")
        yield
    finally:
        print(podman("logs", CONTAINER))  # noqa: T201
        podman("rm", "--force", "--volumes", CONTAINER)


@pytest.mark.usefixtures("container")
def test_commands_find_the_broker_and_have_the_extras() -> None:
    assert run("id -u") == "10001"
    assert "C module: in use" in run("highway --version 2>&1")
    run("highway status; highway pub -q 1 -t highway/A1/control -m 1")
    assert "true" in run("highway query 'SELECT count(*) > 0 AS stored FROM control'").lower()
    run("python -c 'import apprise, asyncpg, jwt, nats, pyarrow.parquet'")


@pytest.mark.usefixtures("container")
def test_a_restart_keeps_messages_and_tokens() -> None:
    token = run("highway pub -q 1 -t highway/B2/control -m stored; cat /var/lib/highway/http-token")
    podman("stop", "--time=60", CONTAINER)
    assert podman("inspect", "--format={{.State.ExitCode}}", CONTAINER) == "0"
    podman("start", CONTAINER)
    wait_until(is_healthy, every=1, what="the health check")
    assert run("highway sub -t highway/B2/control --from -1 -C 1") == "stored"
    assert run("cat /var/lib/highway/http-token") == token
