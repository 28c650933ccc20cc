"""Telegraf, Node-RED and Home Assistant.

Node-RED itself runs, with the flow of `examples`. Telegraf and Home Assistant can't be installed for a test: paho-mqtt
stands for them, with the settings of `examples` and their documented ones.
"""

import contextlib
import json
import os
import queue
import re
import subprocess
import time
import tomllib
from collections.abc import Callable, Iterator
from itertools import takewhile
from pathlib import Path
from typing import Any

import pytest
from ha_mqtt_discoverable import Settings
from ha_mqtt_discoverable.sensors import Sensor, SensorInfo, Switch, SwitchInfo
from paho.mqtt import client as paho, enums as paho_enums

from tests.clients.conftest import CLIENTS
from tests.harness.access import SiteBroker
from tests.harness.broker_process import ROOT, BrokerProcess, wait_until
from tests.harness.commands import highway
from tests.harness.http import request
from tests.harness.timing import PATIENCE_S

EXAMPLES = ROOT / "examples"


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[BrokerProcess]:
    with BrokerProcess(tmp_path) as running:
        yield running


class Client:
    """A paho-mqtt client with MQTT 3.1.1 and a queue of its received messages."""

    def __init__(self, port: int, client_id: str, *, setup: Callable[[paho.Client], None] = lambda _: None, **settings):
        self.received: queue.Queue[paho.MQTTMessage] = queue.Queue()
        self.granted: queue.Queue[list[int]] = queue.Queue()
        client = self.client = paho.Client(paho_enums.CallbackAPIVersion.VERSION2, client_id=client_id, **settings)
        setup(client)
        # Without references from paho-mqtt to this object, its sockets are closed as soon as nothing refers to it.
        received, granted = self.received, self.granted
        client.on_message = lambda _client, _data, message: received.put(message)
        client.on_subscribe = lambda _client, _data, _mid, codes, _: granted.put([code.value for code in codes])
        client.connect("127.0.0.1", port, keepalive=60)
        client.loop_start()
        wait_until(client.is_connected, what="CONNACK")

    def subscribe(self, *filters: tuple[str, int]) -> None:
        self.client.subscribe(list(filters))
        assert self.granted.get(timeout=PATIENCE_S) == [qos for _, qos in filters]

    def publish(self, topic: str, payload: str, qos: int = 1, *, retain: bool = False) -> None:
        self.client.publish(topic, payload, qos, retain).wait_for_publish(PATIENCE_S)

    def take(self) -> paho.MQTTMessage:
        return self.received.get(timeout=PATIENCE_S)

    def take_until(self, topic: str, payload: bytes) -> paho.MQTTMessage:
        """Wait for a message with this topic and payload, and return it. Others before it are skipped."""
        while True:
            message = self.take()
            if (message.topic, message.payload) == (topic, payload):
                return message

    def leave(self) -> None:
        self.client.disconnect()
        self.client.loop_stop()

    def die(self) -> None:
        """Close the connection without a DISCONNECT."""
        opened = self.client.socket()
        assert opened is not None
        self.client.loop_stop()
        opened.close()


TELEGRAF = tomllib.loads((EXAMPLES / "telegraf" / "telegraf.conf").read_text(encoding="utf-8"))
CONSUMER = TELEGRAF["inputs"]["mqtt_consumer"][0]


def telegraf(port: int) -> Client:
    """Create a client that acknowledges messages only after they were written to the output, like Telegraf."""
    settings = {"clean_session": not CONSUMER["persistent_session"], "manual_ack": True}
    consumer = Client(port, CONSUMER["client_id"], **settings)
    consumer.subscribe(*[(topic, CONSUMER["qos"]) for topic in CONSUMER["topics"]])
    return consumer


def test_the_topics_for_telegraf_have_the_levels_that_it_parses() -> None:
    """Telegraf refuses patterns of different lengths, and ignores topics with another length."""
    (parsing,) = CONSUMER["topic_parsing"]
    patterns = [*CONSUMER["topics"], *parsing.values()]
    assert {pattern.count("/") for pattern in patterns} == {4}


def test_telegraf_writes_every_reading_although_it_is_killed_between_flushes(broker: BrokerProcess) -> None:
    count = 250  # more than the window of unacknowledged messages
    publisher = Client(broker.port, "sensor")
    for number in range(count):
        if number == 100:
            consumer = telegraf(broker.port)
        publisher.publish(f"highway/A{number % 3}/telemetry", json.dumps({"value": number, "time": time.time()}))
    publisher.publish("highway/A1/control", "not asked for")
    publisher.leave()

    written: list[int] = []

    def flush(consumer: Client, size: int) -> None:
        """Take `size` messages, write them to the output, and acknowledge them."""
        batch = [consumer.take() for _ in range(size)]
        written.extend(json.loads(message.payload)["value"] for message in batch)
        for message in batch:
            consumer.client.ack(message.mid, message.qos)

    flush(consumer, 60)
    for _ in range(40):
        consumer.take()  # in the buffer of the killed process
    consumer.die()
    consumer = telegraf(broker.port)
    while len(set(written)) < count:
        flush(consumer, 1)
    consumer.leave()
    assert list(dict.fromkeys(written)) == list(range(count))


# Node-RED.


@contextlib.contextmanager
def node_red(node: str, port: int, directory: Path, flow: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run Node-RED with a flow and without its editor. Its output is in the file `log`."""
    program = CLIENTS / "node_modules" / "node-red" / "red.js"
    if not program.exists():
        pytest.skip("Node-RED is not installed: npm install in tests/clients")
    settings = ["-D", "httpAdminRoot=false", "-D", "httpNodeRoot=false", "-D", "mqttReconnectTime=100"]
    command: list[str | Path] = [node, program, *settings, "--userDir", directory, flow]
    directory.mkdir()
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(command, env={**os.environ, "MQTT_PORT": str(port)}, stdout=log)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def test_a_node_red_flow_receives_old_and_live_messages_also_after_the_broker_was_killed(
    broker: BrokerProcess, mqtt_js: str, tmp_path: Path
) -> None:
    watcher = Client(broker.port, "watcher")
    watcher.subscribe(("out/#", 2))
    watcher.publish("history/lamp", "old")
    # The flow publishes under out/# what its MQTT-in nodes receive.
    with node_red(mqtt_js, broker.port, tmp_path / "node-red", CLIENTS / "node_red.json") as process:
        watcher.take_until("out/history/lamp", b"old")
        watcher.publish("in/lamp", '{"on":true}', 2)
        message = watcher.take_until("out/lamp", b'{"on":true}')
        assert (message.qos, message.retain) == (2, False)
        watcher.die()
        broker.restart()
        watcher = Client(broker.port, "watcher")
        watcher.subscribe(("node-red/status", 1), ("out/#", 2))
        watcher.publish("history/lamp", "new")
        watcher.take_until("out/history/lamp", b"new")
        process.kill()
        assert watcher.take_until("node-red/status", b"offline").qos == 1
        watcher.leave()


def test_the_flow_of_the_example_shows_old_and_new_readings_once(
    broker: BrokerProcess, mqtt_js: str, tmp_path: Path
) -> None:
    flow = tmp_path / "flow.json"
    example = (EXAMPLES / "node-red" / "flow.json").read_text(encoding="utf-8")
    flow.write_text(example.replace('"port": "1883"', f'"port": "{broker.port}"'))
    sensor = Client(broker.port, "sensor")
    sensor.publish("highway/A1/telemetry", '{"speed_kmh": 81}')
    with node_red(mqtt_js, broker.port, tmp_path / "node-red", flow) as process:
        log = tmp_path / "node-red" / "log"

        def shown() -> list[str]:
            return re.findall(r"speed_kmh: (\d+)", log.read_text())

        def is_acknowledged() -> bool:
            session = highway("sessions", "show", "node-red-readings", "--json", "--data-dir", broker.data)
            return not json.loads(session.out)["inflight"]

        wait_until(shown, what="the old reading")
        sensor.publish("highway/A1/telemetry", '{"speed_kmh": 82}')
        sensor.leave()
        wait_until(lambda: "82" in shown() and is_acknowledged(), what="the live reading")
        broker.stop()
        broker.start()
        sensor = Client(broker.port, "sensor")
        sensor.publish("highway/A1/telemetry", '{"speed_kmh": 83}')
        wait_until(lambda: "83" in shown(), what="the reading after the reconnect")
        assert shown() == ["81", "82", "83"]
        assert "topic: 'highway/A1/telemetry'" in log.read_text()
        assert highway("sessions", "drop", "node-red-readings", "--data-dir", broker.data).code == 0
        wait_until(lambda: shown() == ["81", "82", "83"] * 2 and is_acknowledged(), what="the replay of the guide")
        process.terminate()
        process.wait()
    sensor.publish("highway/A1/telemetry", '{"speed_kmh": 84}')
    sensor.leave()
    with node_red(mqtt_js, broker.port, tmp_path / "restarted", flow):
        log = tmp_path / "restarted" / "log"
        wait_until(lambda: "84" in shown(), what="the reading that Node-RED has missed")
        assert shown() == ["84"]


OVERLAPPING = {"hall": "site/hall/#", "temperatures": "site/+/temp"}


def overlapping_flow(directory: Path) -> Path:
    """Write an MQTT 5 flow with Node-RED's default client id. Each MQTT-in node passes its messages to out/NODE."""
    server = {"broker": "127.0.0.1", "port": "${MQTT_PORT}", "protocolVersion": "5", "cleansession": True}
    flow = [{"id": "broker", "type": "mqtt-broker", **server}, {"id": "flow", "type": "tab"}]
    common = {"z": "flow", "broker": "broker", "qos": "1"}
    for name, topic_filter in OVERLAPPING.items():
        flow.append({**common, "id": name, "type": "mqtt in", "topic": topic_filter, "wires": [[f"from {name}"]]})
        flow.append({**common, "id": f"from {name}", "type": "mqtt out", "topic": f"out/{name}"})
    path = directory / "flow.json"
    path.write_text(json.dumps(flow))
    return path


@pytest.mark.parametrize("declines", [True, False])
def test_node_red_on_mqtt_5_needs_a_listener_without_identifiers_for_overlapping_filters(
    mqtt_js: str, tmp_path: Path, *, declines: bool
) -> None:
    listeners = {"local": {"subscription_identifiers": False} if declines else {}}
    with (
        SiteBroker(tmp_path, listeners) as broker,
        node_red(mqtt_js, broker.port, tmp_path / "node-red", overlapping_flow(tmp_path)),
    ):
        watcher = Client(broker.port, "watcher")
        watcher.subscribe(("out/#", 1))
        for topic in "site/hall/door", "site/yard/temp":  # each matches one filter
            watcher.publish(topic, "ready", retain=True)
            watcher.take()
        for payload in "20", "21":
            watcher.publish("site/hall/temp", payload)
        watcher.publish("site/hall/door", "last")
        passed = [
            (one.topic, one.payload) for one in takewhile(lambda one: one.payload != b"last", iter(watcher.take, None))
        ]
        watcher.leave()
    expected = [(f"out/{name}", payload) for name in OVERLAPPING for payload in (b"20", b"21")]
    assert sorted(passed) == (expected if declines else [])
    assert len(broker.lines("subscription_identifiers: false")) == (not declines)


# Home Assistant.

DISCOVERY = [("homeassistant/+/+/config", 1), ("homeassistant/+/+/+/config", 1)]
STATUS = "homeassistant/status"


def home_assistant(port: int) -> Client:
    """Create a client with the will, subscriptions and birth message of Home Assistant."""
    home = Client(port, "", setup=lambda client: client.will_set(STATUS, "offline", 1, retain=True))
    home.subscribe(*DISCOVERY)
    home.publish(STATUS, "online", retain=True)
    return home


@contextlib.contextmanager
def device(port: int, commands: queue.Queue[bytes]) -> Iterator[tuple[Sensor, Switch]]:
    """A sensor and a switch, created with the library that many devices use."""
    mqtt = Settings.MQTT(host="127.0.0.1", port=port)
    sensor = Sensor(
        Settings(
            mqtt=mqtt,
            entity=SensorInfo(name="Hall temperature", unique_id="hall-t", device_class="temperature"),
            manual_availability=True,
        )
    )
    switch = Switch(
        Settings(mqtt=mqtt, entity=SwitchInfo(name="Lamp", unique_id="lamp-1")),
        lambda _client, _data, message: commands.put(message.payload),
    )
    try:
        for entity in (sensor, switch):
            wait_until(entity.mqtt_client.is_connected, what="CONNACK")
        yield sensor, switch
    finally:
        for entity in (sensor, switch):
            entity.mqtt_client.disconnect()
            entity.mqtt_client.loop_stop()


def discovered(home: Client) -> dict[str, dict[str, Any]]:
    """Return both entities by their unique ids, as Home Assistant discovers them from retained messages."""
    found = {}
    while len(found) < 2:
        message = home.take()
        assert message.retain
        config = json.loads(message.payload)
        found[config["unique_id"]] = {**config, "config_topic": message.topic}
    return found


def subscriptions_of_clients(broker: BrokerProcess) -> list[int]:
    """Return how many subscriptions each connected client has, in ascending order."""
    sessions = request(broker.data / "admin.sock", "/api/v1/sessions").json()
    return sorted(session["subscriptions"] for session in sessions if session["online"])


def test_home_assistant_finds_its_devices_again_after_the_broker_was_killed(broker: BrokerProcess) -> None:
    commands: queue.Queue[bytes] = queue.Queue()
    with device(broker.port, commands) as (sensor, switch):
        sensor.set_availability(True)
        switch.write_config().wait_for_publish(PATIENCE_S)
        watch = Client(broker.port, "watch")
        watch.subscribe((sensor.config_topic, 1), (sensor.availability_topic, 1))
        watch.take_until(sensor.availability_topic, b"online")
        watch.leave()
        broker.restart()
        # Only the broker knows: the library may not have noticed the kill yet, and subscribes after it has connected.
        wait_until(lambda: subscriptions_of_clients(broker) == [0, 1], what="the device's reconnection")

        home = home_assistant(broker.port)
        found = discovered(home)
        assert found["hall-t"]["config_topic"] == "homeassistant/sensor/Hall-temperature/config"
        lamp, hall = found["lamp-1"], found["hall-t"]
        home.subscribe((hall["state_topic"], 1), (hall["availability_topic"], 1), (lamp["state_topic"], 1))
        home.take_until(hall["availability_topic"], b"online")  # the device reconnected before its will was due
        sensor.set_state(21.5)
        home.take_until(hall["state_topic"], b"21.5")
        sensor.set_availability(True)
        home.take_until(hall["availability_topic"], b"online")
        home.publish(lamp["command_topic"], "ON")
        assert commands.get(timeout=PATIENCE_S) == b"ON"
        switch.on()
        home.take_until(lamp["state_topic"], b"ON")

        dying = sensor.mqtt_client.socket()
        assert dying is not None
        sensor.mqtt_client.loop_stop()
        dying.close()
        home.take_until(hall["availability_topic"], b"offline")
        switch.delete()  # publishes an empty retained message
        assert home.take_until(lamp["config_topic"], b"").retain is False
        home.die()

    late = Client(broker.port, "late")
    late.subscribe((STATUS, 1), *DISCOVERY)
    got = [late.take() for _ in range(2)]
    late.publish("homeassistant/end/of/config", "end")
    assert late.take().payload == b"end", "the deleted entity is still discovered"
    late.leave()
    assert {(message.topic, message.payload) for message in got} >= {(STATUS, b"offline")}
    assert {message.topic for message in got} == {STATUS, hall["config_topic"]}


def test_devices_receive_the_birth_message_of_home_assistant(broker: BrokerProcess) -> None:
    gadget = Client(broker.port, "gadget")
    gadget.subscribe((STATUS, 1))
    home = home_assistant(broker.port)
    born = gadget.take()
    assert (born.topic, born.payload, born.qos, born.retain) == (STATUS, b"online", 1, False)
    home.die()
    assert gadget.take().payload == b"offline"
    gadget.leave()
