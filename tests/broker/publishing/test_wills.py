"""A will is published once: when the connection ends, or after a restart of the broker."""

from dataclasses import replace
from pathlib import Path

import pytest

from highway.broker.access.authentication import Identity
from highway.broker.access.authorisation import AclRule, Permission
from highway.broker.publishing.wills import decode_will, encode_will
from highway.mqtt import Will
from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeClient
from tests.harness import packets


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    return BrokerHarness(tmp_path, ((b"st/#", "st", Durability.BALANCED),), will_grace_ms=0)


def with_will(harness: BrokerHarness, client_id: str, topic: str = "st/x") -> FakeClient:
    connect = packets.connect(client_id, will=(topic, b"off " + client_id.encode(), 1, True))
    return FakeClient(harness, client_id, clean=True, connect=connect)


def published(harness: BrokerHarness) -> list[bytes]:
    """Return the payloads in the log."""
    reader = harness.connect("reader")
    reader.send(packets.subscribe(1, ("$replay/earliest/st/#", 0)))
    return [message.payload for message in reader.messages() if message.topic == "$replay/earliest/st/x"]


@pytest.mark.parametrize("limit", [{"max_topic_levels": 1}, {"max_topic_bytes": 3}])
@pytest.mark.parametrize("crash", [False, True])
def test_a_will_that_exceeds_a_new_limit_is_dropped(
    harness: BrokerHarness, limit: dict[str, int], *, crash: bool
) -> None:
    peer = with_will(harness, "a")
    if crash:
        harness.settings = replace(harness.settings, **limit)
        harness.kill()
    else:
        harness.broker.reconfigure(replace(harness.broker.core.settings, **limit))
        peer.drop()
    assert harness.broker.clients == {}
    assert list(harness.storage.meta.items(b"w/")) == []
    assert harness.storage.logs["st"].log_end_offset == 0


@pytest.mark.parametrize("denied", ["st/x", "st/y"])
def test_a_will_is_dropped_if_its_client_loses_the_permission(harness: BrokerHarness, denied: str) -> None:
    peer = with_will(harness, "a")
    rules = (AclRule(False, frozenset(Permission), denied.encode()), AclRule(True, frozenset(Permission), b"#"))
    harness.broker.reconfigure(replace(harness.broker.core.settings, acl=rules))
    harness.settle()
    peer.drop()
    assert list(harness.storage.meta.items(b"w/")) == []
    assert harness.storage.logs["st"].log_end_offset == (denied == "st/y")


def test_a_temporary_denial_does_not_drop_the_will_of_a_connected_client(harness: BrokerHarness) -> None:
    peer = with_will(harness, "a")
    for allow in (False, True):
        harness.broker.reconfigure(
            replace(harness.broker.core.settings, acl=(AclRule(allow, frozenset(Permission), b"#"),))
        )
        harness.settle()
    peer.drop()
    assert published(harness) == [b"off a"]


@pytest.mark.parametrize("end", ["kill", "restart"])
def test_clients_that_reconnect_after_a_restart_are_not_reported_as_offline(tmp_path: Path, end: str) -> None:
    harness = BrokerHarness(tmp_path, ((b"st/#", "st", Durability.BALANCED),))
    for client_id in ("back", "gone"):
        with_will(harness, client_id)
    getattr(harness, end)()
    harness.advance(29)
    with_will(harness, "back")
    assert published(harness) == []
    harness.advance(1)
    assert published(harness) == [b"off gone"]
    harness.advance(60)
    assert published(harness) == [b"off gone"]


def test_a_killed_broker_publishes_the_will_once_after_its_restart(harness: BrokerHarness) -> None:
    with_will(harness, "a")
    harness.kill()
    assert published(harness) == [b"off a"]
    retained = harness.broker.core.retained.get(b"st/x")
    assert retained is not None
    assert retained.payload == b"off a"
    harness.kill()
    assert published(harness) == [b"off a"]


def test_a_stopped_broker_publishes_the_will_after_its_restart(harness: BrokerHarness) -> None:
    with_will(harness, "a")
    harness.restart()
    harness.restart()
    assert published(harness) == [b"off a"]


def test_a_disconnect_deletes_the_will(harness: BrokerHarness) -> None:
    with_will(harness, "a").send(packets.DISCONNECT)
    harness.kill()
    assert published(harness) == []


def test_a_published_will_is_not_published_again_after_a_restart(harness: BrokerHarness) -> None:
    with_will(harness, "a").drop()
    harness.settle()
    assert published(harness) == [b"off a"]
    harness.kill()
    assert published(harness) == [b"off a"]


def test_a_takeover_publishes_the_old_will_and_keeps_the_new_one(harness: BrokerHarness) -> None:
    with_will(harness, "a")
    with_will(harness, "a")
    harness.settle()
    assert published(harness) == [b"off a"]
    harness.kill()
    assert published(harness) == [b"off a", b"off a"]


def test_a_will_on_a_topic_without_a_log_is_dropped(harness: BrokerHarness) -> None:
    with_will(harness, "a", topic="$x/y")
    harness.kill()
    assert list(harness.storage.meta.items(b"w/")) == []


def test_every_field_of_a_will_survives_a_restart(harness: BrokerHarness) -> None:
    for client_id, will in (("full", Will(b"st/w", b"\0\xff", 2, True)), ("empty", Will(b"st/w", b""))):
        connect = packets.connect(client_id, will=("st/w", will.payload, will.qos, will.retain))
        FakeClient(harness, client_id, clean=True, connect=connect)
        assert decode_will(dict(harness.storage.meta.items(b"w/"))[b"w/" + client_id.encode()]) == (will, Identity())
        for user in (None, "", "ünal"):
            assert decode_will(encode_will(will, user)) == (will, Identity(user, user))


def test_a_delayed_will_is_dropped_if_a_reload_denies_it(harness: BrokerHarness) -> None:
    will = {"will": ("st/x", b"off", 1, False), "will_properties": {"will_delay_interval": 10}}
    harness.connect5("a", session_expiry_interval=100, **will).drop()
    harness.broker.reconfigure(replace(harness.broker.core.settings, acl=()))
    harness.advance(20.0)
    assert harness.storage.logs["st"].log_end_offset == 0
    assert list(harness.storage.meta.items(b"w/")) == []


@pytest.mark.parametrize(("allowed", "count"), [("alice", 1), ("bob", 0)])
def test_rules_that_changed_while_the_broker_was_stopped_apply_to_wills(
    harness: BrokerHarness, allowed: str, count: int
) -> None:
    connect = packets.connect("a", will=("st/x", b"off", 1, False), username="alice")
    FakeClient(harness, "a", clean=True, connect=connect)
    harness.settings = replace(harness.settings, acl=(AclRule(True, frozenset(Permission), b"#", user=allowed),))
    harness.restart()
    assert harness.storage.logs["st"].log_end_offset == count
    assert list(harness.storage.meta.items(b"w/")) == []
