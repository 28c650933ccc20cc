"""The example in which sensors miss commands, and return."""

import subprocess
import sys

import pytest

from tests.harness.broker_process import ROOT, BrokerProcess
from tests.harness.publisher import publish_all
from tests.harness.timing import PATIENCE_S


@pytest.fixture
def broker(tmp_path):
    with BrokerProcess(tmp_path, topics=[{"topic": "highway/+/control", "durability": "SAFE"}]) as running:
        yield running


@pytest.fixture
def fleet(broker):
    """The example, paused while its sensors are offline."""
    words = [sys.executable, ROOT / "examples" / "fleet.py", "127.0.0.1", str(broker.port), "60", "--pause"]
    pipe = subprocess.PIPE
    with subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True) as process:
        try:
            assert any("press Enter" in line for line in process.stdout)
            yield process
        finally:
            process.kill()


def test_the_sensors_get_their_commands_from_a_broker_that_was_killed(broker, fleet):
    broker.kill()
    print(file=fleet.stdin, flush=True)  # the sensors return before the broker does
    broker.start()
    output, _ = fleet.communicate(timeout=PATIENCE_S)
    assert output.endswith("OK: each sensor got its 5 commands in order, and nothing else; 0 came twice\n")
    assert fleet.returncode == 0


def test_the_sensors_notice_a_message_that_is_not_theirs(broker, fleet):
    publish_all(broker.port, "highway/sensor-7/control", [b"stray"])
    output, _ = fleet.communicate("\n", timeout=PATIENCE_S)
    assert "FAILED for 1 of 60 sensors: sensor-7 got" in output
    assert fleet.returncode == 1


def run_to_the_end(broker):
    words = [sys.executable, ROOT / "examples" / "fleet.py", "127.0.0.1", str(broker.port), "10"]
    return subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE_S, check=False)


def test_the_office_keeps_a_small_receive_maximum(broker):
    with broker.limited(receive_maximum=2):
        done = run_to_the_end(broker)
    assert (done.returncode, done.stderr) == (0, "")
    assert not broker.lines("receive maximum")


def test_refused_commands_are_not_called_acknowledged(tmp_path):
    with BrokerProcess(tmp_path, auth={"anonymous": True, "acl": [{"allow": "subscribe", "topic": "#"}]}) as broker:
        done = run_to_the_end(broker)
    assert (done.returncode, done.stderr) == (1, "the broker refuses a message: Not authorized\n")
    assert "acknowledged" not in done.stdout
