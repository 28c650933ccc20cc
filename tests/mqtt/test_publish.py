import pytest
from hypothesis import given, strategies as st

from highway.errors import ProtocolError
from highway.mqtt import ConnectPacket, PublishPacket, ServerProtocol, encode_publish, publish, publish_first_byte
from highway.mqtt.properties import _check_short_block
from highway.mqtt.publish_encoder import Varints
from tests.mqtt.strategies import message_blocks, topic_names
from tests.mqtt.streams import received

sizes = st.one_of(st.integers(0, 300), st.sampled_from([100, 101, 102, 103, 104, 105, 16_370, 16_384, 70_000]))
messages = st.lists(
    st.tuples(st.integers(1, 65_535), sizes.map(lambda size: (bytes(range(256)) * 274)[:size])), min_size=1, max_size=12
)


def events_of(data: bytes, version: int = 4, known: tuple[bytes, ...] = (), **options) -> tuple[list, ServerProtocol]:
    """Return the events in `data`, with messages of `known` topics as columns."""
    protocol = ServerProtocol(**options)
    received(protocol, ConnectPacket(version, "x").encode())
    return received(protocol, data, {topic: topic for topic in known}), protocol


@pytest.mark.slow
@pytest.mark.parametrize("is_known", [False, True])
@given(topic_names, messages, st.integers(0, 2), message_blocks(5), st.sampled_from([4, 5]), st.booleans())
def test_messages_can_be_encoded_and_decoded(is_known, topic_name, batch, qos, raw, version, retain):
    properties = raw if version == 5 else b""
    data = b"".join(
        encode_publish(version, topic_name, payload, qos=qos, packet_id=number, retain=retain, properties=properties)
        for number, payload in batch
    )
    events, protocol = events_of(data, version, (topic_name,) if is_known else ())
    assert protocol.error is None
    assert [event.payload for event in events] == [payload for _, payload in batch]
    assert [event.packet_id for event in events] == [number if qos else 0 for number, _ in batch]
    assert {(event.topic_name, event.qos, event.retain, event.properties) for event in events} == {
        (topic_name, qos, retain, properties)
    }


def plain_events(data: bytes, version: int = 4) -> int:
    """Return how many messages with topic `t` are read as columns."""
    protocol = ServerProtocol()
    received(protocol, ConnectPacket(version, "x").encode())
    assert protocol.publishes is not None
    protocol.publishes.known_topics = {b"t": "t"}
    columns = publish.PublishColumns()
    protocol.publishes.read_plain(data, 0, columns, [])
    return len(columns.payloads)


@pytest.mark.parametrize(
    ("special", "version"),
    [
        (encode_publish(4, b"u", b"x"), 4),
        (encode_publish(4, b"t", b"x", qos=1, packet_id=1, dup=True), 4),
        (encode_publish(4, b"t", b"x", qos=2, packet_id=1, dup=True), 4),
        (encode_publish(4, b"t", b"x", qos=1, packet_id=0), 4),
        (encode_publish(4, b"t", b"x" * 20_000), 4),
        (encode_publish(4, b"t", b"x")[:-1], 4),
        (b"\x32\x03\0\1t", 4),  # without space for a packet id
        (encode_publish(5, b"t", b"x", properties=b"\x23\0\1"), 5),  # a topic alias
        (encode_publish(5, b"t", b"x", properties=b"\x26\0\x10highway-producer\0\1p"), 5),
        (encode_publish(5, b"t", b"x", properties=b"\x26\0\1k\0\1\xff"), 5),  # invalid UTF-8
        (encode_publish(5, b"t", b"x", properties=b"\x26\0\1k\0\1\0"), 5),
        (
            encode_publish(5, b"t", b"x", properties=b"\x26\0\1k\0\3a\0b\x26\0\1m\0\1v"),
            5,
        ),  # U+0000 before the last value
        (
            encode_publish(5, b"t", b"x", properties=b"\x26\0\1k\1\1v"),
            5,
        ),  # a value that exceeds the properties by 256 B
        (encode_publish(5, b"t", b"x", properties=b"\x26\0\1k\1\3v\0v"), 5),
        (b"\x30\x05\0\1t\x05\x26", 5),  # properties that exceed the packet
    ],
)
def test_messages_that_need_a_closer_look_are_not_read_as_columns(special, version):
    plain = encode_publish(version, b"t", b"x")
    assert plain_events(plain * 3 + special, version) == 3


@pytest.mark.parametrize("retain", [False, True])
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_messages_with_every_qos_are_read_as_columns(qos, retain):
    assert plain_events(encode_publish(4, b"t", b"x", qos=qos, packet_id=1, retain=retain) * 3) == 3


def test_messages_with_different_user_properties_are_read_as_columns():
    blocks = [b"\x26\0\2ts\0\3%03d" % number for number in range(100)]
    assert plain_events(b"".join(encode_publish(5, b"t", b"x", properties=block) for block in blocks), 5) == 100


@pytest.mark.parametrize(
    "block", [b"\x26\0\2ts\0\3a\0b", b"\x26\0\2ts\0\3a\xffb", b"\x26\0\2ts\0\2ab\1", b"\x26\0\2t\0\0\3abc"]
)
def test_an_invalid_property_after_a_similar_valid_one_is_not_read_as_a_column(block):
    usual = encode_publish(5, b"t", b"x", properties=b"\x26\0\2ts\0\3abc")
    assert plain_events(usual * 2 + encode_publish(5, b"t", b"x", properties=block), 5) == 2


def test_a_payload_may_look_like_the_next_packet():
    inner = encode_publish(4, b"t", b"boo", qos=1, packet_id=9)
    payloads = [inner, inner * 3, b"", inner[:-1], b"\x00\x01t" * 5]
    data = b"".join(encode_publish(4, b"t", payload, qos=1, packet_id=5) for payload in payloads * 10)
    for known in ((), (b"t",)):
        events, _ = events_of(data, known=known)
        assert [event.payload for event in events] == payloads * 10


def test_packet_id_0_after_valid_packets_is_an_error():
    ids = [1, 2, 0, 3]
    data = b"".join(encode_publish(4, b"t", b"%d" % number, qos=1, packet_id=number) for number in ids)
    for known in ((), (b"t",)):
        events, protocol = events_of(data, known=known)
        assert [event.payload for event in events] == [b"1", b"2"]
        assert isinstance(protocol.error, ProtocolError)
        assert "packet id 0" in str(protocol.error)


def test_topic_aliases_are_resolved():
    data = [
        encode_publish(5, b"t/1", b"1", properties=b"\x23\0\1"),
        encode_publish(5, b"", b"2", properties=b"\x23\0\1"),
        encode_publish(5, b"", b"3", properties=b"\x23\0\1"),
        encode_publish(5, b"t/2", b"4", properties=b"\x23\0\1\x26\0\1k\0\1v"),
        encode_publish(5, b"", b"5", qos=1, packet_id=1, properties=b"\x23\0\1"),
    ]
    events, protocol = events_of(b"".join(data), 5, (b"t/1", b"t/2"), topic_alias_maximum=1)
    assert protocol.error is None
    assert [event.topic_name for event in events] == [b"t/1", b"t/1", b"t/1", b"t/2", b"t/2"]
    assert [event.properties for event in events] == [b"", b"", b"", b"\x26\0\1k\0\1v", b""]
    other, protocol = events_of(data[1], 5, topic_alias_maximum=1)
    assert other == []
    assert protocol.error is not None


def test_only_short_property_blocks_are_kept():
    _check_short_block.cache_clear()
    for length, kept in ((251, 0), (250, 1)):
        raw = b"\x26\0%c" % length + b"k" * length + b"\0\1v"
        events, _ = events_of(encode_publish(5, b"t", b"", properties=raw), 5)
        assert events[0].properties == raw
        assert _check_short_block.cache_info().currsize == kept


def test_an_alias_that_gets_a_long_topic_no_longer_stands_for_its_short_one():
    alias, short, long = b"\x23\0\1", b"t", b"t" * 257
    data = b"".join(encode_publish(5, topic, b"", properties=alias) for topic in (short, b"", long, b""))
    events, _ = events_of(data, 5, (short, long), topic_alias_maximum=1)
    assert [event.topic_name for event in events] == [short, short, long, long]


@pytest.mark.parametrize(("length", "plain"), [(256, 3), (257, 0)])
def test_messages_with_an_alias_of_a_short_topic_are_plain(length: int, plain: int) -> None:
    topic = b"t" * length
    protocol = ServerProtocol(topic_alias_maximum=10)
    alias = b"\x23\0\x01"
    received(protocol, ConnectPacket(5, "x").encode() + encode_publish(5, topic, b"1", properties=alias))
    protocol.publishes.known_topics = {topic: "t"}
    columns = publish.PublishColumns()
    data = b"".join(encode_publish(5, b"", payload, properties=alias) for payload in (b"2", b"33", b"4"))
    assert protocol.publishes.read_plain(data, 0, columns, []) == (len(data) if plain else 0)
    assert (columns.routes, columns.properties) == (["t"] * plain, [b""] * plain)
    assert columns.payloads == [b"2", b"33", b"4"][:plain]


def test_messages_of_one_topic_may_differ_in_qos():
    sent = [(0, b"0123456789")] * 3 + [(1, b"abcdefgh")] * 3 + [(0, b"0123456789")] * 2 + [(2, b"abcdefgh")] * 3
    data = b"".join(encode_publish(4, b"t", payload, qos=qos, packet_id=7) for qos, payload in sent)
    events, _ = events_of(data, known=(b"t",))
    assert [(event.qos, event.payload) for event in events] == sent


def test_the_cache_of_lengths_is_bounded():
    headers = Varints(b"\x30")
    for length in (3, 200, 20_000, 3_000_000):
        payload = bytes(length - 3)
        assert headers[length] + b"\0\1t" + payload == encode_publish(4, b"t", payload)
    assert len(headers) == 3


def test_the_flags_of_the_first_byte_are_decoded():
    assert publish_first_byte(0, dup=True) == 0x30
    assert publish_first_byte(2, retain=True, dup=True) == 0x3D
    packet = PublishPacket(b"t", 0x3D, b"")
    assert (packet.qos, packet.retain, packet.dup) == (2, True, True)
    assert repr(packet).startswith("PublishPacket(topic_name=b't', qos=2")


@pytest.mark.parametrize("count", [1000, 1001, 100_000])
def test_a_packet_has_at_most_1000_user_properties(count: int) -> None:
    events, protocol = events_of(encode_publish(5, b"t", b"", properties=b"\x26\0\0\0\0" * count), 5)
    assert len(events) == (count == 1000)
    assert getattr(protocol.error, "reason_code", None) == (None if count == 1000 else 0x97)


@pytest.mark.slow
@given(
    st.sampled_from([b"t", b"t" * 100, b"t" * 255, b"t" * 256]),
    sizes,
    st.integers(0, 2),
    st.sampled_from([4, 5]),
    st.one_of(st.none(), st.tuples(st.integers(0, 8), st.integers(0, 255))),
    st.integers(-2, 2),
)
def test_a_single_message_is_read_like_one_of_many(topic, size, qos, version, change, more):
    data = bytearray(encode_publish(version, topic, bytes(size), qos=qos, packet_id=0x0102))
    if change is not None and change[0] < len(data):
        data[change[0]] = change[1]
    data = bytes(data[:more] if more < 0 else data + b"\0" * more)
    protocol = ServerProtocol()
    received(protocol, ConnectPacket(version, "x").encode())
    protocol.publishes.known_topics = {topic: "t"}
    columns, packet_ids = publish.PublishColumns(), []
    end = protocol.publishes.read_plain(data, 0, columns, packet_ids)
    expected = None
    if end == len(data) and columns.flags == [1] and columns.properties == [b""]:
        expected = columns.routes[0], packet_ids[0], columns.payloads[0]
    assert protocol.publishes.read_single(data) == expected
