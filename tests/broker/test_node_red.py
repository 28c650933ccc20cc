"""What Node-RED needs: a listener without Subscription Identifiers."""

import pytest

from highway.mqtt import ReasonCode
from tests.broker.harness import BrokerHarness
from tests.broker.workers import configure, publish
from tests.harness import packets, packets5

DECLINING = frozenset([""])  # the harness's clients have no listener
SESSION = {"clean_start": False, "session_expiry_interval": 600}


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path)


def identifiers_of(messages):
    return [message.identifiers for message in messages]


def test_a_listener_declines_identifiers_in_its_connack_and_with_0xa1(harness):
    assert "subscription_identifier_available" not in dict(harness.connect5("flow").connack.properties)
    configure(harness, listeners_without_identifiers=DECLINING)
    flow = harness.connect5("flow")
    assert dict(flow.connack.properties)["subscription_identifier_available"] == 0
    assert flow.subscribe(("a", 1)) == [1]
    flow.send(packets5.subscribe(2, ("b", 1), subscription_identifier=[7]))
    assert flow.disconnected_with() == ReasonCode.SUBSCRIPTION_IDENTIFIERS_NOT_SUPPORTED


@pytest.mark.parametrize("restarts", [False, True])
def test_stored_identifiers_are_left_out_only_while_the_listener_declines_them(harness, restarts):
    harness.connect("app").send(packets.publish("jobs/print", b"retained", qos=1, packet_id=1, retain=True))
    flow = harness.connect5("flow", **SESSION)
    for number, topic_filter in enumerate(["jobs/print", "jobs/+", "$share/g/jobs/#"], 300):
        flow.subscribe((topic_filter, 1), subscription_identifier=[number])
    publish(harness, [1])
    flow.drop()
    publish(harness, range(2, 40))
    configure(harness, listeners_without_identifiers=DECLINING)
    if restarts:
        harness.restart()
    flow = harness.connect5("flow", **SESSION)
    messages = flow.drain()
    publish(harness, [40])
    messages += flow.drain()
    assert identifiers_of(messages) == [[]] * (2 + 2 * 40)
    flow.drop()
    configure(harness, listeners_without_identifiers=frozenset())
    flow = harness.connect5("flow", **SESSION)
    publish(harness, [41])
    assert sorted(map(sorted, identifiers_of(flow.drain()))) == [[300, 301], [302]]


@pytest.mark.parametrize(
    ("client_id", "second_filter", "lines"),
    [("nodered0123456789abcdef", "jobs/+", 1), ("nodered0123456789abcdef", "mail/+", 0), ("service", "jobs/+", 0)],
)
def test_the_key_is_logged_once_if_node_red_gets_two_identifiers(harness, caplog, client_id, second_filter, lines):
    for _ in range(2):
        flow = harness.connect5(client_id)
        flow.subscribe(("jobs/print", 1), subscription_identifier=[1])
        flow.subscribe((second_filter, 1), subscription_identifier=[2])
        publish(harness, range(2))
    assert caplog.text.count("subscription_identifiers: false") == lines
