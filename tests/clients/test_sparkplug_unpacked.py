"""A real edge node of Sparkplug B, from its birth to the notification of its death."""

import json
import subprocess
import time

import pytest
import yaml

from tests.clients.conftest import CLIENTS
from tests.harness.broker_process import wait_until
from tests.harness.guides import ROOT, blocks, section
from tests.harness.http import ask
from tests.sinks.conftest import secret_file, web  # noqa: F401  a fixture
from tests.sinks.unpack.conftest import new_broker, stored, unpacked  # noqa: F401  a fixture

PUMP = "plant/hall/press/pump"
TYPES = {
    "a": "Int8",
    "b": "Int16",
    "c": "Int32",
    "d": "Int64",
    "e": "UInt32",
    "Inputs/Pressure": "Float",
    "g": "Double",
}
VALUES = dict(zip(TYPES, (-128, -300, -70_000, -5_000_000_000, 4_000_000_000, 2.3, 0.1), strict=True))


class EdgeNode:
    def __init__(self, process):
        self.process, self.aliases = process, {}

    def wait_until_connected(self):
        assert self.process.stdout.readline() == "connected\n"

    def call(self, *words):
        print(json.dumps(words), file=self.process.stdin, flush=True)

    def birth(self, names, time_ms):
        self.aliases = {name: alias for alias, name in enumerate(names, 1)}
        metrics = [
            {"name": name, "alias": alias, "type": TYPES[name], "value": 0} for name, alias in self.aliases.items()
        ]
        self.call("publishNodeBirth", {"timestamp": time_ms, "metrics": []})
        self.call("publishDeviceBirth", "pump", {"timestamp": time_ms, "metrics": metrics})

    def data(self, values, time_ms, **keys):
        metrics = [
            {"alias": self.aliases[name], "type": TYPES[name], "value": one, **keys} for name, one in values.items()
        ]
        self.call("publishDeviceData", "pump", {"timestamp": time_ms, "metrics": metrics})


def test_the_values_of_an_edge_node_are_shown_and_its_death_reaches_a_person(new_broker, web, tmp_path):  # noqa: F811
    if not (CLIENTS / "node_modules" / "sparkplug-client").is_dir():
        pytest.skip("sparkplug-client is not installed: npm install in tests/clients")
    (example,) = blocks(section((ROOT / "docs" / "devices.md").read_text("utf-8"), "Sparkplug B"), "yaml")
    settings = yaml.safe_load(example)
    settings["topics"][1] |= {"log": "plant"}
    settings["topics"][1]["fields"]["pressure"]["alarm"] = {"above": 5}
    del settings["topics"][1]["fields"]["online"]["alarm"]["for"]
    notify = {"urls": secret_file(tmp_path / "urls", f"json://{web.address}/"), "pause": "100ms"}
    settings["sinks"]["phone"] = {"topics": ["$highway/alarms/#"], "notify": notify}
    broker = new_broker(**settings)
    start_ms = int(time.time() * 1000) + 30_000  # the node's clock is ahead, which must not make its death late

    def wait_for(reading):
        wait_until(lambda: stored(broker, ["plant"], PUMP)[PUMP][-1:] == [reading], every=0.05, what=str(reading))

    command = ["node", str(CLIENTS / "sparkplug_script.js"), str(broker.port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        node = EdgeNode(process)
        node.wait_until_connected()
        for time_ms, names in (start_ms, TYPES), (start_ms + 10, reversed(TYPES)):
            node.birth(names, time_ms)
            node.data(VALUES, time_ms + 1)
            wait_for(VALUES | {"time": time_ms + 1})
        node.data({"Inputs/Pressure": 9.9}, start_ms + 20, isHistorical=True, timestamp=start_ms - 3_600_000)
        wait_for({"Inputs/Pressure": 9.9, "time": start_ms - 3_600_000})

        broker.restart()
        node.wait_until_connected()
        node.data({"Inputs/Pressure": 3.1}, start_ms + 30)
        wait_for({"Inputs/Pressure": 3.1, "time": start_ms + 30})
        node.birth(TYPES, start_ms + 40)
        node.data({"Inputs/Pressure": 4.7}, start_ms + 50)
        wait_for({"Inputs/Pressure": 4.7, "time": start_ms + 50})
        wait_until(lambda: not ask(broker, "alarms")["total"])
        (row,) = (one for one in ask(broker, "sensors")["sensors"] if one["topic"] == PUMP)
        assert {value["field"]: value["value"] for value in row["values"]} == {"pressure": 4.7, "online": True}

        sent = len(web.taken)
        process.kill()  # a power cut
    wait_for({"online": False})
    wait_until(lambda: any(f"{PUMP}: online" in json.loads(one.body)["message"] for one in web.taken[sent:]))
    wait_until(lambda: ask(broker, "alarms")["total"] == 2)
    assert not any(b"pressure" in one.body for one in web.taken)
    assert unpacked(broker, "plant").items() >= {"skipped": 0, "unconverted": 0, "sequence_gaps": 0}.items()
