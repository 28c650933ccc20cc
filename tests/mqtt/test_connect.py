import pytest

from highway.errors import MqttError, ProtocolError
from highway.mqtt import ConnackPacket, ConnectPacket, Properties, ReasonCode, ServerProtocol, Will
from highway.mqtt.connect import read_protocol_name
from highway.mqtt.packets import decode_packet
from highway.mqtt.wire import FieldReader, NeedMoreData, encode_binary
from tests.mqtt.streams import received


def test_the_session_expiry_depends_on_the_version():
    assert ConnectPacket(4, "a", clean_start=True).session_expiry_interval == 0
    assert ConnectPacket(4, "a", clean_start=False).session_expiry_interval == 0xFFFFFFFF
    assert ConnectPacket(5, "a", clean_start=False).session_expiry_interval == 0
    properties = Properties({0x11: 60})
    assert ConnectPacket(5, "a", properties=properties).session_expiry_interval == 60


def test_the_will_delay_is_not_a_property_of_the_message():
    will = Will(b"t", b"bye", 1, properties=b"\x01\x01", delay_interval=30)
    packet = ConnectPacket(5, "a", will=will)
    decoded = decode_packet(packet.encode(), 5)
    assert decoded.will == will
    assert b"\x18\0\0\0\x1e\x01\x01" in packet.encode()


@pytest.mark.parametrize("delay", ["", "180000001e"])
def test_the_properties_of_a_will_keep_their_order(delay):
    before, after = "2600016b000176" + "010126" + "00016b000177", "0300017426" + "00016b000178"
    block = bytes.fromhex(before + delay + after)
    body = b"\0\4MQTT\5\6\0\0\0" + b"\0\1a" + bytes((len(block),)) + block + b"\0\1t" + b"\0\0"
    will = decode_packet(bytes((0x10, len(body))) + body, 5).will
    assert will.delay_interval == (30 if delay else 0)
    assert will.properties == bytes.fromhex(before + after)


def test_a_will_has_no_properties_before_mqtt_5():
    encoded = ConnectPacket(4, "a", will=Will(b"t", b"bye", properties=b"\x01\x01", delay_interval=3)).encode()
    assert decode_packet(encoded, 4).will == Will(b"t", b"bye")


@pytest.mark.parametrize(
    ("name", "level", "served"),
    [
        (b"MQTT", 4, True),
        (b"MQTT", 5, True),
        (b"MQTT", 0x84, True),
        (b"MQTT", 0x85, False),
        (b"MQIsdp", 3, True),
        (b"MQIsdp", 0x83, True),
        (b"MQIsdp", 4, False),
        (b"MQTT", 3, False),
    ],
)
def test_protocol_names_and_levels_are_checked(name, level, served):
    data = encode_binary(name) + bytes((level, 2, 0, 0)) + b"\0" * (level == 5) + encode_binary(b"x")
    reader = FieldReader(data, 0, len(data))
    if served:
        assert ConnectPacket.decode(reader, read_protocol_name(reader, 0), reader.u8()).client_id == "x"
    else:
        with pytest.raises(ProtocolError) as raised:
            ConnectPacket.decode(reader, read_protocol_name(reader, 0), reader.u8())
        assert raised.value.reason_code == 0x84


def test_a_wrong_protocol_name_is_refused_before_the_packet_is_complete():
    with pytest.raises(NeedMoreData):
        read_protocol_name(FieldReader(b"\0\4MQ", 0, 20), 0)
    with pytest.raises(MqttError):
        read_protocol_name(FieldReader(b"\0\5", 0, 20), 0)


@pytest.mark.parametrize(("version", "expected"), [(3, "20020000"), (4, "20020100"), (5, "2003010000")])
def test_connack_is_encoded_for_each_version(version, expected):
    assert ConnackPacket(session_present=True).encode(version).hex() == expected


@pytest.mark.parametrize(
    ("version", "code", "expected"),
    [
        (4, ReasonCode.NOT_AUTHORIZED, "20020005"),
        (3, ReasonCode.BAD_USER_NAME_OR_PASSWORD, "20020004"),
        (4, ReasonCode.QUOTA_EXCEEDED, "20020003"),
        (5, ReasonCode.QUOTA_EXCEEDED, "2003009700"),
    ],
)
def test_a_refusal_never_reports_a_session(version, code, expected):
    assert ConnackPacket(session_present=True, reason_code=code).encode(version).hex() == expected


def test_connack_properties_are_encoded():
    properties = Properties()
    properties.assigned_client_identifier = "highway-1"
    properties.server_keep_alive = 60
    properties.topic_alias_maximum = 10
    packet = ConnackPacket(properties=properties)
    assert decode_packet(packet.encode(5), 5) == packet


def test_a_connect_with_a_long_password_and_a_will_is_accepted():
    packet = ConnectPacket(4, "a", username="u", password=b"p" * 8000, will=Will(b"t", b"w" * 20_000))
    assert received(ServerProtocol(), packet.encode()) == [packet]
