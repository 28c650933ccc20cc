import pytest
from hypothesis import given, strategies as st

from highway.errors import ProtocolError
from highway.mqtt import (
    PINGREQ,
    ConnectPacket,
    PingreqPacket,
    Properties,
    PubackPacket,
    PubrecPacket,
    ServerProtocol,
    ack_bytes,
    acks,
    encode_within,
)
from highway.mqtt.acks import read_ack_run
from tests.mqtt.streams import received

ids = st.lists(st.integers(1, 65_535), min_size=1, max_size=300)


@pytest.mark.slow
@given(ids)
def test_a_batch_is_encoded_like_its_separate_packets(numbers):
    wire = [number.to_bytes(2, "big") for number in numbers]
    for version in (4, 5):
        for kind, head in ((PubackPacket, acks.PUBACK), (PubrecPacket, acks.PUBREC)):
            assert ack_bytes(wire, head) == b"".join(kind([number]).encode(version) for number in numbers)


def test_an_empty_batch_is_encoded_as_nothing():
    assert ack_bytes([]) == b""


@pytest.mark.slow
@given(ids, st.binary(max_size=9))
def test_a_run_of_acknowledgements_ends_at_the_next_other_packet(numbers, rest):
    for head in (acks.PUBACK, b"\x62\2"):
        data = ack_bytes([number.to_bytes(2, "big") for number in numbers], head)
        found, position = read_ack_run(data + b"\xc0\x00" + rest, 0, head[0])
        assert (found, position) == (numbers, len(data))
        found, position = read_ack_run(b"xx" + data + head + b"\1", 2, head[0])
        assert (found, position) == (numbers, len(data) + 2)


def test_packet_ids_may_look_like_packet_headers():
    numbers = [0x4002, 0x0240, 0x4040, 0x0202] * 3
    assert read_ack_run(ack_bytes([number.to_bytes(2, "big") for number in numbers]), 0, 0x40)[0] == numbers


def test_packet_id_0_in_a_run_is_an_error():
    protocol = ServerProtocol()
    received(protocol, ConnectPacket(4, "x").encode())
    events = received(protocol, PINGREQ + ack_bytes([number.to_bytes(2, "big") for number in (5, 6, 0, 7)]))
    assert isinstance(events[0], PingreqPacket)
    assert isinstance(events[1], PubackPacket)
    assert events[1].packet_ids == [5, 6]
    assert isinstance(protocol.error, ProtocolError)


def test_reason_codes_are_encoded_only_for_mqtt_5():
    packet = PubrecPacket([1], 0x97)
    assert packet.encode(4) == b"\x50\x02\x00\x01"
    assert packet.encode(5) == b"\x50\x03\x00\x01\x97"


@pytest.mark.parametrize(
    ("limit", "size"),
    [(1000, 24), (24, 24), (23, 17), (17, 17), (16, 5), (5, 5), (4, 0)],
)
def test_properties_are_left_out_if_they_exceed_the_packet_size(limit, size):
    properties = Properties()
    properties.reason_string = "because!"
    properties.add_user_property("k", "v")
    packet = PubackPacket([1], 0x87, properties)
    encoded = encode_within(packet, 5, limit)
    assert len(encoded) == size
    assert packet.properties.user_properties == [("k", "v")]
