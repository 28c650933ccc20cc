"""Run the commands of the guides to access and installing as they are printed, with other ports."""

import json
import shutil
import subprocess

import pytest

from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.harness.guides import blocks, commands_of, section
from tests.harness.timing import PATIENCE_S
from tests.integration.page_terminal import Terminal


@pytest.fixture
def curl():
    if not shutil.which("curl"):
        pytest.skip("curl is not installed")


@pytest.mark.usefixtures("curl")
def test_the_guide_to_access_makes_users_and_locks_one_out(tmp_path):
    terminal = Terminal("access.md", tmp_path)
    terminal.run("seq -f")
    terminal.run("users add anna", typed="a long password\n")
    terminal.run("--replace")
    secrets = dict(line.split(",") for line in (tmp_path / "new-secrets.csv").read_text().splitlines())
    (tmp_path / "http-token").touch(0o600)
    (tmp_path / "http-token").write_text("0123456789abcdef" * 3)
    terminal.configure(blocks(terminal.page, "yaml")[0] + "http: {token: {file: http-token}}\n")
    terminal.run("acl test", code=6)

    def may_log_in(user, secret):
        words = ["pub", "-p", terminal.ports[1883], "-u", user, "-P", "-q", "1", "-t", f"devices/{user}/heat", "-n"]
        return highway(*words, stdin=secret.encode()).code == 0

    with terminal.running("highway serve -c highway.yaml"):
        terminal.run("ban user")
        assert not may_log_in("sensor-7", secrets["sensor-7"])
        assert "stolen" in terminal.run("ban list")
        terminal.run("ban rm")
        assert may_log_in("sensor-7", secrets["sensor-7"])
        for part in ("users rm sensor-8", "users generate sensor-8", "highway reload"):
            terminal.run(part)
        assert not may_log_in("sensor-8", secrets["sensor-8"])
        assert may_log_in(*(tmp_path / "sensor-8.csv").read_text().splitlines()[-1].split(","))
        made = json.loads(terminal.run("curl -X POST", compare=False))
        assert may_log_in(made["name"], made["secret"])
    for part in (">> keys", "--psk-identity"):  # test_preshared_keys.py runs these
        terminal.take(part)
    by_hand = "".join(blocks(section(terminal.page, "Set up a site by hand"), "console"))
    assert terminal.waiting == list(commands_of(by_hand))  # test_guides.py runs these


@pytest.mark.usefixtures("curl")
def test_the_guide_to_http_access_serves_https_with_the_files_of_getting_started(tmp_path):
    terminal = Terminal("http-access.md", tmp_path)
    assert highway("config", "init", tmp_path, "--network", "broker.example").code == 0
    terminal.environment |= {"HIGHWAY__LISTENERS__SECURE__BIND": "127.0.0.1", "HIGHWAY__LISTENERS__SECURE__PORT": "0"}
    (terminal.folder / "conf.d" / "https.yaml").write_text(blocks(section(terminal.page, "HTTPS"), "yaml")[0])
    terminal.environment["HIGHWAY__HTTP__BIND"] = "127.0.0.1"
    terminal.run("openssl rand")
    terminal.run("config check")
    terminal.take("systemctl restart")
    with terminal.running("highway serve -c highway.yaml"):
        terminal.run("curl --cacert")
    assert terminal.programs_left() == set()


def test_the_guide_to_other_brokers_converts_users_and_rules(tmp_path):
    if not (shutil.which("jq") and shutil.which("mosquitto_sub")):
        pytest.skip("jq or mosquitto_sub is not installed")
    terminal = Terminal("from-other-brokers.md", tmp_path)
    (tmp_path / "users.csv").write_text(blocks(section(terminal.page, "Users"), "text")[0])
    terminal.run("awk")
    terminal.run("users list")
    (tmp_path / "definitions.json").write_text('{"users": [{"name": "pump-2", "password_hash": "x"}]}')
    terminal.run("jq")
    assert "pump-2," in (tmp_path / "secrets.csv").read_text()
    (tmp_path / "vmq.acl").write_text(blocks(section(terminal.page, "Rules"), "text")[0])
    terminal.run("acl import")
    assert "devices/%u/#" in (tmp_path / "rules.yaml").read_text()
    port = terminal.ports[1883]

    def may_publish(topic):
        words = ["pub", "-p", port, "-u", "pump-1", "-P", "-q", "1", "-t", topic, "-m", "21.5"]
        return highway(*words, stdin=b"pump-password").code == 0

    with terminal.running("highway serve -c highway.yaml"):
        terminal.configure(blocks(terminal.page, "yaml")[0])
        terminal.run("acl test", code=6)
        terminal.run("highway reload")
        assert not may_publish("devices/pump-1/firmware")
        command, shown = terminal.take("mosquitto_sub")
        words = ["bash", "-c", f"exec {command} -p {port} -W {PATIENCE_S:.0f}"]
        with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as worker:
            wait_until(lambda: may_publish("devices/pump-1/heat") and worker.poll() is not None)
            assert worker.stdout.read().splitlines() == shown
    assert terminal.programs_left() == set()


def test_the_guide_to_installing_shows_this_version_and_makes_a_password_file(tmp_path):
    terminal = Terminal("installing.md", tmp_path)
    assert terminal.run("highway --version", compare=False) in terminal.page
    terminal.run("users add", typed="a long password\n")
    assert (tmp_path / "passwd").read_text().startswith("sensor-1:")
    # These need root, a registry or a cluster. tests/packages runs those for the package.
    assert terminal.programs_left() == {"sudo", "make", "uv", "pipx", "docker", "cp", "helm", "kubectl"}
