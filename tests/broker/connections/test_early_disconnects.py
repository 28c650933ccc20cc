"""The broker handles all packets that a client sent before its connection ended."""

from pathlib import Path

import pytest

from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient, FakeClient5
from tests.harness import packets, packets5

WILL = ("t/will", b"off", 0, False)


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    return BrokerHarness(tmp_path, ((b"t/#", "t", Durability.BALANCED),))


@pytest.fixture
def watcher(harness: BrokerHarness) -> FakeClient:
    peer = harness.connect("w").send(packets.subscribe(1, ("t/#", 0)))
    peer.take()
    return peer


@pytest.mark.slow
@pytest.mark.parametrize("goodbye", [True, False])
def test_packets_of_a_client_that_disconnects_before_its_connack_are_handled(
    harness: BrokerHarness, watcher: FakeClient, *, goodbye: bool
) -> None:
    said = packets.connect("hasty", clean=False, will=WILL) + packets.publish("t/1", b"here I am")
    early = harness.unsettled(said + (packets.DISCONNECT if goodbye else b""))
    early.client.connection_lost()
    harness.settle()
    assert [message.payload for message in watcher.messages()] == [b"here I am"] + ([] if goodbye else [b"off"])
    assert harness.broker.clients.keys() == {"w"}
    assert harness.broker.sessions["hasty"].connection is None
    assert list(harness.storage.meta.items(b"w/")) == []


def test_packets_of_a_client_that_is_taken_over_before_its_connack_are_dropped(
    harness: BrokerHarness, watcher: FakeClient
) -> None:
    early = harness.unsettled(packets.connect("hasty", clean=False, will=WILL) + packets.publish("t/1", b"too late"))
    early.client.connection_lost()
    late = harness.connect("hasty", clean=False)
    assert late.take()[0] == (0x20, b"\1\0")
    assert [message.payload for message in watcher.messages()] == [b"off"]
    assert harness.broker.clients["hasty"] is late.client
    late.send(packets.publish("t/1", b"mine"))
    assert [message.payload for message in watcher.messages()] == [b"mine"]


def test_a_protocol_error_before_the_connack_publishes_the_will(harness: BrokerHarness, watcher: FakeClient) -> None:
    early = harness.unsettled(packets5.connect("hasty", will=WILL) + packets5.publish("t/1", b"x") + b"\0\0")
    harness.settle()
    assert early.link.closed
    assert [message.payload for message in watcher.messages()] == [b"x", b"off"]
    assert "hasty" not in harness.broker.clients


def test_a_client_that_is_taken_over_while_its_session_is_stored_gets_no_answer(harness: BrokerHarness) -> None:
    first = harness.unsettled(packets.connect("same", clean=False) + packets.PINGREQ)
    second = harness.unsettled(packets.connect("same", clean=False))
    first.client.connection_lost()
    first.link.go_on = None  # type: ignore[method-assign, assignment]  # must not be called
    harness.settle()
    assert first.take() == []
    assert second.take()[0][0] == 0x20


def test_nothing_is_sent_before_the_connack(harness: BrokerHarness) -> None:
    """A timer of the earlier connection may end while the new one waits for the disk."""
    publisher = harness.connect("p")
    for _ in range(9):
        publisher.send(packets.publish("t/1", b"x", qos=1, packet_id=1))
    connect = packets5.connect("slow", clean_start=False, session_expiry_interval=100)
    reader = FakeClient5(harness, connect)
    reader.subscribe(("t/1", 1), user_property=[("replay-rate", "1/s"), ("replay-from", "earliest")])
    assert len(reader.messages()) == 1
    reader.drop()
    again = harness.unsettled(connect)
    harness.clock.advance(2.0)
    harness.scheduler.run()
    harness.scheduler.run()
    assert again.take() == []
    harness.settle()
    assert [first for first, _ in again.take()][:2] == [0x20, 0x3A]
