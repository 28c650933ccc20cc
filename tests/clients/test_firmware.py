"""Firmware libraries run each command once and in order, and the receipts match their ledgers.

Both libraries default to a clean session and to QoS 0.
"""

import os
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.clients.conftest import CLIENTS
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.command_ledger import COMMANDS, RECEIPTS, receipt_rows, waiting_at
from tests.harness.timing import PATIENCE_S

MODULES = CLIENTS / "python_modules"
INTERPRETERS = {"umqtt": ["micropython"], "minimqtt": [sys.executable, "-u"]}
BROADCAST = "broadcasts"


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with BrokerProcess(tmp_path_factory.mktemp("broker"), topics=[COMMANDS, RECEIPTS]) as running:
        yield running


class Device:
    """A device whose ledger outlasts its runs."""

    def __init__(self, broker, library, folder):
        self.broker, self.library, self.name = broker, library, f"{library}-{os.urandom(4).hex()}"
        self.topic = f"commands/{self.name}/set"
        self._ledger = folder / "ledger"
        self._ledger.touch()

    @contextmanager
    def running(self, mode):
        """Start the firmware, and cut its power at the end."""
        arguments = [self.library, str(self.broker.port), self.name, mode, self._ledger]
        command = [*INTERPRETERS[self.library], CLIENTS / "firmware.py", *arguments]
        paths = dict.fromkeys(("MICROPYPATH", "PYTHONPATH"), str(MODULES / self.library))
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen(command, env=os.environ | paths, **pipes) as firmware:
            try:
                yield firmware
            finally:
                firmware.kill()

    def ledger(self):
        return self._ledger.read_text().split()

    def receipts(self):
        own = (receipt for _, receipt in receipt_rows(self.broker) if receipt["topic"] == self.topic)
        return [(receipt["payload"], receipt["status"]) for receipt in own]

    def waiting(self):
        return [command["payload"] for command in waiting_at(self.broker, topic=self.topic)]

    def expect_receipts(self, payloads):
        wait_until(lambda: len(self.receipts()) >= len(payloads), what="the receipts")
        assert self.receipts() == [(payload, "acknowledged") for payload in payloads]


@pytest.fixture(params=INTERPRETERS)
def device(request, broker, tmp_path):
    if not (MODULES / request.param).is_dir():
        pytest.skip(f"{request.param} is not installed (.ci/install-programs)")
    if not shutil.which(INTERPRETERS[request.param][0]):
        pytest.skip("micropython is not installed (conda-forge)")
    return Device(broker, request.param, tmp_path)


def send(broker, *messages):
    """Publish pairs of a topic and a payload. Each waits for its PUBACK, or messages of two logs could overtake."""
    with broker.client("controller") as controller:
        for topic, payload in messages:
            controller.publish(topic, payload.encode(), qos=1)


def test_a_sleeper_keeps_the_commands_that_it_has_not_read(broker, device):
    sent = ["open", "half", "close", "lock"]
    send(broker, *((device.topic, payload) for payload in sent))
    with device.running("report") as firmware:
        assert firmware.wait(PATIENCE_S) == 0
    assert (device.ledger(), device.waiting()) == ([], sent)
    while device.waiting():
        with device.running("poll") as firmware:
            assert firmware.stdout.readline() == b"polled\n"
            # Wait before the sleep, because a socket that closes with unread data can discard its last PUBACK.
            device.expect_receipts(device.ledger())
            firmware.stdin.close()
            assert firmware.wait(PATIENCE_S) == 0
        assert device.ledger() + device.waiting() == sent
    assert device.ledger() == sent


def test_a_silent_relay_runs_no_command_again_after_a_power_cut(broker, device):
    with device.running("listen") as firmware:
        assert firmware.stdout.readline() == b"listening\n"
        send(broker, (device.topic, "start"), (BROADCAST, "stop"), (device.topic, "slow"))
        device.expect_receipts(["start", "slow"])
    send(broker, (device.topic, "fast"))
    with device.running("listen"):
        device.expect_receipts(["start", "slow", "fast"])
    assert (device.ledger(), device.waiting()) == (["start", "stop", "slow", "fast"], [])
