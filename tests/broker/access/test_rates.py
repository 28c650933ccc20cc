"""`publish_rate`, `publish_bytes` and `new_topics` hold within one read, and count what packets expand to."""

import random
from pathlib import Path

import pytest

from highway.broker.access.token_bucket import Rate
from tests.broker.bundles import bundle_of, stored
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5
from tests.harness.depth import seeds


def mixed_messages(rng: random.Random, count: int) -> tuple[bytes, list[bytes], int]:
    """Return packets of all kinds with at least `count` messages, their payloads, and the number of their answers."""
    data, payloads, answers = b"", [], 0
    while len(payloads) < count:
        kind, run = rng.choice(["plain", "qos", "checked", "bundle"]), rng.randrange(1, 60)
        new = [b"%0*d" % (rng.choice([1, 200]), number) for number in range(len(payloads), len(payloads) + run)]
        if kind == "bundle":
            data += bundle_of(new, len(payloads))
            answers += 1
        else:
            options = {"user_property": [("durability", "FAST")]} if kind == "checked" else {}
            qos = int(kind == "qos")
            data += b"".join(packets5.publish("t", payload, qos=qos, packet_id=7, **options) for payload in new)
            answers += qos * run
        payloads += new
    return data, payloads, answers


@pytest.mark.parametrize("seed", seeds(6))
def test_the_messages_of_one_read_follow_the_rate_and_none_is_lost(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    rate = rng.choice([8, 16, 64])
    harness = BrokerHarness(tmp_path, publish_rate=Rate(rate, 1))
    data, payloads, answers = mixed_messages(rng, 200)
    device = harness.connect5("device").send(data)
    for second in range(1, len(payloads) // rate + 2):
        assert stored(harness, "other") == payloads[: second * rate]
        harness.advance(1)
    assert [ack.reason_code < 0x80 for ack in device.acks()] == [True] * answers
    assert device.link.reading


@pytest.mark.parametrize("then", ["reconnect", "restart"])
def test_packets_that_wait_for_the_rate_outlast_their_connection(tmp_path: Path, then: str) -> None:
    harness = BrokerHarness(tmp_path, publish_rate=Rate(5, 1))
    payloads = [b"%d" % number for number in range(30)]
    device = harness.connect5("device", will=("t", b"died", 0, False))
    device.send(b"".join(packets5.publish("t", payload) for payload in payloads) + packets5.disconnect())
    if then == "restart":
        harness.restart()
        harness.advance(60)
    else:
        harness.connect5("device").send(packets5.publish("t", b"in debt"))
        harness.advance(1)
        assert stored(harness, "other") == payloads
        harness.advance(5)
        payloads.append(b"in debt")
    reader = harness.connect5("reader")
    reader.subscribe(("$replay/earliest/t", 0))
    assert [message.payload for message in reader.drain()] == payloads


def test_a_resent_bundle_goes_on_where_it_was(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, publish_rate=Rate(10, 1))
    payloads = [b"%d" % number for number in range(100)]
    for _ in range(6):
        gateway = harness.unsettled(packets5.connect("gateway") + bundle_of(payloads))
        for _ in range(20):
            harness.advance(0.1)
        gateway.drop()
    assert stored(harness, "other") == payloads


def test_a_ping_does_not_wait_for_the_rate_of_messages(tmp_path: Path) -> None:
    device = BrokerHarness(tmp_path, publish_rate=Rate(1, 60)).connect5("device")
    assert device.send(packets5.publish("t", b"1") + packets.PINGREQ).take() == [(0xD0, b"")]


@pytest.mark.parametrize("way", ["payload", "alias", "short alias", "bundle"])
def test_bytes_count_as_they_are_stored(tmp_path: Path, way: str) -> None:
    harness = BrokerHarness(tmp_path, publish_bytes=Rate(10_000, 1))
    name = "t" * (250 if way == "short alias" else 1000)
    with_alias = packets5.publish(name, b"", topic_alias=1) + packets5.publish("", b"", topic_alias=1) * 999
    data = {
        "payload": packets5.publish("t", bytes(1000)) * 1000,
        "bundle": b"".join(bundle_of([bytes(1000)], number) for number in range(100)),
    }.get(way, with_alias)
    harness.connect5("device").send(data)
    size = 250 if way == "short alias" else 1000
    assert 9000 <= len(stored(harness, "other")) * size <= 11_000


def test_new_topics_of_one_read_follow_their_rate(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, new_topics=Rate(10, 1))
    harness.connect5("device").send(b"".join(packets5.publish(f"t/{number}", b"") for number in range(100)))
    assert 10 <= len(stored(harness, "other")) <= 15  # a name may have the hash of a known one
    for _ in range(10):
        harness.advance(1)
    assert len(stored(harness, "other")) == 100


@pytest.mark.usefixtures("first_append_fails")
def test_a_bundle_is_not_acknowledged_if_an_earlier_part_was_not_stored(tmp_path: Path) -> None:
    harness = BrokerHarness(tmp_path, publish_rate=Rate(2, 1))
    device = harness.connect5("device").send(bundle_of([b"1", b"2", b"3"]))
    harness.advance(1)
    assert device.link.closed
    assert device.acks() == []
