"""Highway on a simulated macOS, and on Windows."""

import subprocess
import sys

from tests.harness.broker_process import ROOT, BrokerProcess

LIKE_MACOS = [sys.executable, "-m", "tests.harness.simulated_macos"]
TOPICS = [{"topic": "safe", "log": "safe", "durability": "SAFE"}, {"topic": "#", "log": "rest"}]


def test_the_broker_recovers_on_macos(tmp_path):
    broker = BrokerProcess(tmp_path, topics=TOPICS)
    broker.program = LIKE_MACOS
    with broker:
        with broker.client("publisher") as client:
            client.publish("safe", b"1")
            client.publish("balanced", b"2")
        broker.restart()
        with broker.client("reader") as client:
            client.subscribe(("$replay/earliest/#", 1))
            assert {message.payload for message in client.messages(2)} == {b"1", b"2"}
        words = [*LIKE_MACOS, "status", "--data-dir", broker.data]
        ran = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
        assert "accepts messages" in ran.stdout, ran.stderr


def test_a_data_directory_with_a_path_too_long_for_macos_is_reported(tmp_path):
    folder = tmp_path / ("deep" * 30)
    folder.mkdir()
    broker = BrokerProcess(folder)
    broker.program = LIKE_MACOS
    broker.spawn()
    assert broker.wait() == 1
    assert "use a shorter data directory" in broker.stderr[-1]


def test_windows_users_are_referred_to_wsl_and_docker():
    program = (
        "import sys, click; sys.platform = 'win32'; sys.modules.update(fcntl=None, resource=None)\n"
        "from highway.cli.main import main; main()"
    )
    words = [sys.executable, "-c", program, "serve"]
    ran = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stdout) == (1, "")
    assert ran.stderr == "highway: Windows is not supported; run Highway in WSL or Docker\n"
