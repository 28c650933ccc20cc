"""Devices, history and queries in a cluster."""

import json
import time
from contextlib import ExitStack

from highway.broker.extensions.bridge_properties import Trail
from highway.mqtt import V5, encode_publish
from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.commands import highway
from tests.harness.http import ask, request
from tests.harness.publisher import publish_all
from tests.harness.raw_client5 import RawClient5


def test_a_node_answers_for_the_sensors_of_another(server, tmp_path):
    storage = {"engine": "jetstream", "servers": [server.url], "replicas": 1}
    for name in ("one", "two"):
        (tmp_path / name).mkdir()

    def get(path):
        return request(two.data / "admin.sock", f"/api/v1/{path}").json()

    with (
        BrokerProcess(tmp_path / "one", storage=storage) as one,
        BrokerProcess(tmp_path / "two", storage=storage) as two,
    ):
        publish_all(one.port, "road/1", [b"1", b"2"])
        wait_until(lambda: [point["value"] for point in get("history?topic=road/1&aggregate=mean")] == [1.5])
        wait_until(lambda: [row["topic"] for row in get("devices")["devices"]] == ["road/1"])
        assert [value["value"] for row in get("sensors")["sensors"] for value in row["values"]] == [2]
        ran = highway("query", "select avg(value) as mean from readings", "--format", "csv", "-c", two.config)
        assert ran.out == b"mean\n1.5\n", ran.err


def test_each_node_knows_the_client_of_a_sensor_that_has_moved_and_can_forget_it_for_all(new_node):
    one, two = new_node().start(), new_node().start()

    def row(node, name):
        return next(iter(ask(node, f"devices?search={name}")["devices"]), {})

    with one.client("pump", clean=False) as pump:
        pump.subscribe(("plant/commands", 1))
        pump.publish("plant/pressure", b"1")
        pump.disconnect()
    with two.client("pump", clean=False) as pump:
        for node in (one, two):
            wait_until(lambda node=node: row(node, "pressure"))
            assert row(node, "pressure").items() >= {"client": "pump", "online": True}.items()
        assert two.run("ban", "client", "pump").code == 0
        pump.expect_closed()
    publish_all(two.port, "plant/commands", [b"stop"])
    found = row(one, "pressure")
    assert found.items() >= {"state": "refused", "online": False, "waiting": 1}.items()
    assert "banned" in found["refusal"]["reason"]

    forgotten = request(one.data / "admin.sock", "/api/v1/devices?topic=plant/pressure&client=pump", method="DELETE")
    assert forgotten.json() == {"deleted": 2}
    assert [row(node, text) for node in (one, two) for text in ("pressure", "banned")] == [{}] * 4


def test_one_node_sends_each_alarm_and_another_one_goes_on(new_node):
    topics = [{"topic": "plant/#", "log": "plant", "silent_after": "1s"}]
    one, two = new_node(topics=topics).start(), new_node(topics=topics).start()

    def next_state(pager):
        return json.loads(pager.message().payload)["state"]

    with one.client("pager", clean=False) as pager:
        pager.subscribe(("$highway/alarms/#", 1))
        publish_all(two.port, "plant/pressure", [b"1"])
        assert next_state(pager) == "silent"
        pager.disconnect()
    one.stop()
    three = new_node(topics=topics).start()
    two.stop()
    with three.client("pager", clean=False) as pager:
        publish_all(three.port, "plant/pressure", [b"2"])
        assert [next_state(pager), next_state(pager)] == ["ok", "silent"]


def test_one_node_checks_the_values_and_all_know_the_open_alarms(new_node):
    def topics(**keys):
        return [{"topic": "plant/#", "log": "plant", "silent_after": "1d", "fields": {"value": keys}}]

    def next_change(pager):
        alarm = json.loads(pager.message().payload)
        return alarm["state"], alarm["value"]

    def open_at(node):
        return [alarm["value"] for row in ask(node, "devices")["devices"] for alarm in row["alarms"]]

    one, two = (
        new_node(topics=topics(alarm={"above": 50})).start(),
        new_node(topics=topics(alarm={"above": 50})).start(),
    )
    with one.client("pager", clean=False) as pager:
        pager.subscribe(("$highway/alarms/#", 1))
        publish_all(two.port, "plant/pressure", [b"20"])
        # The node in charge learns of this rule only after the next message.
        two.reload(topics=topics(alarm={"above": 10}))
        publish_all(two.port, "plant/pressure", [b"21", b"22"])
        assert next_change(pager) == ("above", 21)
        pager.disconnect()
    wait_until(lambda: open_at(one) == open_at(two) == [21])
    for node in (one, two):
        (row,) = ask(node, "sensors")["sensors"]
        assert (row["state"], row["alarms"][0]["limit"]) == ("alarm", 10)
    one.stop()
    with two.client("pager", clean=False) as pager:
        publish_all(two.port, "plant/pressure", [b"23", b"1"])
        assert next_change(pager) == ("ok", 1)


def test_a_door_alarms_by_the_clock_at_whichever_node_its_gateway_is(new_node):
    door = {"type": "text", "alarm": {"equals": "open", "for": "1s"}}
    topics = [{"topic": "door/+", "only_changes": True, "fields": {"value": door}}]
    one, two = new_node(topics=topics).start(), new_node(topics=topics).start()
    with ExitStack() as stack:
        pager = stack.enter_context(one.client("pager"))
        pager.subscribe(("$highway/alarms/#", 1))
        for name, node in {"away": two, "one": one, "two": two}.items():
            gateway = stack.enter_context(
                RawClient5.connected(node.port, name, user_property=[("bridge", "2"), ("bridge", "3")])
            )
            trail = Trail(1, time.time_ns() // 1_000_000).encode()
            gateway.send(encode_publish(V5, f"door/{name}".encode(), b"open", qos=0, properties=trail))
            if name == "away":
                gateway.disconnect()
        assert {json.loads(pager.message().payload)["topic"] for _ in range(2)} == {"door/one", "door/two"}
    wait_until(lambda: ask(one, "devices?topic=door/away")["devices"])  # it reads what the other node has stored
    assert [row["state"] for row in ask(one, "devices?topic=door/away")["devices"]] == ["ok"]
