"""Run the recipes of docs/routing.md. tests/examples/test_transform.py runs its program."""

import re
import shutil

import pytest
import yaml
from argon2 import PasswordHasher

from tests.harness import packets5
from tests.harness.broker_process import BrokerProcess, free_port
from tests.harness.guides import ROOT, Terminal, blocks, section, table_rows
from tests.harness.raw_client5 import RawClient5

PAGE = (ROOT / "docs/routing.md").read_text("utf-8")
SINKS, BRIDGES = blocks(section(PAGE, "Republish on other topics"), "yaml")
PUMP = {"username": "pump-1", "password": b"secret"}


def code_in(cell):
    """Return the first text in code font."""
    return re.findall(r"`(.+?)`", cell)[0]


def subscriber(broker, topic_filter, **login):
    client = RawClient5.connected(broker.port, "subscriber", **login)
    assert client.subscribe((topic_filter, 0)) == [0]
    return client


@pytest.fixture
def logins(tmp_path):
    passwords = tmp_path / "passwords"
    passwords.touch(0o600)
    passwords.write_text(f"pump-1:{PasswordHasher(1, 8, 1).hash('secret')}\n")
    return {"password_file": str(passwords)}


def test_the_sinks_republish_the_messages_of_the_table(tmp_path):
    rows = table_rows(PAGE, "message")
    settings = yaml.safe_load(SINKS)
    assert len(rows) == len(settings["sinks"])
    with BrokerProcess(tmp_path, **settings) as broker:
        app, device = subscriber(broker, "#"), broker.client("device")
        for sent, republished in rows:
            topic, payload = code_in(sent).split(" ", 1)
            device.publish(topic, payload.encode())
            received = [f"{message.topic} {message.payload.decode()}" for message in app.messages(2)]
            assert received == [code_in(sent), code_in(republished)]


def test_a_bridge_to_its_own_broker_republishes_the_latest_message_even_of_a_gateway(tmp_path):
    broker = BrokerProcess(tmp_path)
    broker.write_config(yaml.safe_load(BRIDGES.replace("1883", str(broker.port))))
    with broker:
        app, gateway = subscriber(broker, "slow/#"), RawClient5.connected(broker.port, "gateway")
        burst = [packets5.publish("meters/1", b"%d" % number, user_property=("hops", "1")) for number in range(100)]
        gateway.send(b"".join(burst))
        received = [app.message()]
        while received[-1].payload != b"99":
            received.append(app.message())
        assert {message.topic for message in received} == {"slow/meters/1"}
        assert len(received) <= 2  # an interval may end within the burst


def test_the_access_rule_refuses_another_users_topic(tmp_path, logins):
    (_, setting, topic), _ = table_rows(PAGE, "the publishers")
    with BrokerProcess(tmp_path, auth=logins | {"acl": [yaml.safe_load(code_in(setting))]}) as broker:
        pump = RawClient5.connected(broker.port, "pump-2", **PUMP)
        assert pump.publish(code_in(topic), b"on") < 0x80
        assert pump.publish(code_in(topic).replace("pump-1", "pump-2"), b"on") == 0x87


def test_the_listener_puts_the_user_name_before_every_topic(tmp_path, logins):
    _, (_, setting, topic) = table_rows(PAGE, "the publishers")
    broker, port = BrokerProcess(tmp_path), free_port()
    listeners = {
        "local": {"bind": "127.0.0.1", "port": broker.port},
        "devices": {"bind": "127.0.0.1", "port": port, **yaml.safe_load(code_in(setting))},
    }
    broker.write_config({"listeners": listeners, "auth": logins})
    with broker:
        app, pump = subscriber(broker, "#", **PUMP), RawClient5.connected(port, "pump-2", **PUMP)
        pump.publish("status", b"on")
        pump.publish("from/pump-2/status", b"on")
        assert [message.topic for message in app.messages(2)] == [code_in(topic), "from/pump-1/from/pump-2/status"]


@pytest.mark.skipif(not shutil.which("mosquitto_sub"), reason="mosquitto_sub is not installed")
def test_a_client_that_never_subscribes_gets_the_messages_of_a_subscription_made_for_it(tmp_path, logins):
    command = code_in(table_rows(PAGE, "situation")[-1][1])
    for placeholder, value in {"ID": "valve", "USER": "pump-1", "SECRET": "secret", "FILTER": "commands/valve"}.items():
        command = command.replace(placeholder, value)
    with BrokerProcess(tmp_path, auth=logins) as broker:
        Terminal(tmp_path, broker.port).run(command)
        broker.client("backend", **PUMP).publish("commands/valve", b"open")
        assert broker.client("valve", clean=False, **PUMP).message().payload == b"open"
