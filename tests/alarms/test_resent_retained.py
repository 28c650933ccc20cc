"""The retained messages that mosquitto's bridge sends again at each connect are no sign of life."""

import json

import pytest

from highway.broker.devices import is_sign_of_life
from highway.broker.message import FLAG_PUBLISHER, mark_publisher, mark_resent, split_publisher
from highway.broker.sessions.recipient import RESENDING_S
from highway.mqtt import V311, ConnectPacket
from highway.storage import MAX_PROPERTIES_BYTES
from tests.alarms.road import ALARMS, LIMIT_S, Site
from tests.broker.harness import FakeClient5
from tests.harness import packets, packets5
from tests.harness.broker_process import BrokerProcess
from tests.harness.fault_proxy import FaultProxy
from tests.harness.mosquitto import mosquitto_listener, mosquitto_pub
from tests.importing.installation import needs_broker

pytestmark = pytest.mark.slow

STATE_WILL = ("$SYS/broker/connection/site7/state", b"0", 1, True)


class Gateway:
    """A client that connects as mosquitto's bridge does. With MQTT 5, only its will shows that it is a bridge."""

    def __init__(self, site, version, is_two_way):
        self.site, self.version, self.is_two_way = site, version, is_two_way

    def connect(self):
        harness = self.site.harness
        if self.version == 5:
            self.client = FakeClient5(harness, packets5.connect("site7", will=STATE_WILL))
            subscribe = packets5.subscribe(1, ("road/#", 0b1101))  # No Local, and Retain As Published
        else:
            self.client = harness.unsettled(ConnectPacket(V311, "site7", is_bridge=True).encode())
            subscribe = packets.subscribe(1, ("road/#", 1))
        harness.settle()
        if self.is_two_way:
            self.client.send(subscribe)
        self.client.take()

    def publish(self, payload, *, topic="road/1", retain=True):
        encoder = packets5 if self.version == 5 else packets
        self.client.send(encoder.publish(topic, payload, retain=retain))


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    with site.runner:
        yield site


@pytest.fixture(params=[(3, False), (3, True), (5, False), (5, True)], ids=["3", "3 both ways", "5", "5 both ways"])
def gateway(request, site):
    """A gateway that has just connected again, while its only sensor has a silence alarm."""
    gateway = Gateway(site, *request.param)
    gateway.connect()
    gateway.publish(b"dry")
    site.wait(2 * LIMIT_S)
    assert states(site) == ["silent"]
    gateway.connect()
    return gateway


def states(site):
    return [state for _, state in site.states()]


def test_copies_are_delivered_but_clear_no_alarm(site, gateway):
    reader = site.harness.connect("reader").send(packets.subscribe(1, ("road/#", 0)))
    reader.take()
    gateway.publish(b"dry")
    site.wait(RESENDING_S - 1)
    gateway.publish(b"dry")
    site.wait(2)
    assert states(site) == []
    assert reader.payloads() == [b"dry", b"dry"]
    assert gateway.client.take() == []


def test_a_copy_clears_no_alarm_when_the_log_is_read_after_a_crash(site, gateway):
    gateway.publish(b"dry")
    site.stop(1, is_killed=True)
    site.wait(2)
    assert states(site) == []


def test_the_same_value_clears_the_alarm_once_the_bridge_has_resent_everything(site, gateway):
    gateway.publish(b"dry")
    site.wait(RESENDING_S + 1)
    gateway.publish(b"dry")
    site.wait(2)
    assert states(site) == ["ok"]


@pytest.mark.parametrize(("payload", "retain"), [(b"wet", True), (b"dry", False)])
def test_a_message_that_can_be_no_copy_clears_the_alarm_at_once(site, gateway, payload, retain):
    gateway.publish(payload, retain=retain)
    site.wait(2)
    assert states(site) == ["ok"]


def test_the_first_retained_message_of_a_topic_starts_its_watch(site, gateway):
    gateway.publish(b"dry", topic="road/2")
    site.wait(2 * LIMIT_S)
    assert states(site) == ["silent"]


def test_a_sensor_that_connects_and_repeats_its_retained_value_is_alive(site, gateway):
    site.harness.connect("probe").send(packets.publish("road/1", b"dry", retain=True))
    site.wait(2)
    assert states(site) == ["ok"]


def test_a_bridge_without_the_bridge_bit_gets_the_fast_path_after_resending(site):
    gateway = Gateway(site, 5, is_two_way=False)
    gateway.connect()
    site.wait(RESENDING_S + 1)
    gateway.publish(b"dry")
    assert gateway.client.known_topics == {b"road/1"}


@pytest.mark.parametrize(("length", "is_marked"), [(100, True), (MAX_PROPERTIES_BYTES - 7, False)])
def test_the_mark_keeps_the_publisher_and_refuses_no_long_properties(length, is_marked):
    block = b"x" * length
    marked = mark_resent(FLAG_PUBLISHER, mark_publisher("site7", block))
    assert split_publisher(*marked) == ("site7", block)
    assert is_sign_of_life(*marked, b"dry") != is_marked


@pytest.mark.sampled
@needs_broker
@pytest.mark.parametrize(
    "bridge",
    [
        ["topic road/# out 1"],
        ["topic road/# both 1"],
        ["topic road/# out 1", "try_private false"],
        ["topic road/# both 1", "bridge_protocol_version mqttv50"],
    ],
    ids=", ".join,
)
def test_a_reconnect_of_mosquitto_revives_no_dead_sensor(tmp_path, bridge):
    topics = [{"topic": "road/#", "log": "road", "silent_after": "1s"}]
    with BrokerProcess(tmp_path, topics=topics) as centre, FaultProxy(centre.port) as proxy:
        connection = ["connection centre", f"address 127.0.0.1:{proxy.port}", "restart_timeout 1", *bridge]
        with centre.client("pager") as pager, centre.client("reader") as reader:
            pager.subscribe((ALARMS, 1))

            def next_alarm():
                alarm = json.loads(pager.message().payload)
                return alarm["topic"], alarm["state"]

            with mosquitto_listener(tmp_path, *connection) as port:
                for topic in "road/dead", "road/resting":
                    mosquitto_pub(port, "-r", "-q", "1", "-t", topic, "-m", "dry")
                assert {next_alarm(), next_alarm()} == {("road/dead", "silent"), ("road/resting", "silent")}
                reader.subscribe(("road/dead", 1))
                assert reader.message().retain
                proxy.cut()
                assert reader.message().payload == b"dry"
                mosquitto_pub(port, "-r", "-q", "1", "-t", "road/resting", "-m", "wet")
                assert [next_alarm(), next_alarm()] == [("road/resting", "ok"), ("road/resting", "silent")]
