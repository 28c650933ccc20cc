import gc
import time
import weakref

import pytest
from hypothesis import given, strategies as st

from highway.errors import MalformedPacketError, ProtocolError
from highway.mqtt import (
    PINGREQ,
    ConnectPacket,
    DisconnectPacket,
    PingreqPacket,
    Properties,
    PublishPacket,
    PubrelPacket,
    ServerProtocol,
    SubscribePacket,
    Subscription,
    encode_publish,
)
from highway.mqtt.acks import PubackPacket
from tests.mqtt.connections import flat, streams
from tests.mqtt.streams import received


def connected(version: int = 4, **options) -> ServerProtocol:
    protocol = ServerProtocol(**options)
    assert len(received(protocol, ConnectPacket(version, "x").encode())) == 1
    return protocol


@pytest.mark.slow
@given(streams(), st.data())
def test_any_split_of_a_valid_stream_gives_the_same_events(stream, data):
    joined = b"".join(stream)
    whole = ServerProtocol()
    expected = list(flat(received(whole, joined)))
    assert whole.error is None
    assert whole.is_closed
    assert len(expected) == len(stream)

    cuts = sorted(data.draw(st.sets(st.integers(0, len(joined)), max_size=8)))
    split = ServerProtocol()
    actual = []
    for start, stop in zip([0, *cuts], [*cuts, len(joined)], strict=True):
        actual += received(split, joined[start:stop])
    assert list(flat(actual)) == expected
    assert split.error is None

    bytewise = ServerProtocol()
    actual = [event for byte in joined for event in received(bytewise, bytes((byte,)))]
    assert list(flat(actual)) == expected
    assert bytewise.error is None


@pytest.mark.slow
@given(streams(), st.data())
def test_ordinary_messages_have_the_same_contents_as_columns(stream, data):
    joined = b"".join(stream)
    expected = list(flat(received(ServerProtocol(), joined)))
    known = {event[0]: event[0] for event in expected if isinstance(event, tuple) and len(event) == 7}
    cuts = sorted(data.draw(st.sets(st.integers(0, len(joined)), max_size=8)))
    protocol = ServerProtocol()
    actual = []
    for start, stop in zip([0, *cuts], [*cuts, len(joined)], strict=True):
        actual += received(protocol, joined[start:stop], known)
    assert list(flat(actual)) == expected
    assert protocol.error is None


def test_received_data_may_be_handled_later():
    stream = ConnectPacket(4, "c").encode() + PINGREQ * 3
    protocol = ServerProtocol()
    protocol.receive_data(stream[:-1])
    assert isinstance(protocol.next_event(), ConnectPacket)
    protocol.receive_data(stream[-1:] + PINGREQ)
    assert protocol.undecoded_bytes == 8
    assert len(received(protocol, PINGREQ)) == 5
    assert protocol.undecoded_bytes == 0


def test_packets_may_arrive_byte_by_byte():
    stream = bytes.fromhex("101000044d5154540402003c000462797465820800010003622f740030070003622f746869")
    protocol = ServerProtocol()
    events = [event for byte in stream for event in received(protocol, bytes((byte,)))]
    assert events[0].client_id == "byte"
    assert events[1].subscriptions == [Subscription(b"b/t")]
    assert (events[2].topic_name, events[2].payload) == (b"b/t", b"hi")


def test_a_large_publish_may_arrive_in_small_pieces_and_with_the_next_packet():
    payload = bytes(range(256)) * 1200
    data = encode_publish(4, b"big", payload, qos=1, packet_id=7) + PINGREQ
    protocol = connected()
    events = []
    for start in range(0, len(data), 1460):
        events += received(protocol, data[start : start + 1460])
    assert [type(event) for event in events] == [PublishPacket, PingreqPacket]
    assert events[0].payload == payload
    assert protocol.undecoded_bytes == 0


@pytest.mark.parametrize("version", [4, 5])
def test_the_cost_of_an_incomplete_packet_is_linear_in_its_size(version):
    def seconds(size: int) -> float:
        data = encode_publish(version, b"big", bytes(size), properties=b"\x26\0\1k\0\1v" if version == 5 else b"")
        protocol = connected(version)
        started = time.process_time()
        for start in range(0, len(data), 64):
            received(protocol, data[start : start + 64])
        assert protocol.error is None
        assert protocol.undecoded_bytes == 0
        return time.process_time() - started

    small = min(seconds(125_000) for _ in range(3))
    large = min(seconds(1_000_000) for _ in range(3))
    assert large < 24 * small  # for 8 times the bytes; quadratic costs would be 64 times as high


@pytest.mark.slow
def test_the_cost_of_a_large_subscribe_in_small_pieces_is_linear():
    def seconds(count: int) -> float:
        packet = SubscribePacket(1, [Subscription(b"a/%d" % number) for number in range(count)]).encode(4)
        protocol = connected()
        started = time.process_time()
        events = []
        for start in range(0, len(packet), 16):
            events += received(protocol, packet[start : start + 16])
        assert len(events[0].subscriptions) == count
        return time.process_time() - started

    assert min(seconds(8000) for _ in range(2)) < 24 * min(seconds(1000) for _ in range(3))


def test_events_before_an_error_are_returned():
    protocol = connected()
    events = received(protocol, PINGREQ + PubrelPacket([1]).encode(4) + b"\x36\x00" + PINGREQ)
    assert [type(event) for event in events] == [PingreqPacket, PubrelPacket]
    assert isinstance(protocol.error, MalformedPacketError)
    assert protocol.is_closed
    assert received(protocol, PINGREQ) == []


def test_packets_after_a_disconnect_are_ignored():
    protocol = connected()
    events = received(protocol, DisconnectPacket().encode(4) + PINGREQ + b"\xff\xff")
    assert [type(event) for event in events] == [DisconnectPacket]
    assert protocol.is_closed
    assert protocol.error is None
    assert protocol.undecoded_bytes == 0


def test_a_packet_is_refused_by_its_announced_length():
    protocol = ServerProtocol(max_connect_bytes=100, max_packet_bytes=1000)
    received(protocol, b"\x10\x63")
    assert protocol.error is not None
    assert protocol.error.reason_code == 0x95
    protocol = connected(max_connect_bytes=100, max_packet_bytes=1000)
    assert received(protocol, b"\x30\xe5\x07") == []
    assert protocol.error is None  # 1,000 bytes, including the header
    protocol = connected(max_connect_bytes=100, max_packet_bytes=1000)
    received(protocol, b"\x30\xe6\x07")
    assert protocol.error is not None
    assert (protocol.error.reason_code, protocol.error.position) == (0x95, 1)


def test_a_size_limit_below_128_bytes_is_respected():
    protocol = connected(max_packet_bytes=100)
    good = encode_publish(4, b"t", bytes(95))
    bad = encode_publish(4, b"t", bytes(96))
    events = received(protocol, good + good + bad)
    assert len(list(flat(events))) == 2
    assert protocol.error is not None
    assert protocol.error.reason_code == 0x95


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (
            b"\x30\x06\x00\x03a/+x",
            "at byte 4 of PUBLISH: a wildcard in a topic name ([MQTT-3.3.2-2], 3.1.1 [MQTT-4.7.1-1], 5.0 [MQTT-4.7.0-1])",
        ),
        (b"\x30\x03\x00\x05a", "at byte 4 of PUBLISH: a field extends to byte 9, but the packet ends at byte 5"),
        # Incomplete.
        (b"\x30\x04\x00\x05a", "at byte 4 of PUBLISH: a field extends to byte 9, but the packet ends at byte 6"),
        (b"\x62\x03\x00\x01\x00", "at byte 2 of PUBREL: the packet ends at byte 5, but its last field at byte 4"),
        (b"\x30\x80\x80\x80\x80", "at byte 4 of PUBLISH: a variable byte integer of more than 4 bytes"),
    ],
)
def test_an_error_names_the_byte_and_the_statement(data, error):
    protocol = connected()
    received(protocol, data)
    assert str(protocol.error) == error


@pytest.mark.parametrize(
    ("data", "reply"),
    [
        ("100c00044d5154540400003c0000", "20020002"),  # an empty client id without clean session
        ("100e00064d51497364700302003c0000", "20020002"),  # MQTT 3.1 doesn't allow empty client ids
        ("100d00044d5154540202003c000161", "20020001"),
        ("100d00044d5154540602003c000161", "2003008400"),
        ("100f00064d51497364700402003c000161", "20020001"),
        ("100d00044d5154550402003c000161", ""),  # another protocol, which would not understand an answer
        ("100d00044d5154540403003c000161", ""),  # MQTT 3.1.1 requires to close without a CONNACK
        ("100e00044d5154540503003c00000161", "2003008100"),
        ("101100044d5154540502003c03210000000161", "2003008200"),
        ("c000", ""),
    ],
)
def test_an_invalid_connect_is_answered_as_its_version_requires(data, reply):
    protocol = ServerProtocol()
    assert received(protocol, bytes.fromhex(data)) == []
    assert protocol.error is not None
    assert protocol.error_reply(connack_sent=False).hex() == reply


def test_a_later_error_is_answered_only_in_mqtt_5():
    for version, sent, reply in [(4, True, ""), (4, False, ""), (5, True, "e00181"), (5, False, "2003008100")]:
        protocol = connected(version)
        assert protocol.error_reply() == b""
        received(protocol, b"\x36\x00")
        assert protocol.error_reply(connack_sent=sent).hex() == reply


def test_padded_remaining_lengths_are_accepted_only_before_mqtt_5():
    data = encode_publish(4, b"t", bytes(20_000)) + b"\x30\x84\x80\x80\x00\x00\x01tx" + encode_publish(4, b"t", b"")
    protocol = connected()
    assert [len(item[-1]) for item in flat(received(protocol, data))] == [20_000, 1, 0]
    protocol = connected(5)
    received(protocol, b"\x30\x85\x80\x80\x00\x00\x01t\x00x")
    assert isinstance(protocol.error, MalformedPacketError)


def test_disconnect_may_not_extend_a_session_without_an_expiry_interval():
    disconnect = DisconnectPacket(0, Properties({0x11: 60})).encode(5)
    protocol = ServerProtocol()
    received(protocol, ConnectPacket(5, "x", properties=Properties({0x11: 1})).encode())
    assert received(protocol, disconnect) == [DisconnectPacket(0, Properties({0x11: 60}))]
    protocol = connected(5)
    assert received(protocol, disconnect) == []
    assert isinstance(protocol.error, ProtocolError)


def test_a_puback_with_a_reason_code_is_a_run_of_one():
    data = PubackPacket([1]).encode(5) + PubackPacket([2]).encode(5)
    data += PubackPacket([3], 0x87, Properties({0x1F: "no"})).encode(5) + PubackPacket([4]).encode(5)
    events = received(connected(5), data)
    assert [event.packet_ids for event in events] == [[1, 2], [3], [4]]
    assert (events[1].reason_code, events[1].properties.reason_string) == (0x87, "no")


def test_an_error_does_not_keep_the_received_data_in_memory():
    protocol = ServerProtocol()
    received(protocol, b"\x00" * 10)
    assert protocol.error is not None
    reference = weakref.ref(protocol.error)
    gc.disable()
    try:
        del protocol
        assert reference() is None
    finally:
        gc.enable()
