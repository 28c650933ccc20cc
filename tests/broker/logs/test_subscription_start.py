"""A subscription gets only messages that were published after it, even if earlier ones become visible later."""

from pathlib import Path

import pytest

from highway.errors import DiskFullError
from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient
from tests.harness import packets


@pytest.fixture(params=[Durability.FAST, Durability.BALANCED, Durability.SAFE])
def harness(tmp_path: Path, request: pytest.FixtureRequest) -> BrokerHarness:
    return BrokerHarness(tmp_path, ((b"t/#", "t", request.param),))


def received(peer: FakeClient) -> list[tuple[str, bytes, bool]]:
    """Return (topic, payload, retain) of the messages behind the SUBACKs."""
    found = peer.take()
    kinds = [first >> 4 for first, _ in found if first >> 4 in (3, 9)]
    assert kinds == sorted(kinds, reverse=True), "a message came before its SUBACK"
    messages = [packets.parse_publish(first, body) for first, body in found if first >> 4 == 3]
    return [(message.topic, message.payload, message.retain) for message in messages]


def subscribed(
    harness: BrokerHarness, data: bytes, *, clean: bool = True, before: bytes = b""
) -> list[tuple[str, bytes, bool]]:
    """Connect a client that sends `data` at once, and return what it receives."""
    peer = harness.connect("c", clean=clean)
    if before:
        peer.send(before)
    peer.take()
    peer.send(data)
    return received(peer)


@pytest.mark.slow
@pytest.mark.parametrize("clean", [True, False])
def test_a_message_before_the_subscribe_is_not_delivered(harness: BrokerHarness, clean: bool) -> None:  # noqa: FBT001
    chunk = packets.publish("t/1", b"before") + packets.subscribe(1, ("t/#", 0)) + packets.publish("t/1", b"after")
    assert subscribed(harness, chunk, clean=clean) == [("t/1", b"after", False)]


@pytest.mark.parametrize("clean", [True, False])
def test_a_retained_message_before_the_subscribe_is_delivered_as_retained(harness: BrokerHarness, clean: bool) -> None:  # noqa: FBT001
    chunk = packets.publish("t/1", b"value", retain=True) + packets.subscribe(1, ("t/#", 0))
    assert subscribed(harness, chunk, clean=clean) == [("t/1", b"value", True)]


@pytest.mark.slow
@pytest.mark.parametrize("clean", [True, False])
def test_a_retained_message_is_never_older_than_one_received_before(harness: BrokerHarness, clean: bool) -> None:  # noqa: FBT001
    values = [packets.publish("t/1", b"%d" % number, retain=True) for number in range(6)]
    got = subscribed(harness, b"".join([*values[:3], packets.subscribe(1, ("t/#", 0)), *values[3:]]), clean=clean)
    assert [int(payload) for _, payload, _ in got if payload] in ([2, 3, 4, 5], [3, 4, 5])
    assert sum(retain for *_, retain in got) <= 1


def test_a_second_subscription_of_a_live_session_gets_no_earlier_messages(harness: BrokerHarness) -> None:
    chunk = packets.publish("t/1", b"before") + packets.subscribe(2, ("t/1", 0)) + packets.publish("t/1", b"after")
    assert subscribed(harness, chunk, before=packets.subscribe(1, ("t/0", 0))) == [("t/1", b"after", False)]


def test_a_second_subscription_does_not_affect_the_first(harness: BrokerHarness) -> None:
    both = [packets.publish("t/0", b"%d" % number) + packets.publish("t/1", b"%d" % number) for number in range(4)]
    chunk = b"".join([*both[:2], packets.subscribe(2, ("t/1", 0)), *both[2:]])
    got = subscribed(harness, chunk, before=packets.subscribe(1, ("t/0", 0)))
    assert [(topic, int(payload)) for topic, payload, _ in got] == [
        ("t/0", 0),
        ("t/0", 1),
        ("t/0", 2),
        ("t/1", 2),
        ("t/0", 3),
        ("t/1", 3),
    ]


def test_the_start_of_a_subscription_is_forgotten_once_it_was_passed(harness: BrokerHarness) -> None:
    peer = harness.connect("c").send(packets.subscribe(1, ("t/0", 0)))
    peer.send(packets.publish("t/1", b"before") + packets.subscribe(2, ("t/1", 0)))
    session = harness.broker.sessions["c"]
    assert all(reader.online.shares_packets() for reader in session.subscriptions.readers)
    assert all(cursor.live for cursor in session.subscriptions.cursors())


def test_a_new_group_gets_no_earlier_messages(harness: BrokerHarness) -> None:
    name = "$share/g/t/#"
    chunk = packets.publish("t/1", b"before") + packets.subscribe(1, (name, 0)) + packets.publish("t/1", b"after")
    assert subscribed(harness, chunk) == [("t/1", b"after", False)]


def test_a_subscribe_is_answered_while_the_disk_is_full(harness: BrokerHarness) -> None:
    peer = harness.connect("c")
    peer.take()
    peer.feed(packets.publish("t/1", b"before") + packets.subscribe(1, ("t/#", 0), ("$share/g/t/#", 0)))
    harness.storage._committer.fail(DiskFullError("no room"))
    assert peer.take()[0] == (0x90, b"\0\1\0\0")
