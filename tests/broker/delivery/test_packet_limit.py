"""A topic alias never costs a message that fits the client's Maximum Packet Size without it."""

import pytest

from tests.harness import packets, packets5

LIMIT = 120
TOPIC = "firmware/chunk"


def payload_for(topic, size, qos=1, **properties):
    """Return a payload whose PUBLISH has `size` bytes with the topic's name and no alias."""
    return bytes(size - len(packets5.publish(topic, b"", qos=qos, packet_id=1, **properties)))


def publish(harness, topic, *payloads, qos=1):
    publisher = harness.connect("publisher")
    for packet_id, payload in enumerate(payloads, 1):
        publisher.send(packets.publish(topic, payload, qos=qos, packet_id=packet_id))


def connect(harness):
    limits = {"maximum_packet_size": LIMIT, "topic_alias_maximum": 5}
    return harness.connect5("device", clean_start=False, session_expiry_interval=3600, **limits)


def received(device):
    return [(message.topic, message.all("topic_alias"), message.payload) for message in device.messages()]


@pytest.mark.slow
@pytest.mark.parametrize("topic_filter", [TOPIC, f"$share/devices/{TOPIC}"])
@pytest.mark.parametrize("qos", [0, 1, 2])
@pytest.mark.parametrize("free_bytes", [0, 1, 2])
def test_a_message_without_space_for_an_alias_arrives_with_its_name(harness, topic_filter, qos, free_bytes):
    device = connect(harness)
    device.subscribe((topic_filter, qos), subscription_identifier=7)
    full = payload_for(TOPIC, LIMIT - free_bytes, qos, subscription_identifier=7)
    publish(harness, TOPIC, full, b"small", full, qos=qos)
    assert received(device) == [(TOPIC, [], full), (TOPIC, [1], b"small"), ("", [1], full)]


def test_a_message_above_the_limit_arrives_only_with_a_known_alias(harness):
    device = connect(harness)
    device.subscribe((TOPIC, 1))
    large = payload_for(TOPIC, LIMIT + 1)
    publish(harness, TOPIC, large, b"small", large)
    assert received(device) == [(TOPIC, [1], b"small"), ("", [1], large)]
    assert harness.broker.core.counters.skipped["too_large"] == 1


def test_a_known_alias_that_is_longer_than_the_name_is_left_out_and_stays_valid(harness):
    device = connect(harness)
    device.subscribe(("t", 1))
    full = payload_for("t", LIMIT)
    publish(harness, "t", b"first", full, b"last")
    assert received(device) == [("t", [1], b"first"), ("t", [], full), ("", [1], b"last")]


@pytest.mark.parametrize("qos", [1, 2])
def test_a_message_that_fitted_is_resent_on_a_connection_without_aliases(harness, qos):
    device = connect(harness)
    device.subscribe((TOPIC, qos))
    publish(harness, TOPIC, b"small", qos=0)
    full = payload_for(TOPIC, LIMIT)
    publish(harness, TOPIC, full, qos=qos)
    assert received(device)[-1] == ("", [1], full)
    device.drop()
    assert received(connect(harness)) == [(TOPIC, [], full)]
