"""Run each example of docs/devices.md with a payload in the shape of its device."""

import json
import time
from datetime import UTC, datetime

import yaml

from tests.harness import sparkplug
from tests.harness.broker_process import wait_until
from tests.harness.commands import highway
from tests.integration.test_documentation import ROOT, blocks, section
from tests.sinks.unpack.conftest import ask, publish

GUIDE = (ROOT / "docs" / "devices.md").read_text("utf-8")
THEN_MS = (int(time.time()) - 600) * 1000
THEN = datetime.fromtimestamp(THEN_MS / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.000000000Z")
BIRTH = sparkplug.payload(sparkplug.metric("Inputs/Pressure", sparkplug.FLOAT, 2.3), time=THEN_MS)
TAGS_TOPIC = "ie/d/j/simatic/v1/s7c1/dp/r/press/default"
TAGS = {"seq": 7, "vals": [{"id": "oven", "val": 212.5, "ts": "2026-12-18T05:00:00Z"}]}

# For each example in turn: the topic and the payload of the device, and the topic and the values of its sensor.
SAMPLES = [
    ("tele/shed/SENSOR", {"Time": "2026-12-18T06:00:00", "AM2301": {"Temperature": 4.5}}, None, {"temp": 4.5}),
    ("tele/zbbridge/SENSOR", {"ZbReceived": {"0x1A2B": {"Temperature": 19.5}}}, "zigbee/0x1A2B", {"temp": 19.5}),
    ("zigbee2mqtt/hall", {"battery": 80, "temperature": 20.5}, None, {"temperature": 20.5, "battery": 80}),
    ("attic/sensor/temperature/state", b"11.5", None, {"temp": 11.5}),
    (
        "shellyplus1pm-a1/status/switch:0",
        {"id": 0, "output": True, "apower": 8.5},
        None,
        {"power": 8.5, "output": True},
    ),
    ("rtl_433/pi/events", {"model": "Probe", "id": 9, "temperature_C": -20.5}, "radio/pi/Probe/9", {"temp": -20.5}),
    (
        "v3/farm@ttn/devices/well/up",
        {"received_at": THEN, "uplink_message": {"decoded_payload": {"temperature": 6.5}}},
        None,
        {"temp": 6.5},
    ),
    ("application/1f/device/0a/event/up", {"time": THEN, "object": {"temperature": 7.5}}, None, {"temp": 7.5}),
    (TAGS_TOPIC, {"vals": [{"id": "belt", "val": 1.5, "ts": THEN}]}, "plc/belt", {"val": 1.5}),
    (
        "telegraf/pi/cpu",
        b"cpu,cpu=cpu0,host=pi usage_idle=97.5 %d000000\n" % THEN_MS,
        "hosts/pi/cpu/cpu0",
        {"idle": 97.5},
    ),
    ("spBv1.0/hall/DBIRTH/press/pump", BIRTH, "plant/hall/press/pump", {"pressure": 2.3, "online": True}),
]


def test_each_example_gives_its_sensor_its_values(new_broker):
    broker = new_broker(topics=[])
    examples = blocks(GUIDE, "yaml")
    (broker.directory / "conf.d").mkdir()
    for number, example in enumerate(examples):
        (broker.directory / "conf.d" / f"{number:02}.yaml").write_text(example, "utf-8")
    assert "warning" not in broker.reload()

    def shown(topic):
        return next((one["values"] for one in ask(broker, "sensors")["sensors"] if one["topic"] == topic), [])

    for example, (source, sent, topic, expected) in zip(examples, SAMPLES, strict=True):
        publish(broker, source, sent if isinstance(sent, bytes) else json.dumps(sent).encode())
        wait_until(lambda topic=topic or source, expected=expected: len(shown(topic)) == len(expected), what=source)
        found = shown(topic or source)
        assert {value["field"]: value["value"] for value in found} == expected
        assert (found[0]["time"] == THEN_MS) == ("time_field" in yaml.safe_load(example)["topics"][-1])

    assert json.dumps(TAGS) in section(GUIDE, "A list of tags")
    publish(broker, TAGS_TOPIC, json.dumps(TAGS).encode())
    (console,) = blocks(GUIDE, "console")
    assert highway("sink", "test", "plc", "-c", broker.config).out.decode() == console.partition("\n")[2]
