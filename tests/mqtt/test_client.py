import pytest

from highway.errors import MqttError
from highway.mqtt import PINGRESP, PublishPacket, client, encode_publish
from highway.mqtt.client import ClientProtocol, InvalidPublish
from highway.mqtt.packets import PingrespPacket
from highway.mqtt.wire import FieldReader, encode_binary
from tests.harness.packets import packet as raw_packet


def received_in_pieces(data, size):
    protocol = ClientProtocol(4)
    return [
        packet for start in range(0, len(data), size) for packet in protocol.receive_data(data[start : start + size])
    ]


def test_packets_may_arrive_in_pieces():
    payload = bytes(range(256)) * 10
    data = PINGRESP + encode_publish(4, b"big", payload, qos=1, packet_id=7) + PINGRESP + b"\x40\2\0\1\x40\2\0\2"
    for size in (1, 2, 7, 2000, len(data)):
        first, message, second, *acknowledgements = received_in_pieces(data, size)
        assert first == second == PingrespPacket()
        assert isinstance(message, PublishPacket)
        assert message.payload == payload
        assert [number for run in acknowledgements for number in run.packet_ids] == [1, 2]


def test_the_cost_of_an_incomplete_packet_is_linear_in_its_size(monkeypatch):
    decoded = []
    monkeypatch.setattr(
        client, "FieldReader", lambda data, *rest: decoded.append(len(data)) or FieldReader(data, *rest)
    )
    packet = encode_publish(4, b"big", bytes(500_000))
    assert len(received_in_pieces(packet, 1460)) == 1
    assert decoded == [1460, len(packet)]


BAD_TOPICS = [b"", b"a/+", b"a/#", b"a\0", b"a\n", b"a\xff", b"\xed\xa0\x80", b"/" * 201]
BAD_PROPERTIES = {
    "empty response topic": b"\x08\0\0",
    "wildcard in the response topic": b"\x08\0\1#",
    "repeated": b"\1\0\1\0",
    "value": b"\1\2",
    "unknown": b"\x7e\0",
    "of another packet": b"\x13\0\1",
    "no UTF-8": b"\3\0\1\xff",
    "cut short": b"\3\0\7a",
    "subscription identifier 0": b"\x0b\0",
    "invalid beside a subscription identifier": b"\x0b\1\x08\0\0",
}


def decode_publish(version, topic_name, qos, properties=b""):
    """Return what a retained PUBLISH is decoded to, and check that the next packet is still found."""
    block = bytes([len(properties)]) + properties if version == 5 else b""
    data = raw_packet(0x31 | qos << 1, encode_binary(topic_name) + (b"\0\7" if qos else b"") + block + b"open")
    _, decoded, following = ClientProtocol(version).receive_data(PINGRESP + data + PINGRESP)
    assert following == PingrespPacket()
    return decoded


@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_a_publish_with_an_invalid_topic_can_be_acknowledged(version, qos):
    for topic_name in BAD_TOPICS:
        decoded = decode_publish(version, topic_name, qos)
        assert isinstance(decoded, InvalidPublish)
        assert decoded[:4] == (topic_name, qos, True, 7 if qos else 0)


@pytest.mark.parametrize("fault", BAD_PROPERTIES)
def test_a_publish_with_invalid_properties_can_be_acknowledged(fault):
    decoded = decode_publish(5, b"t", 1, BAD_PROPERTIES[fault])
    assert isinstance(decoded, InvalidPublish)
    assert decoded[:4] == (b"t", 1, True, 7)


@pytest.mark.parametrize("qos", [0, 2])
def test_a_server_may_send_subscription_identifiers(qos):
    decoded = decode_publish(5, b"t", qos, b"\x0b\1\3\0\1a\x0b\2")
    assert (decoded.topic_name, decoded.properties, decoded.payload, decoded.qos) == (b"t", b"\3\0\1a", b"open", qos)


@pytest.mark.parametrize(
    "body",
    [b"\0\7t", b"\0\1#\0", b"\0\1#\0\0\0", b"\0\1t\0\7\3\x23\0\1", b"\0\0\0\7\3\x23\0\0"],
    ids=["topic cut short", "packet id cut short", "packet id 0", "topic alias", "topic alias 0"],
)
def test_broken_framing_and_topic_aliases_are_errors_of_the_connection(body):
    with pytest.raises(MqttError):
        list(ClientProtocol(5).receive_data(raw_packet(0x32, body)))
