"""The configurations for Home Assistant, Zigbee2MQTT and their broker, used as docs/integrations.md says."""

import re
import subprocess
from pathlib import Path

import yaml

from tests.harness.broker_process import ROOT, BrokerProcess, free_port
from tests.harness.commands import highway
from tests.harness.http import request
from tests.harness.raw_client import RawClient

FOLDER = ROOT / "examples" / "smart-home"
DEVICES = "zigbee2mqtt/bridge/devices"


def test_home_assistant_and_zigbee2mqtt_log_in_and_find_their_topics(tmp_path: Path) -> None:
    broker = BrokerProcess(tmp_path)
    broker.config.write_bytes((FOLDER / "highway.yaml").read_bytes())
    http_port = free_port()
    subprocess.run(["sh", "-c", re.search(r"\(umask.*", broker.config.read_text())[0]], cwd=tmp_path, check=True)
    token = {"Authorization": f"Bearer {(tmp_path / 'http-token').read_text().strip()}"}
    broker.environment = {
        "HIGHWAY__LISTENERS__HOME__PORT": str(broker.port),
        "HIGHWAY__HTTP__PORT": str(http_port),
    }
    zigbee = yaml.safe_load((FOLDER / "zigbee2mqtt.yaml").read_text(encoding="utf-8"))["mqtt"]
    home = yaml.safe_load((FOLDER / "home-assistant.yaml").read_text(encoding="utf-8"))["mqtt"]
    for user in ("homeassistant", zigbee["user"]):
        password = zigbee["password"].encode()
        assert highway("users", "add", user, "--file", tmp_path / "passwd", stdin=password + b"\n").code == 0
    devices = b"x" * 400 * 35_000
    with broker:
        assert request(http_port, "/api/v1/overview", headers=token).status == 200
        with RawClient.connected(
            broker.port, zigbee["client_id"], username=zigbee["user"], password=password
        ) as client:
            client.publish("zigbee2mqtt/lamp", b"on")
            client.publish(DEVICES, devices, retain=True)
        with RawClient.connected(broker.port, "home", username="homeassistant", password=password) as client:
            topics = {sensor["state_topic"] for sensor in home["sensor"]}
            client.subscribe(*[(topic, 0) for topic in topics], ("$replay/7d/zigbee2mqtt/#", 0))
            received = {message.topic: message.payload for message in client.messages(len(topics) + 2)}
        assert received.keys() == {*topics, "$replay/7d/zigbee2mqtt/lamp", f"$replay/7d/{DEVICES}"}
        broker.restart()
        with RawClient.connected(broker.port, "home", username="homeassistant", password=password) as client:
            client.subscribe(("zigbee2mqtt/#", 0))
            assert [message.payload == devices for message in client.messages(1)] == [True]
