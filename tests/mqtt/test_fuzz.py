"""Invalid bytes must result in events and an error, and never in another exception."""

import pytest
from hypothesis import given, strategies as st

from highway.errors import MalformedPacketError, MqttError, ProtocolError
from highway.mqtt import ConnectPacket, ServerProtocol
from highway.mqtt.packets import decode_packet
from tests.mqtt.connections import flat, streams
from tests.mqtt.streams import mutate, received

pytestmark = pytest.mark.slow


def outcome(data: bytes, size: int | None = None) -> tuple[list[object], MqttError | None]:
    protocol = ServerProtocol(max_packet_bytes=100_000, topic_alias_maximum=3)
    events = []
    for start in range(0, len(data), size or len(data) or 1):
        events += received(protocol, data[start : start + (size or len(data))])
    error = protocol.error
    if error is not None:
        assert isinstance(error, MalformedPacketError | ProtocolError)
        assert error.reason_code >= 0x80
        assert protocol.is_closed
        assert protocol.undecoded_bytes == 0
        for sent in (False, True):
            reply = protocol.error_reply(connack_sent=sent)
            if reply:
                decode_packet(reply, 5 if len(reply) != 4 else 4)
    return list(flat(events)), error


def check(data: bytes) -> None:
    whole, error = outcome(data)
    for size in (1, 7):
        pieces, found = outcome(data, size)
        assert pieces == whole
        # Split input may be refused earlier: a byte can already prove that an incomplete packet is invalid.
        assert found is not None or error is None


def test_acknowledgements_with_flags_are_accepted_in_mqtt_3_1():
    connect = bytes.fromhex("100f00064d514973647003000000000178")
    check(connect + bytes.fromhex("41020001 300500 03612f62 e000"))
    events, error = outcome(connect + bytes.fromhex("40020001 41020002 4f020003 40020004"))
    assert [event[1] for event in events[1:]] == [1, 2, 3, 4]
    assert error is None


@given(st.binary(max_size=200))
def test_any_bytes_are_handled(data):
    check(data)
    check(ConnectPacket(4, "x").encode() + data)
    check(ConnectPacket(5, "x").encode() + data)


@given(streams(), st.randoms(use_true_random=False))
def test_mutated_streams_are_handled(stream, rng):
    check(mutate(b"".join(stream), rng))


def test_every_single_changed_byte_of_a_short_stream_is_handled():
    streams_by_version = [
        bytes.fromhex("100d00044d5154540402003c000161 3206000161000178 820600020001 6101 40020001"),
        bytes.fromhex("100e00044d5154540502003c00000161 320700016100010078 82070002000001 6101 4003000187"),
    ]
    for stream in streams_by_version:
        for place in range(len(stream)):
            for value in range(256):
                outcome(stream[:place] + bytes((value,)) + stream[place + 1 :])
            for bit in range(8):
                check(stream[:place] + bytes((stream[place] ^ 1 << bit,)) + stream[place + 1 :])
