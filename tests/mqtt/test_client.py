from highway.mqtt import PINGRESP, PublishPacket, client, encode_publish
from highway.mqtt.client import ClientProtocol
from highway.mqtt.packets import PingrespPacket
from highway.mqtt.wire import FieldReader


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
