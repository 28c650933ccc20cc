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
