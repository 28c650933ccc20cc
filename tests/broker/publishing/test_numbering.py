"""The properties that number a message end at the first broker, so a relay can't copy them to another message."""

import pytest

from highway.broker.extensions.replay_requests import user_property
from tests.broker.bridged_messages import TRAIL, message, pairs_of
from tests.broker.bundles import bundle_of
from tests.broker.harness import BrokerHarness
from tests.harness import packets5

NUMBERING = [("highway-producer", "tank"), ("highway-sequence", "1")]
COMMON_NAMES = [("producer", "shop"), ("sequence", "1")]


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path)


@pytest.fixture
def reader(harness):
    client = harness.connect5("reader")
    client.subscribe(("#", 1))
    return client


def send(client, topic, pairs):
    client.send(packets5.publish(topic, b"x", qos=1, packet_id=1, user_property=pairs))


def test_a_relay_that_copies_all_properties_loses_no_command(harness, reader):
    sensor, relay = harness.connect5("sensor"), harness.connect5("relay")
    for _ in range(2):
        send(sensor, "tank/level", [("unit", "m"), *NUMBERING, *COMMON_NAMES])
    (reading,) = reader.drain()
    assert pairs_of(reading) == [("unit", "m"), *COMMON_NAMES]
    for topic in "pump/stop", "valve/close":
        send(relay, topic, pairs_of(reading))
    assert [command.topic for command in reader.drain()] == ["pump/stop", "valve/close"]


@pytest.mark.parametrize("pairs", [COMMON_NAMES, [("producer", "")], [("note", "highway-producer")]])
def test_other_properties_number_nothing_and_stay(harness, reader, pairs):
    shop = harness.connect5("shop")
    for _ in range(3):  # the later ones take the fast path
        send(shop, "orders", pairs)
    assert list(map(pairs_of, reader.drain())) == [pairs] * 3


def test_binary_data_that_looks_like_the_numbering_stays(harness, reader):
    data = user_property(*NUMBERING[0])
    packet = packets5.publish("t", b"x", qos=1, packet_id=1, correlation_data=data, user_property=NUMBERING)
    harness.connect5("sensor").send(packet)
    (received,) = reader.drain()
    assert (dict(received.properties)["correlation_data"], pairs_of(received)) == (data, [])


def test_a_message_from_a_bridge_loses_its_publishers_numbering(harness, reader):
    gateway = harness.connect5("gateway", user_property=[("bridge", "2"), ("bridge", "3")])
    gateway.send(message(b"single", 5, own=NUMBERING))
    gateway.send(bundle_of([b"bundled"], block=b"".join(user_property(*pair) for pair in [*NUMBERING, *TRAIL])))
    assert list(map(pairs_of, reader.drain())) == [TRAIL, TRAIL]


def test_a_will_loses_the_numbering(harness, reader):
    properties = {"user_property": [*NUMBERING, ("unit", "m")]}
    harness.connect5("sensor", will=("state", b"gone", 1, False), will_properties=properties).drop()
    assert list(map(pairs_of, reader.drain())) == [[("unit", "m")]]
