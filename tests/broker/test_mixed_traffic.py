"""Send random packets, split at random bytes, and compare the results with a simple model."""

import tempfile
from collections import defaultdict
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings, strategies as st

from highway.storage import Durability
from tests.broker.harness import HARNESSES, BrokerHarness, FakeClient
from tests.harness import packets, packets5
from tests.harness.depth import scaled

pytestmark = pytest.mark.slow

FAST, BALANCED, SAFE = Durability
ENTRIES = ((b"+/fast/#", "fast", FAST), (b"+/safe/#", "safe", SAFE), (b"#", "other", BALANCED))
CLIENTS = 3
SPLIT_TURNS = 20  # the turn after these sends the rest; Hypothesis would otherwise try thousands of empty turns

# A message as (topic below the client's own, QoS, RETAIN, user property), or None for a PINGREQ.
requests = st.lists(
    st.one_of(
        st.none(),
        st.tuples(
            st.sampled_from(["fast/1", "fast/2", "safe/1", "other/1"]),
            st.sampled_from([0, 1, 1, 1, 2]),
            st.sampled_from([False, False, False, True]),
            st.sampled_from([None, None, "same", "own"]),
        ),
    ),
    max_size=40,
)


class Publisher:
    """A client with the bytes that it sends and the answers that the model expects."""

    def __init__(
        self, harness: BrokerHarness, number: int, script: list[tuple[str, int, bool, str | None] | None]
    ) -> None:
        self.speaks5 = number % 2 == 1
        self.peer: FakeClient = harness.connect5(f"c{number}") if self.speaks5 else harness.connect(f"c{number}")
        self.peer.take()
        self.answers: list[tuple[int, int]] = []
        self.published: dict[str, list[bytes]] = defaultdict(list)
        stream = []
        for packet_id, request in enumerate(script, 1):
            if request is None:
                stream.append(packets.PINGREQ)
                self.answers.append((0xD, 0))
                continue
            name, qos, retain, own = request
            topic, payload = f"c{number}/{name}", b"%d.%d" % (number, packet_id)
            options = {"qos": qos, "packet_id": packet_id, "retain": retain}
            if self.speaks5 and own:
                options["user_property"] = [("k", own if own == "same" else str(packet_id))]
            speak = packets5 if self.speaks5 else packets
            stream.append(speak.publish(topic, payload, **options))  # type: ignore[attr-defined]
            self.published[topic].append(payload)
            if qos:
                self.answers.append((4 if qos == 1 else 5, packet_id))
        self.stream = b"".join(stream)

    def check_answers(self) -> None:
        """Check that every request is answered once and in order."""
        got = [(first >> 4, int.from_bytes(body[:2], "big")) for first, body in self.peer.take()]
        assert got == self.answers


@settings(max_examples=scaled(60), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(st.lists(requests, min_size=CLIENTS, max_size=CLIENTS), st.data())
def test_every_message_is_stored_delivered_and_answered_once_and_in_order(scripts, data) -> None:
    with tempfile.TemporaryDirectory() as directory:
        harness = BrokerHarness(Path(directory), ENTRIES)
        try:
            check(harness, scripts, data)
        finally:
            HARNESSES.remove(harness)
            harness.dispose()


def check(harness: BrokerHarness, scripts, data) -> None:
    live = [harness.connect("all").send(packets.subscribe(1, ("#", qos))) for qos in (0,)]
    some = harness.connect5("some")
    some.subscribe(("+/fast/+", 1), ("c1/#", 0))
    publishers = [Publisher(harness, number, script) for number, script in enumerate(scripts)]
    left = [publisher.stream for publisher in publishers]
    received: dict[str, list[bytes]] = defaultdict(list)
    for turn in range(SPLIT_TURNS + 1):
        if not any(left):
            break
        harness.broker.dispatcher.buffer.begin()
        for number, publisher in enumerate(publishers):
            size = len(left[number])
            if turn < SPLIT_TURNS:
                size = data.draw(st.one_of(st.integers(0, size), st.just(size)))
            publisher.peer.feed(left[number][:size])
            left[number] = left[number][size:]
        harness.broker.dispatcher.buffer.end()
        if data.draw(st.booleans()):
            harness.settle()
    harness.settle()
    for publisher in publishers:
        publisher.check_answers()
    expected = {topic: payloads for publisher in publishers for topic, payloads in publisher.published.items()}
    for message in live[0].messages():
        received[message.topic].append(message.payload)
    assert received == expected
    assert by_topic(some.drain()) == {t: p for t, p in expected.items() if "/fast/" in t or t.startswith("c1/")}
    late = harness.connect("late").send(packets.subscribe(1, ("#", 0), ("$replay/earliest/#", 0)))
    messages = late.messages()
    assert by_topic([message for message in messages if not message.retain]) == {
        f"$replay/earliest/{topic}": payloads for topic, payloads in expected.items()
    }
    kept = {message.topic: message.payload for message in messages if message.retain}
    for publisher, script in zip(publishers, scripts, strict=True):
        check_retained(publisher, script, kept)


class Gateway:
    """A client that sends QoS 2 messages, and resends after each connect what is not complete."""

    def __init__(self, harness: BrokerHarness, name: str) -> None:
        self.harness = harness
        self.name = name
        self.open: dict[int, bytes | None] = {}  # PUBLISH without DUP by packet id, None after the PUBREC
        self.connect()

    def connect(self) -> None:
        self.peer = self.harness.connect(self.name, clean=False)
        self.peer.take()
        for packet_id, packet in self.open.items():
            self.peer.feed(packets.ack(0x62, packet_id) if packet is None else bytes([packet[0] | 8]) + packet[1:])

    def publish(self, topic: str, payload: bytes, *, retain: bool) -> None:
        packet_id = next(number for number in range(1, 100) if number not in self.open)
        self.open[packet_id] = packets.publish(topic, payload, qos=2, packet_id=packet_id, retain=retain)
        self.peer.feed(self.open[packet_id])

    def read(self) -> None:
        """Read the answers, and release the messages that the broker has received."""
        for first, body in self.peer.take():
            packet_id = int.from_bytes(body, "big")
            if first == 0x50:
                self.open[packet_id] = None
                self.peer.feed(packets.ack(0x62, packet_id))
            else:
                assert first == 0x70
                del self.open[packet_id]


steps = st.lists(st.sampled_from(["publish"] * 4 + ["retain", "read", "settle", "lose", "crash"]), max_size=40)


@settings(max_examples=scaled(60), deadline=None, suppress_health_check=[HealthCheck.too_slow])
@given(steps)
def test_qos_2_messages_are_stored_once_whatever_is_lost(steps) -> None:
    with tempfile.TemporaryDirectory() as directory:
        harness = BrokerHarness(Path(directory), ENTRIES[1:])
        try:
            check_exactly_once(harness, steps)
        finally:
            while harness in HARNESSES:
                HARNESSES.remove(harness)
            harness.dispose()


def check_exactly_once(harness: BrokerHarness, steps) -> None:
    gateways = [Gateway(harness, name) for name in ("a", "b")]
    sent: dict[str, list[bytes]] = defaultdict(list)
    kept: dict[str, bytes] = {}
    for number, step in enumerate(steps):
        gateway = gateways[number % 2]
        if step in ("publish", "retain"):
            topic, payload = f"{gateway.name}/{('safe', 'other')[number // 2 % 2]}/{number % 3}", b"%d" % number
            gateway.publish(topic, payload, retain=step == "retain")
            sent[topic].append(payload)
            if step == "retain":
                kept[topic] = payload
        elif step == "read":
            gateway.read()
        elif step == "settle":
            harness.settle()
        elif step == "lose":
            gateway.peer.drop()
            gateway.connect()
        else:
            harness.kill()
            for each in gateways:
                each.connect()
    while any(gateway.open for gateway in gateways):
        harness.settle()
        for gateway in gateways:
            gateway.read()
    late = harness.connect("late").send(packets.subscribe(1, ("#", 0), ("$replay/earliest/#", 0)))
    messages = late.messages()
    stored = by_topic([message for message in messages if not message.retain])
    assert stored == {f"$replay/earliest/{topic}": payloads for topic, payloads in sent.items()}
    assert {message.topic: message.payload for message in messages if message.retain} == kept


def by_topic(messages) -> dict[str, list[bytes]]:
    found: dict[str, list[bytes]] = defaultdict(list)
    for message in messages:
        found[message.topic].append(message.payload)
    return found


def check_retained(publisher: Publisher, script, kept: dict[str, bytes]) -> None:
    """Check that the broker retains the last message with RETAIN for each topic."""
    wanted: dict[str, bytes] = {}
    counts: dict[str, int] = defaultdict(int)
    for request in script:
        if request is None:
            continue
        topic = next(name for name in (publisher.published) if name.endswith(request[0]))
        if request[2]:
            wanted[topic] = publisher.published[topic][counts[topic]]
        counts[topic] += 1
    assert {topic: kept.get(topic) for topic in wanted} == wanted
