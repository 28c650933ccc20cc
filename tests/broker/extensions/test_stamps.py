"""Stamps stand for the trail and the identity of a bridge's message."""

import random

import pytest

from highway.broker.extensions import stamps
from highway.broker.extensions.replay_requests import user_property
from highway.broker.extensions.stamps import Stamp, StampReader, StampWriter
from highway.errors import ProtocolError
from tests.broker.bridged_messages import TRAIL, message, pairs_of
from tests.broker.harness import BrokerHarness
from tests.harness import packets5

FIRST = "0 7 1790000000000 1 gateway"


def connect(harness, *versions):
    return harness.connect5("up", user_property=[("bridge", version) for version in versions])


def stamped(payload, stamp, *own):
    return packets5.publish("a/1", payload, qos=1, packet_id=1, user_property=[*own, ("", stamp)])


def test_the_reader_restores_what_the_writer_has_shortened(monkeypatch):
    monkeypatch.setattr(stamps, "MAX_SLOTS", 4)
    rng, writer, reader = random.Random(1), StampWriter(), StampReader()
    for _ in range(2000):
        producer = rng.choice(["a", "b 1 2", "ü" * 128, "c\n", "&"])
        stamp = Stamp(producer, rng.randrange(2048), rng.randint(1, 2), rng.randrange(2 * 10**12))
        own = rng.choice([b"", user_property("", "0 1 1"), user_property("unit", "bar")])
        assert reader.expand(own + writer.write(stamp)) == own + stamp.long_form()
        assert reader.expand(own + stamp.long_form()) == own + stamp.long_form()
    assert reader.size == 4 * stamps.SLOT_BYTES


def test_subscribers_get_the_long_form_and_a_repetition_in_either_form_is_stored_once(tmp_path):
    harness = BrokerHarness(tmp_path)
    office = harness.connect5("office")
    office.subscribe(("#", 0))
    bridge = connect(harness, "2", "3")
    bridge.send(stamped(b"7", FIRST, ("", "own")) + stamped(b"8", "0 1 250") + stamped(b"7", "0 -1 -250"))
    bridge.send(message(b"8", 8))
    assert len(bridge.acks()) == 4
    assert [(one.payload, pairs_of(one)) for one in office.messages()] == [
        (b"7", [("", "own"), *TRAIL]),
        (b"8", [("hops", "1"), ("original-time", "1790000000250")]),
    ]


def test_without_version_3_a_property_without_a_name_is_the_publishers(tmp_path):
    harness = BrokerHarness(tmp_path)
    office = harness.connect5("office")
    office.subscribe(("#", 0))
    connect(harness).send(stamped(b"1", FIRST))
    assert [pairs_of(one) for one in office.messages()] == [[("", FIRST)]]


@pytest.mark.parametrize(
    "block",
    [
        user_property("", "5 1 1"),
        user_property("", "1000 1 1 1 a"),
        user_property("", "text"),
    ],
    ids=["unset slot", "too many slots", "no stamp"],
)
def test_an_invalid_stamp_is_refused(block):
    with pytest.raises(ProtocolError):
        StampReader().expand(block)


def test_correlation_data_that_looks_like_a_stamp_stays_whole():
    block = packets5.properties(correlation_data=user_property("", FIRST))[1:]
    assert StampReader().expand(block) == block


def test_an_invalid_stamp_ends_only_its_connection(tmp_path):
    harness = BrokerHarness(tmp_path)
    bridge = connect(harness, "2", "3")
    bridge.send(stamped(b"1", "5 1 1"))
    assert bridge.link.closed
