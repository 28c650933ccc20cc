"""Forget in a cluster: the gateway, the operator and the duty for the alarms may each be at another node."""

import json

import pytest

from tests.harness.broker_process import BrokerProcess, wait_until
from tests.harness.http import ask
from tests.harness.publisher import publish_all

SITES = [{"topic": "site7/#", "log": "sites"}]
BOILERS = [{"topic": "boiler/+", "fields": {"value": {"alarm": {"above": 90}}}}]
ROUTES = [{"from": "boiler/#", "to": "site7/%t"}, {"from": "$highway/alarms/#", "to": "site7/%t"}]


def listed(node):
    return sorted(alarm["topic"].removeprefix("site7/") for alarm in ask(node, "alarms")["alarms"])


@pytest.mark.parametrize(("gateway_at", "operator_at"), [(1, 0), (0, 1)])
def test_a_forgotten_alarm_reopens_at_all_nodes_with_its_sensor(new_node, tmp_path, gateway_at, operator_at):
    def wait_for(*sensors):
        wait_until(lambda: all(listed(node) == [*sensors] for node in nodes), every=0.2)

    nodes = [new_node(topics=SITES).start()]
    stale = {"field": "value", "state": "above", "time_ms": 1, "since_ms": 1, "value": 95, "limit": 90}
    publish_all(nodes[0].port, "site7/$highway/alarms/boiler/old", [json.dumps(stale).encode()])
    wait_for("boiler/old")  # so the first node is in charge of the alarms
    nodes.append(new_node(topics=SITES).start())

    bridge = {"addresses": [f"127.0.0.1:{nodes[gateway_at].port}"], "topics": ROUTES}
    (tmp_path / "gateway").mkdir()
    with BrokerProcess(tmp_path / "gateway", topics=BOILERS, bridges={"up": bridge}) as gateway:
        for sensor, value in ("hot", b"95"), ("retired", b"95"), ("old", b"60"):
            publish_all(gateway.port, f"boiler/{sensor}", [value])
        wait_for("boiler/hot", "boiler/retired")  # the gateway has cleared the stale alarm, so it has got the list

        assert nodes[operator_at].run("devices", "--forget", "site7/#").code == 0
        wait_for()
        publish_all(gateway.port, "boiler/hot", [b"95"])
        wait_for("boiler/hot")
        publish_all(gateway.port, "boiler/hot", [b"60"])
        wait_for()
