"""Run all recipes of docs/devices.md in one broker, with the traffic of their devices."""

import json
import math
import re
import shutil
import time
from datetime import UTC, datetime
from functools import partial

import pytest
import yaml

from highway.broker.access.token_bucket import Rate
from tests.bridge import peers
from tests.harness import sparkplug
from tests.harness.broker_process import free_port, wait_until
from tests.harness.commands import highway
from tests.harness.guides import ROOT, Terminal, blocks, section
from tests.harness.http import ask
from tests.harness.protobuf_types import descriptor_set
from tests.harness.raw_client import RawClient, close_all
from tests.server.health.conftest import site  # noqa: F401  a fixture
from tests.sinks.mail_server import IGNORE_PGPY
from tests.sinks.unpack.conftest import publish, stored
from tests.sinks.unpack.guide_devices import DEVICES, TAGS_TOPIC

# ruff: noqa: F811  the fixture
pytestmark = [pytest.mark.slow, IGNORE_PGPY]

GUIDE = (ROOT / "docs" / "devices.md").read_text("utf-8")
TAGS = {"seq": 7, "vals": [{"id": "103", "val": 212.5, "qc": 3, "ts": "2026-12-18T05:00:00Z"}]}
STEP_MINUTES = 4


def write_recipes(folder):
    (folder / "farm.desc").write_bytes(descriptor_set({"Reading": ["float moisture", "optional uint32 battery"]}))
    (folder / "conf.d").mkdir()
    for number, recipe in enumerate(blocks(GUIDE, "yaml")):
        (folder / "conf.d" / f"{number:02}.yaml").write_text(recipe, "utf-8")


def shown(broker, member):
    rows = ask(broker, "sensors?limit=500")["sensors"]
    return {row["topic"]: {value["field"]: value[member] for value in row["values"]} for row in rows}


def cut_power(site):
    for device in DEVICES:
        device.client.reset()
    wait_until(lambda: not ask(site, "status")["clients_connected"])


def play_a_day(site):
    sinks = site.reloader.bridges.by_name.values()
    for minute in range(0, 24 * 60 + 1, STEP_MINUTES):
        site.pass_time(STEP_MINUTES * 60)
        site.call(site.core.devices.note_all_again)  # its timer doesn't follow the test's clock
        site.call(site.reloader.histories.wake)  # nor does theirs
        assert not ask(site, "devices?state=silent,alarm")["devices"]
        for device in DEVICES:
            if minute == 0:
                device.connect(site)
            if minute in (100, 420, 1000):
                device.send(device.chatter)
            if minute % device.minutes == 0:
                device.send(device.readings)
        if minute == 720:
            cut_power(site)
            site.pass_time(20)
            for device in DEVICES:
                device.connect(site)
        wait_until(lambda: site.call(lambda: not any(sink.lag_records for sink in sinks)))


@pytest.mark.weekly
def test_a_day_of_each_device_raises_no_alarm_and_each_death_is_notified(site, monkeypatch):
    monkeypatch.setattr("highway.broker.operations.broker_uptime.BREAK_S", math.inf)  # a step of the clock is no outage
    # The day passes in seconds, which the sinks would take for a steady stream that they should gather.
    monkeypatch.setattr("highway.sinks.unpack.sink._STARTS", Rate(1000, 1))
    site.callback(close_all)
    write_recipes(site.folder)
    site.start(topics=[], storage={})
    assert len(blocks(GUIDE, "yaml")) == len(DEVICES)

    play_a_day(site)
    expected = {topic: values for device in DEVICES for topic, values in device.shown.items()}
    values = shown(site, "value")
    assert {topic: values[topic] for topic in expected} == expected
    assert site.found() == []
    assert not stored(site, ["_alarms"], "$")

    for device in DEVICES:
        device.send(device.last_words)
    cut_power(site)
    site.pass_time(26 * 3600)
    dead = {topic for device in DEVICES for topic in device.alarms}

    def is_notified():
        site.call(site.health.monitor.use_entries)  # wakes the timers, which don't follow the test's clock
        return all(site.mails(f"{topic}:") or site.mails(f"{topic} ") for topic in dead)

    wait_until(is_notified, every=0.2)
    assert stored(site, ["_alarms"], "$").keys() == {f"$highway/alarms/{topic}" for topic in dead}


def test_the_recipes_use_the_timestamps_of_the_devices_and_the_preview_is_as_printed(new_broker):
    broker = new_broker(topics=[])
    write_recipes(broker.directory)
    assert "warning" not in broker.reload()
    then_ms = (int(time.time()) - 600) * 1000
    then = datetime.fromtimestamp(then_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.000000000Z")
    for device in DEVICES:
        for topic, content in device.readings.items():
            if isinstance(content, dict):
                publish(broker, topic, json.dumps(content).replace("NOW", then).encode())
    publish(broker, "telegraf/pi/cpu", b"cpu,cpu=cpu0,host=pi usage_idle=97.5 %d000000\n" % then_ms)
    pressure = sparkplug.metric("Inputs/Pressure", sparkplug.FLOAT, 2.3)
    publish(broker, "spBv1.0/hall/DBIRTH/press/pump", sparkplug.payload(pressure, time=then_ms))

    def dated():
        return {topic.split("/")[0] for topic, times in shown(broker, "time").items() if then_ms in times.values()}

    def charted():
        topics = [topic for topic in shown(broker, "time") if not topic.startswith("$")]
        charts = {topic: ask(broker, f"history?topic={topic}") for topic in topics}
        return {
            topic.split("/")[0] for topic, chart in charts.items() if any(point["time"] == then_ms for point in chart)
        }

    wait_until(lambda: charted() == {"v3", "application", "plc", "hosts", "plant", "station"}, every=0.1)
    assert dated() == {"hosts", "station"}, "only Telegraf and the data logger buffer readings"
    assert json.dumps(TAGS) in section(GUIDE, "A list of tags")
    publish(broker, TAGS_TOPIC, json.dumps(TAGS).encode())
    (console,) = blocks(GUIDE, "console")
    assert highway("sink", "test", "plc", "-c", broker.config).out.decode() == console.partition("\n")[2]


@pytest.mark.skipif(not shutil.which("protoc"), reason="protoc is not installed")
def test_the_protobuf_recipe_works_with_protoc(new_broker):
    text, broker = section(GUIDE, "Protobuf"), new_broker(topics=[])
    terminal = Terminal(broker.directory, broker.port)
    (broker.directory / "farm.proto").write_text(*blocks(text, "proto"))
    terminal.run(*blocks(text, "sh"))
    assert "warning" not in broker.reload(**yaml.safe_load(*blocks(text, "yaml")))
    terminal.run("echo 'moisture: 31.3' | protoc --encode=farm.Reading farm.proto > reading.bin")
    terminal.run("highway pub -t protobuf/bed -f reading.bin")
    wait_until(lambda: shown(broker, "value").get("soil/bed") == {"moisture": 31.3})


def test_the_bridge_to_the_things_stack_reports_no_loss_when_it_reconnects(new_broker, tmp_path):
    """Like that server, a restarted amqtt speaks only MQTT 3.1.1 and has no session."""
    text, port, topic = section(GUIDE, "The Things Stack"), free_port(), "v3/farm@ttn/devices/well/up"
    bridge = yaml.safe_load("\n".join(re.findall(r"`(\w+: [^`]+)`", text)))
    bridge |= {"addresses": [f"127.0.0.1:{port}"], "backoff": "100ms"}
    broker = new_broker(**yaml.safe_load(blocks(text, "yaml")[0]), bridges={"ttn": bridge})

    def arrives(server, temp):
        server.publish(topic, json.dumps({"uplink_message": {"decoded_payload": {"temperature": temp}}}).encode())
        return shown(broker, "value").get(topic) == {"temp": temp}

    for temp in 4, 5:
        with peers.running("amqtt", tmp_path, port), RawClient.connected(port, "server") as server:
            wait_until(partial(arrives, server, temp), every=0.2)
    assert ask(broker, "bridges/ttn")["sessions_lost"] == 0


def test_chirpstack_sensors_can_be_named_after_their_devices(new_broker):
    text = section(GUIDE, "ChirpStack")
    sink = yaml.safe_load("\n".join(re.findall(r"`(\w+: [^`]+)`", text)))
    (entry,) = yaml.safe_load(*blocks(text, "yaml"))["topics"]
    entry["topic"] = sink.pop("topic")
    broker = new_broker(topics=[entry], sinks={"lora": sink})
    uplink = {"deviceInfo": {"deviceName": "Barn"}, "object": {"temperature": 7.5}}
    publish(broker, "application/1f/device/0a/event/up", json.dumps(uplink).encode())
    wait_until(lambda: shown(broker, "value").get("lora/Barn") == {"temp": 7.5})
