"""`pub` and `sub` obey the limits that a broker announces, and report its refusals."""

import json
import time

import pytest

from highway.cli.clients.mqtt_client import CommandClient, ConnectOptions
from highway.cli.console.exits import CommandError, Exit
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import highway
from tests.harness.fake_broker import FakeBroker


def at(broker):
    return ConnectOptions("127.0.0.1", broker.port, None, None, None)


@pytest.mark.slow
def test_pub_stays_within_the_receive_maximum(tmp_path):
    topics = [{"topic": "a", "log": "a", "durability": "SAFE"}]
    with BrokerProcess(tmp_path, topics=topics, limits={"receive_maximum": 5}) as broker:
        for qos in 1, 2:
            ran = highway("pub", "-p", broker.port, "-t", "a", "-q", qos, "-l", stdin=b"line\n" * 120)
            assert (ran.code, ran.err) == (0, "")
    assert len(highway("export", "jsonl", "a", "--data-dir", broker.data).out.splitlines()) == 240


@pytest.mark.slow
def test_the_time_out_applies_to_each_acknowledgement():
    with FakeBroker(lambda _: time.sleep(0.1) or 0) as broker, CommandClient(at(broker), timeout_s=2) as client:
        for _ in range(25):
            client.publish("a", b"", 1, retain=False)
        client.settle()


def test_a_missing_acknowledgement_times_out():
    with FakeBroker(lambda _: None) as broker, CommandClient(at(broker)) as client:
        client._timeout_s = 0.05
        client.publish("a", b"", 1, retain=False)
        with pytest.raises(CommandError, match="no answer"):
            client.settle()


@pytest.mark.slow
def test_an_idle_client_pings_within_a_short_keep_alive(monkeypatch):
    with FakeBroker(server_keep_alive=1) as broker, CommandClient(at(broker)) as client:
        waits_s, loop = [], client._client.loop
        monkeypatch.setattr(client._client, "loop", lambda wait_s: waits_s.append(wait_s) or loop(wait_s))
        while not broker.pings:
            assert list(client.messages(0.6)) == []
    assert max(waits_s) < 0.5, "a broker tolerates half a keep alive of delay"


def test_a_refused_line_is_reported_once_before_the_input_ends_and_the_others_are_sent():
    with FakeBroker(lambda payload: 0x87 if payload == b"no" else 0, receive_maximum=1) as broker:
        ran = highway("pub", "-p", broker.port, "-t", "a", "-l", stdin=b"no\nno\n1\n2\n3\n")
    assert (ran.code, broker.received) == (Exit.REFUSED, [b"no", b"no", b"1", b"2", b"3"])
    assert ran.err.count("refused a line: Not authorized") == 1


@pytest.mark.slow
def test_a_refusal_at_qos_2_is_reported_and_frees_its_place_in_the_window(tmp_path):
    """This fails if paho changes the private methods that `PahoClient` relies on."""
    auth = {"anonymous": True, "acl": [{"allow": "publish", "topic": "open"}]}
    with BrokerProcess(tmp_path, auth=auth, limits={"receive_maximum": 2}) as broker:
        ran = highway("pub", "-p", broker.port, "-t", "valve", "-q", 2, "-m", "close")
        assert (ran.code, "refused to publish to valve: Not authorized" in ran.err) == (Exit.REFUSED, True)
        with CommandClient(at(broker)) as client:
            for _ in range(150):  # more than paho's own window
                client.publish("valve", b"refused", 2, retain=False)
            client.publish("open", b"stored", 2, retain=False)
            client.settle()
        assert client.refusal == "Not authorized"
    exported = highway("export", "jsonl", "other", "--data-dir", broker.data).out
    assert [json.loads(line)["payload"] for line in exported.splitlines()] == ["stored"]


def test_a_listener_with_port_0_needs_the_option_for_the_port(tmp_path):
    (tmp_path / "site.yaml").write_text("listeners: {local: {port: 0}}")
    ran = highway("pub", "-c", tmp_path / "site.yaml", "-t", "a", "-m", "1")
    assert (ran.code, "add -p" in ran.err) == (Exit.USAGE, True)
