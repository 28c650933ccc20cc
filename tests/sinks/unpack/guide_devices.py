"""The traffic of the devices in docs/devices.md, with invented values. `NOW` in a payload stands for the current time."""

import json
from dataclasses import dataclass, field
from datetime import UTC, datetime

import cbor2
import msgpack

from tests.harness.raw_client import RawClient
from tests.harness.sparkplug import BOOLEAN, FLOAT, metric, payload

TAGS_TOPIC = "ie/d/j/simatic/v1/s7c1/dp/r/press/default"
REBIRTH = payload(metric("Node Control/Rebirth", BOOLEAN, True))
PRESSURE = payload(metric("Inputs/Pressure", FLOAT, 2.3))


@dataclass
class Device:
    minutes: int  # between two readings
    readings: dict
    shown: dict  # the values on the Sensors page, by topic
    alarms: list  # the topics that report its death
    boot: dict = field(default_factory=dict)
    chatter: dict = field(default_factory=dict)  # commands, status messages and foreign sensors
    last_words: dict = field(default_factory=dict)
    will: tuple | None = None

    def connect(self, site):
        self.site = site
        self.client = RawClient(site.running.port)
        self.client.login(f"device{DEVICES.index(self)}", keep_alive=0, will=self.will and (*self.will, 1, False))
        self.send(self.boot)

    def send(self, messages):
        now = datetime.fromtimestamp(self.site.core.clock.now_ms() / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%f000Z")
        for topic, content in messages.items():
            encoded = content if isinstance(content, bytes) else json.dumps(content).replace("NOW", now).encode()
            self.client.publish(topic, encoded)


def discovery(name):
    return {f"homeassistant/sensor/{name}/{kind}/config": {"name": kind} for kind in ("temperature", "signal")}


def tag(number, value, quality=3):
    return {TAGS_TOPIC: {"seq": 1, "vals": [{"id": str(number), "val": value, "qc": quality, "ts": "NOW"}]}}


def kepware_tag(name, value, *, is_good=True):
    return {"iotgateway": {"values": [{"id": f"Line.Press.{name}", "v": value, "q": is_good, "t": "NOW"}]}}


DEVICES = [
    Device(
        8,
        {"tele/shed/SENSOR": {"Time": "2026-12-18T06:00:00", "AM2301": {"Temperature": 4.5}, "TempUnit": "C"}},
        shown={"tele/shed/SENSOR": {"temp": 4.5}},
        alarms=["tele/shed/SENSOR"],
        boot={"tele/shed/LWT": b"Online", "tasmota/discovery/A1/config": {"t": "shed"}, "cmnd/shed/POWER": b""},
        chatter={"cmnd/shed/POWER": b"ON", "stat/shed/RESULT": {"POWER": "ON"}, "tele/shed/STATE": {"Heap": 25}},
        will=("tele/shed/LWT", b"Offline"),
    ),
    Device(
        120,
        {"tele/zbbridge/SENSOR": {"ZbReceived": {"0x1A2B": {"Device": "0x1A2B", "Temperature": 19.5}}}},
        shown={"zigbee/0x1A2B": {"temp": 19.5}},
        alarms=["zigbee/0x1A2B", "tele/zbbridge/LWT"],
        boot={"tele/zbbridge/LWT": b"Online", "tele/zbbridge/SENSOR": {"ZbInfo": {"0x1A2B": {"Reachable": True}}}},
        chatter={"tele/zbbridge/SENSOR": {"ZbReceived": {"0x1A2B": {"BatteryPercentage": 90}}}},
        will=("tele/zbbridge/LWT", b"Offline"),
    ),
    Device(
        60,
        {"zigbee2mqtt/hall": {"battery": 80, "temperature": 20.5}},
        shown={"zigbee2mqtt/hall": {"temperature": 20.5, "battery": 80}},
        alarms=["zigbee2mqtt/hall/availability", "zigbee2mqtt/bridge/state"],
        boot={
            "zigbee2mqtt/bridge/state": {"state": "online"},
            "zigbee2mqtt/bridge/devices": [{"friendly_name": "hall"}],
            "zigbee2mqtt/hall/availability": {"state": "online"},
            "zigbee2mqtt/hall": {"battery": None, "temperature": 20.5},
            **discovery("hall"),
        },
        chatter={"zigbee2mqtt/lamp/set": {"state": "ON"}, "zigbee2mqtt/lamp": {"state": "ON"}},
        last_words={"zigbee2mqtt/hall/availability": {"state": "offline"}},
        will=("zigbee2mqtt/bridge/state", b"offline"),  # as version 1 writes it
    ),
    Device(
        4,
        {"attic/sensor/temperature/state": b"11.5"},
        shown={"attic/sensor/temperature/state": {"temp": 11.5}},
        alarms=["attic/sensor/temperature/state"],
        boot={"attic/status": b"online", "attic/sensor/temperature/state": b"nan", **discovery("attic")},
        chatter={"attic/debug": b"[D][sensor]: sending", "attic/switch/fan/command": b"ON"},
        will=("attic/status", b"offline"),
    ),
    Device(
        360,
        {"shellyplus1pm-a1/status/switch:0": {"id": 0, "output": True, "apower": 8.5}},
        shown={"shellyplus1pm-a1/status/switch:0": {"power": 8.5, "output": True}},
        alarms=["shellyplus1pm-a1/online"],
        boot={"shellyplus1pm-a1/online": b"true", "shellyplus1pm-a1/status/sys": {"uptime": 2}},
        chatter={"shellyplus1pm-a1/command/switch:0": b"on", "shellyplus1pm-a1/events/rpc": {"method": "NotifyStatus"}},
        will=("shellyplus1pm-a1/online", b"false"),
    ),
    Device(
        4,
        {"rtl_433/pi/events": {"model": "Acurite-Tower", "id": 1234, "temperature_C": -20.5}},
        shown={"radio/pi/Acurite-Tower/1234": {"temp": -20.5}},
        alarms=["radio/pi/Acurite-Tower/1234"],
        boot={"rtl_433/pi/events": {"model": "Doorbell"}},
        chatter={"rtl_433/pi/events": {"model": "Car", "type": "TPMS", "id": "0a1b", "temperature_C": 31}},
    ),
    Device(
        60,
        {
            "v3/farm@ttn/devices/well/up": {
                "received_at": "NOW",
                "uplink_message": {"decoded_payload": {"temperature": 6.5}},
            }
        },
        shown={"v3/farm@ttn/devices/well/up": {"temp": 6.5}},
        alarms=["v3/farm@ttn/devices/well/up"],
        boot={"v3/farm@ttn/devices/well/join": {"join_accept": {}}},
        chatter={
            "v3/farm@ttn/devices/well/up": {"received_at": "NOW", "uplink_message": {}},
            "v3/farm@ttn/devices/well/down/push": {"downlinks": []},
        },
    ),
    Device(
        60,
        {"application/1f/device/0a/event/up": {"time": "NOW", "object": {"temperature": 7.5}}},
        shown={"application/1f/device/0a/event/up": {"temp": 7.5}},
        alarms=["application/1f/device/0a/event/up"],
        boot={"application/1f/device/0a/event/join": {"time": "NOW"}},
        chatter={"application/1f/device/0a/event/status": {"margin": 7}, "application/1f/device/0a/command/down": {}},
    ),
    Device(
        4,
        tag(103, 212.5),
        shown={"plc/103": {"val": 212.5, "qc": 3}, "plc/101": {"val": True, "qc": 3}},
        alarms=[TAGS_TOPIC, "plc/103"],
        boot={"ie/m/j/simatic/v1/s7c1/dp": {"connections": []}, **tag(101, True)},
        chatter={"ie/d/j/simatic/v1/s7c1/dp/w/press": {"vals": [{"id": "101", "val": False}]}},
        last_words=tag(103, 0, quality=0),
    ),
    Device(
        4,
        {"telegraf/pi/cpu": b"cpu,cpu=cpu0,host=pi usage_idle=97.5\n"},
        shown={"hosts/pi/cpu/cpu0": {"idle": 97.5}},
        alarms=["hosts/pi/cpu/cpu0"],
        chatter={"telegraf/pi/mem": b"mem,host=pi used=5i\n"},
    ),
    Device(
        60,
        {"spBv1.0/hall/DDATA/press/pump": PRESSURE},
        shown={"plant/hall/press/pump": {"pressure": 2.3, "online": True}},
        alarms=["plant/hall/press", "plant/hall/press/pump"],
        boot={"spBv1.0/hall/NBIRTH/press": payload(bd_seq=0), "spBv1.0/hall/DBIRTH/press/pump": PRESSURE},
        chatter={
            "spBv1.0/STATE/scada": {"online": True},
            "spBv1.0/hall/NCMD/press": REBIRTH,
            "spBv1.0/hall/NBIRTH/press": payload(bd_seq=0),
            "spBv1.0/hall/DBIRTH/press/pump": PRESSURE,
        },
        will=("spBv1.0/hall/NDEATH/press", payload(bd_seq=0)),
    ),
    Device(
        60,
        {"cbor/north": cbor2.dumps({1: 87.5})},
        shown={"tanks/north": {"level": 87.5}},
        alarms=["tanks/north"],
        will=("cbor/north", b"0"),
    ),
    Device(
        60,
        {"msgpack/east": msgpack.packb({"probes": [{"id": 1, "temp": 14.2}]}, use_single_float=True)},
        shown={"silos/east/1": {"temp": 14.2}},
        alarms=["silos/east/1"],
    ),
    Device(
        60,
        {"protobuf/bed": bytes.fromhex("0d 6666fa41")},
        shown={"soil/bed": {"moisture": 31.3}},
        alarms=["soil/bed"],
        will=("protobuf/bed", b""),
    ),
    Device(
        60,
        {"station/hill": {"data": [{"at": "NOW", "temp": 17.9, "wind": 3.2, "direction": 350, "rain": 2}]}},
        shown={"station/hill": {"temp": 17.5, "wind": 3.2, "direction": 350, "rain": 0.4}},
        alarms=["station/hill"],
    ),
    Device(
        4,
        {"presses/one": {"parts": -32000}},
        shown={"presses/one": {"parts": 33536, "emergency_stop": False, "guard_open": False}},
        alarms=["presses/one"],
        boot={"presses/one": {"online": True, "faults": 2}},
        will=("presses/one", b'{"online": false}'),
    ),
    Device(
        4,
        kepware_tag("Parts", 7),
        shown={"plc/true/Line.Press.Running": {"v": True}},
        alarms=["iotgateway", "quality/Line.Press.Parts"],
        boot=kepware_tag("Running", True),
        last_words=kepware_tag("Parts", 0, is_good=False),
    ),
]
