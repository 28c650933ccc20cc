import pytest

from highway.errors import MalformedPacketError, ProtocolError
from highway.mqtt.first_byte import allowed_types, first_byte_error
from highway.mqtt.reason_codes import FIXED_FLAGS, PacketType


def test_the_first_packet_must_be_connect():
    assert {number for number in allowed_types(0) if number} == {PacketType.CONNECT}
    assert first_byte_error(0, 0x30).rule == "[MQTT-3.1.0-1]"
    assert first_byte_error(4, 0x10).rule == "[MQTT-3.1.0-2]"
    assert first_byte_error(5, 0xF0).rule == "5.0 [MQTT-4.12.0-7]"


@pytest.mark.parametrize("kind", [PacketType.CONNACK, PacketType.SUBACK, PacketType.UNSUBACK, PacketType.PINGRESP])
def test_packets_that_only_a_server_sends_are_refused(kind):
    for version in (0, 3, 4, 5):
        assert isinstance(first_byte_error(version, kind << 4), ProtocolError)


@pytest.mark.parametrize("version", [3, 4, 5])
def test_the_flags_of_each_packet_type_are_checked(version):
    table = allowed_types(version)
    legal = {first for first in range(256) if table[first]}
    publishes = {0x30 | dup << 3 | qos << 1 | retain for dup in (0, 1) for qos in (0, 1, 2) for retain in (0, 1)}
    publishes -= {0x38, 0x39}
    others = [PacketType.PUBACK, PacketType.PUBREC, PacketType.PUBREL, PacketType.PUBCOMP, PacketType.SUBSCRIBE]
    others += [PacketType.UNSUBSCRIBE, PacketType.PINGREQ, PacketType.DISCONNECT]
    flags = range(16) if version == 3 else (0,)
    expected = publishes | {kind << 4 | (extra or FIXED_FLAGS.get(kind, 0)) for kind in others for extra in flags}
    if version == 3:
        expected |= {kind << 4 for kind in others}
    assert legal == expected
    assert all(table[first] == first >> 4 for first in legal)


def test_reserved_packet_types_are_refused():
    for first in range(16):
        assert isinstance(first_byte_error(5, first), MalformedPacketError)
    assert isinstance(first_byte_error(4, 0xF0), MalformedPacketError)
