"""An ARM package in an emulated Debian without systemd. `make packages ARCH=arm64 PYTHON=...` runs this file."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.packages.debian import APT_INSTALL, ARCH, IS_EMULATED, build_package, copy_of, run_online, system_with
from tests.packages.shell_scripts import PREAMBLE, readme_example

pytestmark = [
    pytest.mark.timeout(3 * 3600),  # the first test waits for debootstrap and the build
    pytest.mark.skipif(not IS_EMULATED, reason="check_deb.py tests this package in a booted system"),
]


@pytest.fixture(scope="module")
def root() -> Iterator[Path]:
    package = build_package()
    root = copy_of(system_with("clients", "mosquitto-clients iproute2"), "checked")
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
    cpu, _version, _bundled, module = output_of(root, "uname -m; highway --version 2>&1")
    assert (cpu, module) == ({"armhf": "armv7l", "arm64": "aarch64"}[ARCH], "compiled code: in use")


def test_the_example_of_the_readme(root: Path) -> None:
    script, expected = readme_example()
    assert output_of(root, script) == expected


# On a 32-bit CPU, compiled code takes another path for integers from 2**30: times, checksums, and these intervals.
TRAFFIC = r"""
sleeper='mosquitto_sub -V 5 -i sleeper -c -x 4294967295 -q 2 -t highway/# -W 300 -D subscribe subscription-identifier 268435455'
old_sleeper='mosquitto_sub -V 311 -i old -c -q 1 -t highway/+/telemetry -W 300'
worker='mosquitto_sub -V 5 -i worker -c -x 1073741824 -q 1 -t $share/jobs/highway/+/control -W 300'
stop() { kill $broker; wait $broker; ! grep -E 'Traceback|ERROR' log >&2; }
replay() { mosquitto_sub -q 1 -t "\$replay/$1/highway/A1/telemetry" -C 5000 -W 300 | cmp - readings; }
seq -f '{"n":%.0f}' 4294965000 4294969999 >readings
head -c 500000 /dev/urandom >firmware
began=$(date +%s%3N)

serve; broker=$!
highway status | grep -o 'compiled code.*'
$sleeper -E; $old_sleeper -E; $worker -E
mosquitto_pub -q 1 -t highway/A1/telemetry -l <readings
mosquitto_pub -q 1 -t firmware -r -f firmware
kill -9 $broker; wait $broker || test $? = 137

serve; broker=$!
$old_sleeper -C 5000 | cmp - readings
mosquitto_pub -V 5 -q 2 -t highway/A1/control -m open -D publish message-expiry-interval 2000009999 \
    -D publish correlation-data 17 -D publish user-property by me
$sleeper -C 5001 -F '%t %q %S %D %P %p' | grep control
stop

serve; broker=$!
$worker -C 1 -F %E
mosquitto_sub -t firmware -C 1 -N -W 300 | cmp - firmware
for start in earliest 0 -5000 1y "@$began"; do replay $start; done
stop
highway log verify >&2

HIGHWAY_NO_SPEEDUPS=1 serve; broker=$!
replay "@$began"
stop
"""


def test_compiled_code_delivers_and_replays_across_a_kill_and_a_restart(root: Path) -> None:
    state, command, expiry = output_of(root, TRAFFIC)
    assert state.split() == ["compiled", "code", "in", "use"]
    assert command == "highway/A1/control 2 268435455 17 by:me open"
    assert 2_000_000_000 < int(expiry) <= 2_000_009_999
