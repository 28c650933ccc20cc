"""Packets that are encoded once for many subscribers are the same as those encoded for each."""

import random

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.delivery import encoding
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5

ENTRIES = ((b"a/#", "a", Durability.FAST),)
TOPICS = ["a/x", "a/y", "a/x/z", "a/" + "long" * 40]


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path / "data", ENTRIES, max_inflight=50)


def fill(harness, count, *, qos=None, seed=1):
    """Publish runs of messages on several topics; with `qos` None also of mixed QoS."""
    chosen = random.Random(seed)
    publisher = harness.connect("publisher")
    for number in range(count):
        level = chosen.randrange(3) if qos is None else qos
        body = (b"%d " % number).ljust(chosen.choice([8, 30, 200]), b".")
        publisher.feed(packets.publish(chosen.choice(TOPICS), body, qos=level, packet_id=number % 60_000 + 1))
    merge_batches(harness)


def merge_batches(harness):
    """Write all messages in one frame, because small batches are not shared."""
    harness.advance(1.0)
    harness.storage.logs["a"].drain()
    harness.settle()
    assert harness.storage.logs["a"].read(0).count > encoding.MIN_RECORDS


def drain(harness, peer):
    """Receive and acknowledge all messages and return their bytes."""
    got = []
    while batch := peer.take():
        for first, body in batch:
            if first >> 4 == 3:
                got.append((first, body))
                name_end = 2 + int.from_bytes(body[:2], "big")
                if first & 6:
                    peer.feed(packets.ack(0x40 if first & 6 == 2 else 0x50, int.from_bytes(body[name_end:][:2], "big")))
            elif first == 0x62:
                peer.feed(packets.ack(0x70, int.from_bytes(body[:2], "big")))
        harness.settle()
    return got


def replayed(harness, monkeypatch, filters, *, version=4, qos=1, shared):
    if shared:
        monkeypatch.undo()
    else:
        monkeypatch.setattr("highway.broker.delivery.catch_up.find_slice", lambda *_: None)
    name = f"r-{random.random()}"
    if version == 5:
        peer = harness.connect5(name)
        peer.subscribe(*((f"$replay/earliest/{topic_filter}", qos) for topic_filter in filters))
    else:
        peer = harness.connect(name, clean=qos < 2)  # a persistent session stores its QoS 2 packet ids
        peer.send(packets.subscribe(1, *((f"$replay/earliest/{topic_filter}", qos) for topic_filter in filters)))
    return drain(harness, peer)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("version", [4, 5])
@pytest.mark.parametrize("granted", [0, 1, 2])
@pytest.mark.parametrize("published", [0, 1, 2, None])
@pytest.mark.parametrize("filters", [["a/#"], ["a/x"], ["a/y", "a/x/#"], ["a/nothing"]])
def test_shared_packets_are_the_same_as_separate_ones(filters, published, granted, version, harness, monkeypatch):
    fill(harness, 300, qos=published)
    settings = {"version": version, "qos": granted}
    alone = replayed(harness, monkeypatch, filters, shared=False, **settings)
    together = replayed(harness, monkeypatch, filters, shared=True, **settings)
    assert together == alone
    assert bool(alone) == (filters != ["a/nothing"])


def rule(topic_filter, *, allow=True):
    permissions = frozenset(Permission) if allow else {Permission.REPLAY}
    return AclRule(allow=allow, permissions=frozenset(permissions), topic_filter=topic_filter)


@pytest.mark.slow
@pytest.mark.parametrize("rules", [None, (rule(b"#"),), (rule(b"a/y", allow=False), rule(b"#"))])
def test_packets_are_encoded_once_for_all_subscribers_with_equal_options_and_permissions(tmp_path, monkeypatch, rules):
    harness = BrokerHarness(tmp_path / "data", ENTRIES, max_inflight=50, acl=rules)
    fill(harness, 200, qos=1)
    made = []
    make_slice = encoding.make_slice
    monkeypatch.setattr(encoding, "make_slice", lambda *args, **options: made.append(1) or make_slice(*args, **options))
    for number in range(5):
        peer = harness.connect(f"r{number}")
        peer.send(packets.subscribe(1, ("$replay/earliest/a/#", 1)))
        received = len(drain(harness, peer))
        skipped = harness.broker.sessions[f"r{number}"].history.skipped.get("denied", (0,))[0]
        assert received + skipped == 200
        assert bool(skipped) == (rules is not None and len(rules) == 2)
    assert len(made) == 1


@pytest.mark.slow
def test_the_number_of_shared_encodings_is_limited(harness):
    fill(harness, 200, qos=1)
    batch = harness.storage.logs["a"].read(0)
    for number in range(20):
        peer = harness.connect(f"r{number}")
        peer.send(packets.subscribe(1, ("$replay/earliest/a/#", 1), (f"$replay/earliest/a/{number}", 0)))
        drain(harness, peer)
        peer.send(packets.subscribe(1, ("a/#", 1), (f"a/{number}", 0)))
    assert 0 < len(batch.encodings) <= encoding.MAX_KINDS


def test_packets_that_depend_on_the_subscriber_are_not_shared(harness):
    publisher = harness.connect5("publisher")
    for number in range(50):
        publisher.send(packets5.publish("a/x", b"%d" % number, qos=0, user_property=[("n", str(number))]))
    merge_batches(harness)
    plain = harness.connect5("plain")
    plain.subscribe(("$replay/earliest/a/#", 0))
    expected = [[("user_property", ("n", str(number)))] for number in range(50)]
    assert [list(message.properties) for message in plain.messages()] == expected
    small = harness.connect5("small", maximum_packet_size=1000)
    small.subscribe(("$replay/earliest/a/#", 0), subscription_identifier=7)
    messages = small.messages()
    assert len(messages) == 50
    assert all(("subscription_identifier", 7) in message.properties for message in messages)


def test_a_full_window_stops_within_a_shared_batch(harness):
    fill(harness, 200, qos=1)
    peer = harness.connect("r")
    peer.send(packets.subscribe(1, ("$replay/earliest/a/#", 1)))
    first = peer.messages()
    session = harness.broker.sessions["r"]
    assert (len(first), session.inflight.quota) == (50, 0)
    assert session.inflight.full_since_ms == harness.clock.now_ms()
    assert len(drain(harness, peer)) == 0
    for message in first:
        peer.send(packets.ack(0x40, message.packet_id))
    assert len(first) + len(drain(harness, peer)) == 200
    assert session.inflight.full_since_ms is None
