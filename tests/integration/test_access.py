"""Access rules from the configuration file apply to clients."""

from collections.abc import Iterator

import pytest

from tests.harness import packets
from tests.harness.broker_process import BrokerProcess
from tests.harness.commands import highway
from tests.harness.raw_client import RawClient

ACL = [
    {"allow": ["publish", "subscribe", "replay", "fetch"], "client": "ops", "topic": "#"},
    {"allow": "subscribe", "topic": "weather/+/me"},
    {"allow": "subscribe", "topic": "dev/%c/#"},
    {"allow": "publish", "topic": "dev/%u/+"},
]


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    auth = {"anonymous": True, "acl": ACL}
    topics = [{"topic": "#", "log": "all", "durability": "SAFE"}]
    with BrokerProcess(tmp_path_factory.mktemp("acl"), topics=topics, auth=auth) as running:
        yield running


def test_each_filter_gets_its_own_reason_code(broker: BrokerProcess) -> None:
    with broker.client("c") as client:
        assert client.subscribe(("weather/x/me", 1), ("#", 1), ("weather/#", 1), ("+/+/me", 1)) == [1, 0x80, 0x80, 0x80]
        with broker.client("ops") as ops:
            ops.publish("weather/x/me", b"1")
            ops.publish("weather/x/you", b"2")
        assert client.message().topic == "weather/x/me"
        client.ping()
        assert client.waiting_messages() == []


def test_a_denied_publish_is_not_stored(broker: BrokerProcess) -> None:
    with broker.client("ops") as ops:
        ops.publish("mine", b"before")
        assert ops.subscribe(("$range/mine", 0)) == [0]
        before = ops.message().payload
        with broker.client("c") as client:
            client.publish("theirs", b"x", qos=1, retain=True)
            client.ping()
        assert ops.subscribe(("$range/mine", 0)) == [0]
        assert ops.message().payload == before
        ops.subscribe(("theirs", 0))
        ops.ping()
        assert ops.waiting_messages() == []


@pytest.mark.parametrize("name", ["#", "+", "a/../b", "a/b", "%u"])
def test_names_are_not_patterns(broker: BrokerProcess, name: str) -> None:
    with RawClient(broker.port) as client, broker.client("ops") as ops:
        ops.subscribe(("dev/#", 0))
        client.send(packets.connect(name, username=name))
        client.expect_bytes("20020000")
        assert client.subscribe(("dev/#", 0), ("dev/+/x", 0), ("dev/a/x", 0)) == [0x80, 0x80, 0x80]
        client.publish("dev/a/x", b"x")
        client.ping()
        ops.ping()
        assert ops.waiting_messages() == []


def test_highway_pub_reports_a_denied_publish(broker: BrokerProcess) -> None:
    words = ["pub", "-p", str(broker.port), "-u", "u", "-q", "1", "-t"]
    for topic, code, error in (
        ("dev/u/x", 0, ""),
        ("dev/other/x", 6, "Error: the broker refused to publish to dev/other/x: Not authorized\n"),
    ):
        assert highway(*words, topic, "-m", "x") == (code, b"", error)
