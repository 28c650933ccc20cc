"""Each C function gives the same results as Python."""

from __future__ import annotations

from random import Random

import pytest
from hypothesis import given, strategies as st

from highway.mqtt import ConnectPacket, Properties, PropertyId, SubscribePacket, Subscription, Will, encode_publish
from highway.mqtt.wire import MAX_REMAINING_LENGTH, FieldReader
from highway.speedups import PYTHON_VERSIONS
from tests.harness.depth import scaled
from tests.mqtt import strategies
from tests.mqtt.streams import mutate
from tests.speedups.comparing import compare
from tests.speedups.inputs import ARGUMENTS, KNOWN_TOPICS, rules_of

ROUNDS = scaled(3000)


def body_of(packet):
    reader = FieldReader(packet, 1, len(packet))
    return reader.raw(reader.varint())


def test_every_c_function_has_a_python_version_and_random_inputs(compiled):
    functions = {name for name in vars(compiled) if not name.startswith("__")}
    assert functions == PYTHON_VERSIONS.keys() == ARGUMENTS.keys()


@pytest.mark.smoke
@pytest.mark.parametrize("name", ARGUMENTS)
def test_both_agree_on_nearly_valid_input(compiled, name):
    rng = Random(name)
    accepted = sum(compare(compiled, name, ARGUMENTS[name](rng)) for _ in range(ROUNDS))
    assert accepted > ROUNDS // 10


@given(strategies.message_blocks(5), strategies.payloads, st.integers(0, 2), st.randoms())
def test_both_agree_on_messages_with_any_properties(compiled, block, payload, qos, rng):
    packet = encode_publish(5, b"t", payload, qos=qos, packet_id=1, properties=block)
    for data in (packet, mutate(packet * 2, rng)):
        compare(compiled, "read_plain", (data, 0, KNOWN_TOPICS, rules_of(5)))


@given(strategies.versions.flatmap(strategies.connects), st.randoms())
def test_both_agree_on_any_connect(compiled, packet, rng):
    body = body_of(packet.encode())
    for data in (body, mutate(body, rng)):
        compare(compiled, "split_connect", (data,))


@given(strategies.versions, st.data(), st.randoms())
def test_both_agree_on_any_subscribe(compiled, version, data, rng):
    body = body_of(data.draw(strategies.subscribes(version)).encode(version))
    for changed in (body, mutate(body, rng)):
        compare(compiled, "split_subscribe", (changed, version))


SESSION = Properties({PropertyId.SESSION_EXPIRY_INTERVAL: 3600, PropertyId.RECEIVE_MAXIMUM: 20})
PROPERTIES = b"\x01\x01\x02\0\0\0\x09\x03\0\2\xc3\xa9\x23\0\1\x08\0\3a/b\x09\0\1\xff\x26\0\1k\0\1v"
WILL = Will(b"a/gone", b"1", qos=1, retain=True)
USUAL = [
    ("split_connect", body_of(ConnectPacket(4, "s-1", False, 60, "user", b"secret", WILL).encode()), ()),
    ("split_connect", body_of(ConnectPacket(5, "s-1", True, 60, "user", b"", WILL, SESSION).encode()), ()),
    ("split_subscribe", body_of(SubscribePacket(1, [Subscription(b"a/+/b/#", 1)] * 2).encode(4)), (4,)),
    ("split_subscribe", body_of(SubscribePacket(1, [Subscription(b"$SYS/#", 2, True, True, 2)]).encode(5)), (5,)),
    ("read_plain", encode_publish(4, b"a/b", bytes(130), qos=1, packet_id=1), (0, KNOWN_TOPICS, rules_of(4))),
    ("read_plain", encode_publish(5, b"", b"x", properties=PROPERTIES), (0, KNOWN_TOPICS, rules_of(5))),
    ("read_plain", encode_publish(5, b"t", b"x", properties=b"\x26\0\1k\0\1v" * 2), (0, KNOWN_TOPICS, rules_of(5))),
]


@pytest.mark.parametrize(("name", "data", "more"), USUAL, ids=range(len(USUAL)))
def test_a_usual_packet_is_accepted_and_both_agree_on_each_changed_byte(compiled, name, data, more):
    assert compare(compiled, name, (data, *more))
    for place in range(min(len(data), 50)):
        compare(compiled, name, (data[:place], *more))
        for value in range(256):
            compare(compiled, name, (data[:place] + bytes((value,)) + data[place + 1 :], *more))


def test_a_subscribe_with_too_many_filters_is_left_to_python(compiled):
    assert compiled.split_subscribe(b"\0\1" + b"\0\1t\0" * 10_001, 4) is None


@pytest.mark.parametrize("size", [124, 125, 16_380, 16_381, 2_097_148, 2_097_149, MAX_REMAINING_LENGTH - 2])
def test_both_agree_on_each_size_of_the_remaining_length(compiled, size):
    is_encoded = compare(compiled, "publish_bytes", (0x30, b"t", 0, None, bytes(size)))
    assert is_encoded == (size + 3 <= MAX_REMAINING_LENGTH)
