"""The steps of docs/metered-links.md, with real brokers and the shipped `gateway.yaml`."""

import json
import re
import shlex
import time

import pytest
import yaml

from tests.harness import http
from tests.harness.broker_process import ROOT, BrokerProcess, wait_until
from tests.harness.commands import highway
from tests.harness.guides import blocks, commands_of
from tests.harness.timing import PATIENCE_S

pytestmark = pytest.mark.slow
GUIDE = (ROOT / "docs" / "metered-links.md").read_text("utf-8")
APPLY, SUBSCRIBE, PUBLISH, SHOW, FETCH = map(commands_of, blocks(GUIDE, "console"))


class Guide:
    """Both brokers, set up as `text` says."""

    def __init__(self, centre, gateway, text):
        self.centre, self.gateway = centre, gateway
        rules, bridges, doors = map(yaml.safe_load, blocks(text, "yaml"))
        centre.write_config(rules)
        centre.start()
        self.settings = yaml.safe_load((ROOT / "config" / "gateway.yaml").read_text("utf-8"))
        self.bridge = self.settings["bridges"]["central"]
        del self.settings["data_dir"], self.settings["listeners"], self.bridge["tls"]
        here = {"addresses": [f"127.0.0.1:{centre.port}"]}
        self.bridge |= here
        gateway.write_config(self.settings)
        gateway.start()
        self.bridge |= bridges["bridges"]["central"] | here
        self.settings["topics"][:0] = doors["topics"]
        assert "warning" not in self.run(APPLY)
        wait_until(lambda: ask(gateway, "bridges/central")["state"] == "connected", every=0.05)

    def run(self, commands):
        """Save the gateway's file, run `highway` commands there, and return their output."""
        self.gateway.write_config(self.settings)
        output = ""
        for command, _ in commands:
            words = shlex.split(command.removeprefix("sudo highway"))
            code, out, err = highway(*words, *["-c"] * ("check" not in words), self.gateway.config)
            assert code == 0, err
            output += f"{out.decode()}{err}"
        return output


def ask(broker, path):
    return http.request(broker.data / "admin.sock", f"/api/v1/{path}").json()


@pytest.fixture
def brokers(tmp_path_factory):
    both = [BrokerProcess(tmp_path_factory.mktemp(name)) for name in ("centre", "gateway")]
    yield both
    for broker in both:
        if broker.process is not None:
            broker.kill()


def test_the_commands_do_what_the_guide_says(brokers):
    guide = Guide(*brokers, GUIDE.replace("send_interval: 5m", "send_interval: 1d"))
    ((subscribe, _),) = SUBSCRIBE
    expected = blocks(GUIDE, "text")[0].splitlines()
    with guide.gateway.client("sensor") as sensor, guide.centre.client("office") as office:
        office.subscribe((shlex.split(subscribe)[-1], 0))
        for command, _ in PUBLISH:
            *_, topic, _, payload = shlex.split(command)
            sensor.publish(topic, payload.encode())
        assert office.message().payload.decode() == expected[0]
        guide.run(APPLY)  # a reload ends the round, even if it changes nothing
        assert {one.payload.decode() for one in office.messages(2)} == set(expected[1:])
        assert re.search(r"^thinned +1$", guide.run(SHOW), re.MULTILINE)

        guide.bridge["topics"][1]["send"] = "all"
        guide.run(FETCH)
        assert office.message().payload == b"340"

        sensor.publish("plant/level", b"before the removal")
        del guide.settings["bridges"]
        guide.run(APPLY)
        assert office.message().payload == b"before the removal"
    guide.gateway.stop()
    assert guide.gateway.lines("ERROR|unsent") == []


def test_a_freezer_and_a_door_raise_only_true_alarms(brokers):
    minute_s = 0.6
    guide = Guide(*brokers, re.sub(r": (\d+)m\b", lambda found: f": {round(int(found[1]) * minute_s)}s", GUIDE))
    with guide.gateway.client("sensor") as sensor, guide.centre.client("office") as office:
        office.subscribe(("$highway/alarms/#", 0))
        sensor.publish("plant/cold/dead", b'{"temp": -18}')
        sensor.publish("plant/door/stuck", b"open")
        deadline = time.monotonic() + PATIENCE_S
        while "cold/dead" not in json.dumps(ask(guide.centre, "alarms")):
            assert time.monotonic() < deadline
            sensor.publish("plant/cold/good", b'{"temp": -18}')
            sensor.publish("plant/cold/warm", b'{"temp": -3}')
            for state in (b"open", b"closed"):
                sensor.publish("plant/door/used", state)
                time.sleep(minute_s)  # the pace of the sensors
            assert ask(guide.gateway, "status")["attention"] == []
        alarms = {one.topic.rpartition("/")[2]: json.loads(one.payload)["state"] for one in office.messages(3)}
    assert alarms == {"stuck": "equals", "warm": "above", "dead": "silent"}
