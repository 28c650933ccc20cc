"""MQTT 5 user properties for replays, idempotent publishers, gap notices and fetches."""

import struct
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st

from highway.broker.publishing.requests import MAX_GAPS, WINDOW, StoredSequences
from highway.errors import DiskFullError
from highway.mqtt import (
    V5,
    ConnectPacket,
    PacketType,
    Properties,
    SubscribePacket,
    Subscription,
    encode_properties,
    encode_publish,
)
from highway.mqtt.packets import PubackPacket, SubackPacket, decode_packet
from highway.mqtt.properties import decode_properties
from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient
from tests.harness import packets
from tests.harness.depth import scaled

T = b"t"


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    return BrokerHarness(tmp_path, ((b"safe", "safe", Durability.SAFE), (b"#", "other", Durability.FAST)))


def user(**pairs: str) -> Properties:
    properties = Properties()
    for name, value in pairs.items():
        properties.add_user_property(name.replace("_", "-"), value)
    return properties


def connect(harness: BrokerHarness, client_id: str, *, expiry: int = 0, clean: bool = True, **pairs: str) -> FakeClient:
    properties = user(**pairs)
    properties.session_expiry_interval = expiry
    packet = ConnectPacket(V5, client_id, clean, 0, properties=properties)
    peer = FakeClient(harness, client_id, clean=clean, connect=packet.encode())
    peer.link.written.clear()
    return peer


def subscribe(peer: FakeClient, topic_filter: str = "t", qos: int = 1, **pairs: str) -> int:
    """Subscribe with options and return the reason code. Messages stay in the link."""
    packet = SubscribePacket(1, [Subscription(topic_filter.encode(), qos)], user(**pairs))
    peer.send(packet.encode(V5))
    first, body = packets.PacketSplitter().feed(bytes(peer.link.written))[0]
    suback = decode_packet(packets.packet(first, body), V5)
    assert isinstance(suback, SubackPacket)
    return suback.reason_codes[0]


def received(peer: FakeClient) -> list[tuple[str, bytes, dict[str, str]]]:
    """Return (topic, payload, user properties) of received messages, and acknowledge them."""
    found = []
    for first, body in peer.take():
        if first >> 4 != PacketType.PUBLISH:
            continue
        message = packets.parse_publish(first, body)
        length = message.payload[0]
        assert length < 0x80
        raw, payload = message.payload[1 : 1 + length], message.payload[1 + length :]
        found.append((message.topic, payload, dict(decode_properties(raw, PacketType.PUBLISH).user_properties)))
        if message.qos:
            peer.send(packets.ack(0x40, message.packet_id))
    return found


def publish(harness: BrokerHarness, first: int, count: int, topic: bytes = T) -> None:
    publisher = harness.connect("publisher")
    publisher.send(
        b"".join(packets.publish(topic, b"%d" % n, qos=1, packet_id=n + 1) for n in range(first, first + count))
    )
    publisher.drop()


def send(peer: FakeClient, packet_id: int, payload: bytes, topic: bytes = T, **pairs: str) -> PubackPacket:
    raw = encode_properties(user(**pairs), PacketType.PUBLISH)
    peer.send(encode_publish(V5, topic, payload, qos=1, packet_id=packet_id, properties=raw))
    ((first, body),) = peer.take()
    packet = decode_packet(packets.packet(first, body), V5)
    assert isinstance(packet, PubackPacket)
    return packet


def test_replay_from_starts_a_replay_and_with_offset_adds_offsets(harness: BrokerHarness) -> None:
    publish(harness, 0, 5)
    reader = connect(harness, "r")
    assert subscribe(reader, replay_from="3", with_offset="1") == 1
    publish(harness, 5, 1)
    got = received(reader)
    now = str(harness.clock.now_ms())
    assert got == [
        ("t", b"3", {"offset": "3", "timestamp": now}),
        ("t", b"4", {"offset": "4", "timestamp": now}),
        ("t", b"5", {"offset": "5", "timestamp": now}),
    ]


def test_resent_messages_carry_their_offset_and_timestamp(harness: BrokerHarness) -> None:
    reader = connect(harness, "r", expiry=100, clean=False)
    subscribe(reader, with_offset="1")
    publish(harness, 0, 2)
    timestamp = str(harness.clock.now_ms())
    reader.drop()
    harness.advance(5)
    resent = harness.connect5("r", clean_start=False, session_expiry_interval=100).messages()
    assert [(message.dup, message.all("user_property")) for message in resent] == [
        (True, [("offset", str(number)), ("timestamp", timestamp)]) for number in range(2)
    ]


def test_with_offset_alone_starts_no_replay(harness: BrokerHarness) -> None:
    publish(harness, 0, 2)
    reader = connect(harness, "r")
    subscribe(reader, with_offset="1")
    publish(harness, 2, 1)
    assert [(payload, pairs["offset"]) for _, payload, pairs in received(reader)] == [(b"2", "2")]


def test_replay_until_ends_the_subscription_and_notifies_subscribers_of_end_topics(harness: BrokerHarness) -> None:
    publish(harness, 0, 10)
    reader = connect(harness, "r")
    subscribe(reader, "$end/other", 0)
    reader.take()
    subscribe(reader, replay_from="2", replay_until="5")
    assert [(topic, payload) for topic, payload, _ in received(reader)] == [
        ("t", b"2"),
        ("t", b"3"),
        ("t", b"4"),
        ("$end/other", b'{"until": 5}'),
    ]
    assert [subscription.name for subscription in harness.broker.sessions["r"].subscriptions] == [b"$end/other"]
    publish(harness, 10, 1)
    assert received(reader) == []


@pytest.mark.parametrize(
    ("until", "payloads"), [("5", [b"2", b"3", b"4"]), ("-1", [b"7", b"8"]), ("99", [b"7", b"8", b"9"])]
)
def test_a_count_runs_back_from_replay_until(harness: BrokerHarness, until: str, payloads: list[bytes]) -> None:
    publish(harness, 0, 10)
    reader = connect(harness, "r")
    subscribe(reader, replay_from="-3", replay_until=until)
    assert [payload for _, payload, _ in received(reader)] == payloads


def test_replay_rate_limits_the_rate_of_messages(harness: BrokerHarness) -> None:
    publish(harness, 0, 100)
    reader = connect(harness, "r")
    subscribe(reader, qos=0, replay_from="earliest", replay_rate="10/s")
    got = received(reader)
    assert len(got) <= 1
    for _ in range(20):
        harness.advance(0.1)
        got += received(reader)
    assert 18 <= len(got) <= 22
    assert [int(payload) for _, payload, _ in got] == list(range(len(got)))


@pytest.mark.parametrize(
    "bad",
    [
        {"replay_from": "soon"},
        {"replay_rate": "fast"},
        {"replay_rate": "0/s"},
        {"replay_from": "99"},
        {"replay_until": "x"},
    ],
)
def test_invalid_options_are_refused_with_a_reason(harness: BrokerHarness, bad: dict[str, str]) -> None:
    publish(harness, 0, 3)
    reader = connect(harness, "r")
    assert subscribe(reader, **bad) == 0x8F
    assert b"refused" in reader.link.written or b"beyond" in reader.link.written
    assert list(harness.broker.sessions["r"].subscriptions) == []


def test_options_survive_a_restart(harness: BrokerHarness) -> None:
    reader = connect(harness, "r", expiry=300, clean=False)
    subscribe(reader, with_offset="1", replay_from="earliest")
    reader.drop()
    harness.restart()
    publish(harness, 0, 1)
    back = connect_and_keep(harness, "r")
    assert [(payload, pairs["offset"]) for _, payload, pairs in received(back)] == [(b"0", "0")]


def connect_and_keep(harness: BrokerHarness, client_id: str) -> FakeClient:
    properties = Properties()
    properties.session_expiry_interval = 300
    return FakeClient(
        harness, client_id, clean=False, connect=ConnectPacket(V5, client_id, False, 0, properties=properties).encode()
    )


def test_a_gap_is_reported_with_the_next_message(harness: BrokerHarness) -> None:
    publish(harness, 0, 3)
    harness.advance(2)
    harness.kill()
    first = harness.storage.logs["other"].log_end_offset
    assert first > 3
    publish(harness, 3, 2)
    reader = connect(harness, "r")
    subscribe(reader, replay_from="earliest")
    assert [(payload, pairs) for _, payload, pairs in received(reader)] == [
        (b"0", {}),
        (b"1", {}),
        (b"2", {}),
        (b"3", {"gap": f"3-{first - 1}", "gap-reason": "unclean-stop"}),
        (b"4", {}),
    ]


def test_acknowledgements_contain_the_offset_on_request(harness: BrokerHarness) -> None:
    publisher = connect(harness, "p", ack_offsets="1")
    send(publisher, 1, b"first", topic=T)  # waits for reserved offsets
    assert dict(send(publisher, 2, b"a").properties.user_properties) == {"offset": "1", "durability": "FAST"}
    puback = send(publisher, 3, b"b", topic=b"safe")
    assert dict(puback.properties.user_properties) == {"offset": "0", "durability": "SAFE"}


def test_a_message_can_request_higher_but_not_lower_durability(harness: BrokerHarness) -> None:
    publisher = connect(harness, "p", ack_offsets="1")
    assert dict(send(publisher, 1, b"a", durability="SAFE").properties.user_properties)["durability"] == "SAFE"
    puback = send(publisher, 2, b"b", topic=b"safe", durability="FAST")
    assert dict(puback.properties.user_properties)["durability"] == "SAFE"
    raw = encode_properties(user(durability="SAFE"), PacketType.PUBLISH)
    packet = encode_publish(V5, T, b"c", qos=1, packet_id=3, properties=raw)
    publisher.feed_once(packet)
    assert publisher.take() == [], "acknowledged before the sync"
    harness.settle()
    assert len(publisher.take()) == 1


def test_a_sequence_is_stored_once_across_crashes(harness: BrokerHarness, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    for start in range(3):
        publisher = connect(harness, "p")
        for number in range(5):
            puback = send(
                publisher,
                number + 1,
                b"%d" % number,
                topic=b"safe",
                highway_producer="gw",
                highway_sequence=str(number),
            )
            assert puback.reason_code < 0x80
        assert harness.broker.core.counters.repeated == (5 if start else 0)
        harness.kill()
    reader = harness.connect("r").send(packets.subscribe(1, ("$replay/earliest/safe", 0)))
    assert [message.payload for message in reader.messages()] == [b"0", b"1", b"2", b"3", b"4"]
    repeated = [record for record in caplog.records if "has sent this sequence before" in record.getMessage()]
    assert [record.__dict__["about"] for record in repeated] == [{"client": "p", "topic": "safe"}] * 10


def test_sequences_are_separate_for_each_producer_and_log(harness: BrokerHarness) -> None:
    publisher = connect(harness, "p")
    send(publisher, 1, b"a", highway_producer="one", highway_sequence="5")
    send(publisher, 2, b"b", highway_producer="two", highway_sequence="5")
    send(publisher, 3, b"c", topic=b"safe", highway_producer="one", highway_sequence="5")
    send(publisher, 4, b"d", highway_producer="one", highway_sequence="4")
    assert harness.storage.logs["other"].log_end_offset == 3
    assert harness.storage.logs["safe"].log_end_offset == 1


def test_a_producer_of_another_user_has_its_own_sequences(harness: BrokerHarness) -> None:
    evil, gateway = connect(harness, "evil"), connect(harness, "gateway")
    for _ in range(2):
        harness.broker.sessions["evil"].owner, harness.broker.sessions["gateway"].owner = "mallory", "gw"
        send(evil, 1, b"evil", highway_producer="gw", highway_sequence="9" * 17)
        send(gateway, 1, b"good", highway_producer="gw", highway_sequence="1")
        harness.restart()
        evil, gateway = connect(harness, "evil"), connect(harness, "gateway")
    assert harness.storage.logs["other"].log_end_offset == 2


def test_sequences_out_of_order_and_with_gaps_are_stored_once_each(harness: BrokerHarness) -> None:
    order = [7, 5, 6, 1000, 999, 2022, 1001, 998, 10**17, 3, 10**16, 10**16 + 1]
    expected = [b"%d" % number for number in order]
    for _ in range(3):
        publisher = connect(harness, "p")
        for number in [*order, *reversed(order)]:
            puback = send(
                publisher, 1, b"%d" % number, topic=b"safe", highway_producer="gw", highway_sequence=str(number)
            )
            assert puback.reason_code < 0x80
        harness.kill()
        reader = harness.connect("r").send(packets.subscribe(1, ("$replay/earliest/safe", 0)))
        assert [message.payload for message in reader.messages()] == expected


def test_a_refused_message_is_stored_when_it_is_resent_after_later_ones(harness: BrokerHarness) -> None:
    publisher = connect(harness, "p")
    send(publisher, 1, b"1", highway_producer="gw", highway_sequence="1")
    harness.storage._committer.fault = DiskFullError("no space")
    refused = encode_properties(user(highway_producer="gw", highway_sequence="2"), PacketType.PUBLISH)
    publisher.send(encode_publish(V5, T, b"2", qos=1, packet_id=2, properties=refused))
    harness.storage._committer.fault = None
    publisher = connect(harness, "p")
    for sequence in (3, 2, 3, 2, 1):
        send(publisher, 1, b"%d" % sequence, highway_producer="gw", highway_sequence=str(sequence))
    reader = harness.connect("r").send(packets.subscribe(1, ("$replay/earliest/#", 0)))
    assert [message.payload for message in reader.messages()] == [b"1", b"3", b"2"]


@pytest.mark.slow
def test_a_gateway_that_sends_its_backlog_after_live_messages_loses_nothing(harness: BrokerHarness) -> None:
    publisher = connect(harness, "p")
    for number in (*range(5000, 5010), *range(1, 200), *range(1, 200)):
        puback = send(publisher, 1, b"%d" % number, topic=b"safe", highway_producer="gw", highway_sequence=str(number))
        assert puback.reason_code < 0x80
        if number == 100:
            harness.kill()
            publisher = connect(harness, "p")
    assert harness.storage.logs["safe"].log_end_offset == 10 + 199


@pytest.mark.slow
def test_a_sequence_too_old_to_be_known_is_refused(harness: BrokerHarness) -> None:
    publisher = connect(harness, "p")
    for number in (1, 3, *range(4000, 4000 + WINDOW + 40, 2)):  # more gaps than the broker remembers
        assert (
            send(publisher, 1, b"x", topic=b"safe", highway_producer="gw", highway_sequence=str(number)).reason_code
            < 0x80
        )
    end = harness.storage.logs["safe"].log_end_offset
    assert [
        send(publisher, 1, b"x", topic=b"safe", highway_producer="gw", highway_sequence=n).reason_code for n in "123"
    ] == [0x83] * 3
    assert harness.storage.logs["safe"].log_end_offset == end
    assert not publisher.link.closed
    assert send(publisher, 1, b"x", topic=b"safe", highway_producer="gw", highway_sequence="9000").reason_code < 0x80


def test_sequences_stored_by_an_earlier_version_are_recognised(harness: BrokerHarness) -> None:
    """That version stored the highest sequence and which of the 1,024 before it were missing."""
    highest, missing = 5000, 0b101  # 4999 and 4997
    harness.storage.put([(b"P/safe\0gw", highest.to_bytes(8, "big") + missing.to_bytes(1, "big"))], Durability.SAFE)
    harness.settle()
    for start in (harness.kill, harness.kill):
        start()
        publisher = connect(harness, "p")
        codes = [
            send(publisher, 1, b"%d" % n, topic=b"safe", highway_producer="gw", highway_sequence=str(n)).reason_code
            for n in (5000, 4998, 5000 - 1024, 4999, 4997, 5000 - 1024 - 1, 5001)
        ]
        assert [code < 0x80 for code in codes] == [True] * 5 + [False, True]
        reader = harness.connect("r").send(packets.subscribe(1, ("$replay/earliest/safe", 0)))
        assert [message.payload for message in reader.messages()] == [b"4999", b"4997", b"5001"]


def test_gaps_stored_with_a_smaller_window_are_recognised() -> None:
    """An earlier version had a bit for each of the last 1,024 sequences only."""
    gaps = [(50, 70), (3000, 3010), (3500, 3976), (4200, 4210)]  # the first bit is for 3976
    missing = sum(1 << 4999 - sequence for sequence in range(4200, 4210))
    value = struct.pack(">QB6Q", 5000, 6, 10, 50, 70, 3000, 3010, 3500) + missing.to_bytes(128, "big")
    stored = StoredSequences.decode(value)
    for sequence in range(10, 5001):
        assert stored.has(sequence) == (not any(start <= sequence < end for start, end in gaps)), sequence
    assert stored.has(9) is None
    assert StoredSequences.decode(stored.encode()) == stored
    assert stored.plus(10_000).has(3600) is False


runs = st.tuples(st.integers(0, 3000), st.integers(1, 1200), st.integers(1, 3))


@pytest.mark.slow
@settings(deadline=None, max_examples=scaled(50))
@given(st.lists(runs, max_size=8))
def test_known_sequences_agree_with_a_set(sequences: list[tuple[int, int, int]]) -> None:
    stored, model = StoredSequences(-1, 0), set[int]()
    for start, count, step in sequences:
        for sequence in range(start, start + count * step, step):
            known = stored.has(sequence)
            assert known in (sequence in model, None)
            if known is False:
                stored = stored.plus(sequence)
                model.add(sequence)
        for sequence in range(0, 10_000, 7):
            known = stored.has(sequence)
            assert known in (sequence in model, None)
            assert known is not None or sequence < max(model) - WINDOW
        assert StoredSequences.decode(stored.encode()) == stored
        assert len(stored.encode()) < 430
    gaps = sum(number + 1 not in model for number in model) + (0 not in model)
    if gaps <= MAX_GAPS:
        assert stored.floor == 0


@pytest.mark.parametrize(
    "bad",
    [
        {"highway-producer": "x", "highway-sequence": "-1"},
        {"highway-producer": "", "highway-sequence": "1"},
        {"highway-producer": "x"},
        {"highway-sequence": "1"},
        {"durability": "MAYBE"},
    ],
)
def test_invalid_requests_end_the_connection(harness: BrokerHarness, bad: dict[str, str]) -> None:
    publisher = connect(harness, "p")
    raw = encode_properties(user(**bad), PacketType.PUBLISH)
    publisher.send(encode_publish(V5, T, b"c", qos=1, packet_id=3, properties=raw))
    assert publisher.take() == [(0xE0, b"\x83")]
    assert harness.storage.logs["other"].log_end_offset == 0


def test_a_request_by_publish_fetches_a_message(harness: BrokerHarness) -> None:
    publish(harness, 0, 3)
    client = connect(harness, "c")
    subscribe(client, "answers")
    client.take()
    for offset, status in (("1", "OK"), ("7", "OFFSET_NOT_FOUND")):
        properties = Properties()
        properties.response_topic = b"answers"
        properties.correlation_data = b"id"
        raw = encode_properties(properties, PacketType.PUBLISH)
        client.send(encode_publish(V5, f"$fetch/{offset}/t".encode(), b"", qos=0, properties=raw))
        ((topic, payload, pairs),) = received(client)
        assert (topic, payload) == ("answers", b"1" if status == "OK" else b"")
        assert pairs["status"] == status
        assert pairs["offset"] == offset
        assert (pairs["log-start"], pairs["high-watermark"]) == ("0", "3")
    assert harness.storage.logs["other"].log_end_offset == 3, "a request and its answer must not be stored"


def test_unsubscribing_a_replay_also_ends_the_retained_messages_of_the_subscription_before_it(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path)
    publisher = harness.connect("p")
    for number in range(3):
        publisher.send(packets.publish(f"t/{number}", b"x", qos=1, packet_id=1, retain=True))
    peer = harness.connect5("c", receive_maximum=1)
    peer.subscribe(("t/#", 1))
    (first,) = peer.messages()
    peer.subscribe(("t/#", 1), user_property=[("replay-from", "latest")])
    peer.unsubscribe("t/#")
    peer.send(packets.ack(0x40, first.packet_id))
    assert peer.messages() == []
