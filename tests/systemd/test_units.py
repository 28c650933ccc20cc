"""The systemd units: their syntax, security settings and commands."""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.crash.strace import needs_strace
from tests.harness.broker_process import ROOT, BrokerProcess, wait_until
from tests.harness.certificates import Authority
from tests.systemd.units import UNITS, settings, values

SERVICES = sorted(path.name for path in UNITS.glob("*.service"))
TIMERS = sorted(path.name for path in UNITS.glob("*.timer"))
MAX_EXPOSURE = 15  # of 100; `systemd-analyze security` prints it as 1.5

needs_systemd = pytest.mark.skipif(
    shutil.which("systemd-analyze") is None, reason="systemd-analyze is not installed (Debian: systemd)"
)


def test_every_timer_has_its_service_and_the_readme_names_every_unit() -> None:
    assert {name.removesuffix(".timer") for name in TIMERS} < {name.removesuffix(".service") for name in SERVICES}
    readme = (UNITS / "README.md").read_text(encoding="utf-8")
    assert {name for name in SERVICES + TIMERS if f"`{name}`" not in readme} == set()


@needs_systemd
def test_systemd_analyze_verify_reports_nothing(tmp_path: Path) -> None:
    """`highway` is not installed in /usr/bin here, so another program replaces it."""
    for name in SERVICES + TIMERS:
        text = (UNITS / name).read_text(encoding="utf-8").replace("/usr/bin/highway", "/bin/true")
        (tmp_path / name.replace("@.", "@site7.")).write_text(text)
    done = subprocess.run(
        ["systemd-analyze", "verify", *map(str, sorted(tmp_path.iterdir()))],
        check=False,
        capture_output=True,
        text=True,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@needs_systemd
@pytest.mark.parametrize("name", SERVICES)
def test_the_units_are_hardened(name: str) -> None:
    done = subprocess.run(
        ["systemd-analyze", "security", "--offline=true", f"--threshold={MAX_EXPOSURE}", str(UNITS / name)],
        check=False,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, "\n".join(line for line in done.stdout.splitlines() if not line.startswith("✓"))
    found = re.search(r"exposure level for \S+: ([\d.]+)", done.stdout)
    assert found is not None
    assert float(found[1]) <= MAX_EXPOSURE / 10


def test_the_unit_for_instances_equals_the_normal_one() -> None:
    instance = [
        (key, value.replace("/etc/highway/%i.", "/etc/highway/highway.")) for key, value in settings("highway@.service")
    ]
    assert [(key, value.replace("-%i", "").replace(" %i", "")) for key, value in instance] == settings(
        "highway.service"
    )


def command(name: str, key: str, here: Path) -> list[str]:
    """Return a command of a unit as systemd would run it, with the directories of the test."""
    (line,) = values(name, key)
    line = line.replace("/var/lib/", f"{here}/")
    line = line.replace("/etc/highway/", f"{here}/").replace("/usr/bin/highway", f"{sys.executable} -m highway")
    return line.split()


def run(words: list[str]) -> subprocess.CompletedProcess[str]:
    return subprocess.run(words, check=False, capture_output=True, text=True, cwd=ROOT)


@pytest.mark.slow
def test_the_commands_of_the_units_work(tmp_path: Path) -> None:
    broker = BrokerProcess(tmp_path, topics=[{"topic": "#", "log": "all"}])
    broker.data = tmp_path / "highway"
    broker.write_config({})
    words = command("highway.service", "ExecStart", tmp_path)
    at = words.index("serve")
    assert words[at:] == ["serve", "--config", str(broker.config), "--data-dir", str(broker.data)]
    with broker, broker.client("sensor") as client:
        client.publish("a", b"1")
        made = run(command("highway-backup.service", "ExecStart", tmp_path))
        assert made.returncode == 0, made.stderr
        verified = run(command("highway-verify.service", "ExecStart", tmp_path))
        assert verified.returncode == 0, verified.stderr
    backups = tmp_path / "highway-backups"
    (backup, *_) = backups.iterdir()
    assert re.fullmatch(r"\d{8}T\d{6}Z", backup.name)
    assert json.loads((backup / "MANIFEST.json").read_text())["files"]

    for day in range(10):
        shutil.copytree(backup, backups / f"199001{day + 10}T000000Z")
    (backups / "19800101T000000Z").mkdir()  # what a killed backup has left
    done = run(command("highway-backup.service", "ExecStart", tmp_path))
    assert done.returncode == 0, done.stderr
    kept = sorted(path.name for path in backups.iterdir())
    assert len(kept) == 7
    assert backup.name in kept
    assert "19900119T000000Z" in kept
    assert "19900110T000000Z" not in kept


@pytest.mark.slow
def test_a_reload_fails_unless_the_broker_takes_the_change(tmp_path: Path) -> None:
    assert values("highway.service", "Type") == ["notify"]  # so that the admin socket is there for the first reload
    entry = {"topic": "#", "log": "all", "durability": "SAFE"}
    broker = BrokerProcess(tmp_path)
    broker.data = tmp_path / "highway"
    broker.write_config({"topics": [entry]})
    reload = command("highway.service", "ExecReload", tmp_path)
    with broker, broker.client("sensor") as client:
        client.publish("a", b"1")
        broker.write_config({"topics": []})  # a valid file, which only the running broker can refuse
        refused = run(reload)
        assert (refused.returncode, "--allow-trim" in refused.stderr) == (6, True)
        broker.write_config({"topics": [entry], "limits": {"max_packet": "2MiB"}, "memory_budget": "128MiB"})
        taken = run(reload)
        assert (taken.returncode, "limits.max_packet" in taken.stdout) == (0, True)
        assert "except for what needs a restart: memory_budget" in taken.stderr


@pytest.mark.slow
def test_an_expired_certificate_does_not_block_a_reload(tmp_path: Path) -> None:
    certificate = Authority(tmp_path / "authority").expired()
    tls = {"certfile": str(certificate.certfile), "keyfile": str(certificate.keyfile)}
    broker = BrokerProcess(tmp_path)
    broker.data = tmp_path / "highway"
    listeners = {"secure": {"bind": "127.0.0.1", "port": broker.port, "tls": tls}}
    broker.write_config({"listeners": listeners})
    with broker:
        broker.write_config({"listeners": listeners, "limits": {"max_packet": "2MiB"}})
        taken = run(command("highway.service", "ExecReload", tmp_path))
    assert (taken.returncode, "limits.max_packet" in taken.stdout, "expired" in taken.stderr) == (0, True, True)


def allowed_system_calls() -> set[str]:
    """Return the system calls that the unit of the broker allows, with the groups of the installed systemd."""
    text = subprocess.run(["systemd-analyze", "syscall-filter"], check=True, capture_output=True, text=True).stdout
    groups: dict[str, list[str]] = {}
    for line in text.splitlines():
        word = line.strip()
        if line.startswith("@"):
            members = groups[word] = []
        elif word and not word.startswith("#"):
            members.append(word)

    def expand(name: str) -> set[str]:
        if not name.startswith("@"):
            return {name}
        return set[str]().union(*map(expand, groups[name])) if groups[name] else set()

    allowed, denied, added = values("highway.service", "SystemCallFilter")
    taken = set[str]().union(*map(expand, denied.removeprefix("~").split()))
    return (expand(allowed) | expand("@default")) - taken | set(added.split())


@pytest.mark.slow
@needs_systemd
@needs_strace
def test_the_broker_needs_no_system_call_that_its_unit_forbids(tmp_path: Path) -> None:
    broker = BrokerProcess(tmp_path, topics=[{"topic": "#", "log": "all", "durability": "SAFE"}])
    counts = tmp_path / "counts"
    broker.program = ["strace", "-f", "-c", "-o", str(counts), *broker.program]
    broker.start()
    assert broker.process is not None
    with broker.client("sensor") as client:
        client.subscribe(("#", 1))
        client.publish("a", b"1")
    (child,) = psutil.Process(broker.process.pid).children()
    child.terminate()
    wait_until(lambda: not child.is_running() or child.status() == psutil.STATUS_ZOMBIE, what="the end")
    assert broker.wait() == 0
    used = {line.split()[-1] for line in counts.read_text().splitlines() if re.match(r"\s*\d", line)} - {"total"}
    assert "fdatasync" in used
    assert used - allowed_system_calls() == set()


@needs_systemd
def test_the_broker_may_ask_whether_the_clock_is_synchronised_but_not_set_it() -> None:
    allowed = allowed_system_calls()
    assert {"adjtimex", "clock_adjtime", "clock_adjtime64"} <= allowed
    assert not {"clock_settime", "settimeofday"} & allowed
    assert values("highway.service", "ProtectClock") == []  # it has a filter of its own
    assert values("highway.service", "CapabilityBoundingSet") == [""]
