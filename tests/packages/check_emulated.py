"""An ARM package in an emulated Debian without systemd. `make packages ARCH=armhf` runs this file."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.harness.guides import README, blocks, commands_of
from tests.packages.debian import APT_INSTALL, ARCH, IS_EMULATED, build_package, copy_of, run_online, system_with

pytestmark = [
    pytest.mark.timeout(3 * 3600),  # the first test waits for debootstrap and the build
    pytest.mark.skipif(not IS_EMULATED, reason="check_deb.py tests this package in a booted system"),
]

PREAMBLE = """
ip link set lo up
cd "$(mktemp -d)"
serve() {
    : >log
    highway serve "$@" 2>>log &
    until grep -q 'highway: ready' log; do
        kill -0 $! || { cat log >&2; exit 1; }
        sleep 1
    done
}
"""


@pytest.fixture(scope="module")
def root() -> Iterator[Path]:
    package = build_package()
    root = copy_of(system_with("clients", "python3 mosquitto-clients iproute2"), "checked")
    shutil.copyfile(package, root / "srv" / "highway.deb")
    run_online(root, f"{APT_INSTALL} /srv/highway.deb")
    yield root
    shutil.rmtree(root)


def output_of(root: Path, script: str) -> list[str]:
    """Run a script in a new folder, with only a loopback network. Its command `serve` starts a broker."""
    (root / "srv" / "script").write_text(PREAMBLE + script)
    run_online(root, "timeout 900 unshare --net bash -e /srv/script >/srv/output")
    return (root / "srv" / "output").read_text().splitlines()


def test_compiled_code_runs_on_the_emulated_cpu(root: Path) -> None:
    cpu, _version, module = output_of(root, "uname -m; highway --version 2>&1")
    assert (cpu, module) == ({"armhf": "armv7l", "arm64": "aarch64"}[ARCH], "compiled code: in use")


def test_the_example_of_the_readme(root: Path) -> None:
    script, expected = [], []
    for command, output in commands_of(blocks(README, "console")[0]):
        if command.startswith("make run"):
            script.append("serve")
        elif command.startswith("kill -9"):
            script.append("kill -9 $!; wait $! || test $? = 137; serve")
        else:
            script.append(command)
            expected += output
    assert output_of(root, "\n".join(script)) == expected
