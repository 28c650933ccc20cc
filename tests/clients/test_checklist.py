"""The receivers of the checklist in docs/replay.md miss no stored reading of a sensor that publishes with QoS 0."""

import os
import re
import signal
import subprocess
import sys

import pytest

from tests.clients.conftest import CLIENTS
from tests.harness.access import add_users
from tests.harness.broker_process import ROOT, BrokerProcess, wait_until
from tests.harness.fault_proxy import FaultProxy
from tests.harness.guides import blocks, section
from tests.harness.http import request

CHECKLIST = section((ROOT / "docs" / "replay.md").read_text("utf-8"), "Miss nothing")
READINGS = 200  # in each outage


class Receiver:
    """A program of the page, with another port, and with a keep alive that finds a silent link in seconds."""

    def __init__(self, folder, interpreter, language, port, password):
        (code,) = blocks(CHECKLIST, language)
        script = folder / {"python": "archive.py", "js": "archive.mjs"}[language]
        script.write_text(re.sub(r"(keepalive\W+)60", r"\g<1>2", code).replace("1883", str(port)))
        (folder / "node_modules").symlink_to(CLIENTS / "node_modules")
        self._file = folder / "readings.txt"
        self._file.touch()
        self._command = [interpreter, script]
        self._environment = os.environ | {"MQTT_PASSWORD": password.decode()}

    def start(self):
        self.process = subprocess.Popen(self._command, cwd=self._file.parent, env=self._environment)

    def kill(self):
        self.process.kill()
        self.process.wait()

    def handled(self, outage):
        """Return the readings of an outage, in the order in which each was first handled."""
        return list(dict.fromkeys(re.findall(rf"^{outage}: (\w+)\n", self._file.read_text(), re.MULTILINE)))

    def expect_all(self, outage):
        wait_until(lambda: "end" in self.handled(outage), what=f"the last reading after a {outage}")
        assert self.handled(outage) == [*map(str, range(READINGS)), "end"]


def store_readings(broker, outage):
    with broker.client("sensor") as sensor:
        for number in range(READINGS):
            sensor.publish("greenhouse/north/air", f"{outage}: {number}".encode(), qos=0)
        sensor.publish("greenhouse/north/air", f"{outage}: end".encode())  # its PUBACK shows that all are stored


def has_subscribed(broker):
    return request(broker.data / "admin.sock", "/api/v1/sessions/archive").json().get("subscriptions")


@pytest.mark.parametrize("language", ["python", "js"])
def test_a_receiver_misses_nothing_after_a_silent_link_its_own_kill_and_the_brokers(tmp_path, request, language):
    interpreter = request.getfixturevalue("mqtt_js") if language == "js" else sys.executable
    password = add_users(tmp_path / "passwd", "archive")["archive"]["password"]
    auth = {"anonymous": True, "password_file": "passwd"}
    with BrokerProcess(tmp_path, auth=auth, defaults={"min_qos": 1}) as broker, FaultProxy(broker.port) as link:
        receiver = Receiver(tmp_path, interpreter, language, link.port, password)
        receiver.start()
        request.addfinalizer(receiver.kill)
        wait_until(lambda: has_subscribed(broker))

        link.strand()
        store_readings(broker, "silent link")
        receiver.expect_all("silent link")

        receiver.process.send_signal(signal.SIGSTOP)
        store_readings(broker, "killed receiver")
        receiver.kill()  # before it has read a message
        receiver.start()
        wait_until(lambda: receiver.handled("killed receiver"), every=0.001)
        receiver.kill()  # usually in the middle of its backlog
        receiver.start()
        receiver.expect_all("killed receiver")

        link.strand()
        store_readings(broker, "killed broker")
        broker.kill()
        link.cut()
        broker.start()
        receiver.expect_all("killed broker")
    assert broker.lines("may be lost|Session Expiry Interval") == [], "a correct client causes no hint"
