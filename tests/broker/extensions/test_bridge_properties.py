"""The broker at the other end of a bridge: what it stores, when it acknowledges, and what it sends."""

import pytest

from highway.broker.extensions import generations as generations_module
from highway.broker.extensions.bridge_properties import NO_TRAIL, Trail, identity, split_identity, split_trail
from highway.broker.extensions.generations import Generations
from highway.broker.extensions.replay_requests import user_property
from highway.broker.publishing import requests
from highway.broker.publishing.requests import block_producer
from highway.config import Source
from highway.mqtt import V311, ConnectPacket
from highway.storage import Durability
from tests.broker.bridged_messages import TRAIL, message, pairs_of
from tests.broker.bundles import bundled, encode, stored
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5
from tests.harness.broker_process import ROOT


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, ((b"#", "a", Durability.FAST),))


def highway_bridge(harness, **settings):
    return harness.connect5("up", user_property=[("bridge", "2"), ("bridge", "3")], **settings)


def marked_bridge(harness):
    """Connect as mosquitto does, with the bridge bit."""
    client = harness.unsettled(ConnectPacket(V311, "edge", is_bridge=True).encode())
    harness.settle()
    client.take()
    return client


@pytest.mark.slow
@pytest.mark.parametrize("durability", [Durability.FAST, Durability.BALANCED])
@pytest.mark.parametrize("way", ["bundle", "single", "bridge bit"])
def test_a_bridge_gets_its_acknowledgement_only_after_a_sync(tmp_path, durability, way):
    harness = BrokerHarness(tmp_path, ((b"#", "a", durability),))
    client = marked_bridge(harness) if way == "bridge bit" else highway_bridge(harness)
    for number in range(3):  # the topic is known after the first one
        data = {
            "bundle": message(encode(bundled(number)), number, topic="$bridge"),
            "single": message(b"x", number),
            "bridge bit": packets.publish("a/1", b"x", qos=1, packet_id=1),
        }
        client.feed(data[way])
        assert client.take() == []
        harness.settle()
        assert [first_byte for first_byte, _ in client.take()] == [0x40]
        assert harness.storage.unsynced_bytes + harness.storage.backlog_bytes == 0


def test_the_identity_is_that_of_the_bridge_and_reaches_no_subscriber(harness):
    reader = harness.connect5("reader")
    reader.subscribe(("a/#", 0))
    own = [("producer", "camera"), ("sequence", "first"), ("durability", "high")]
    client = highway_bridge(harness)
    for sequence in (0, 1, 1):
        client.send(message(b"%d" % sequence, sequence, own=own))
    assert [(one.payload, pairs_of(one)) for one in reader.messages()] == [(b"0", own + TRAIL), (b"1", own + TRAIL)]


def test_commands_wait_a_week_with_the_configuration_of_the_guide(tmp_path):
    guide = (ROOT / "docs" / "gateways.md").read_text("utf-8").partition("## Set up the central broker")[2]
    (tmp_path / "c.yaml").write_text(guide.partition("```yaml")[2].partition("auth:")[0])
    harness = BrokerHarness(tmp_path / "data", ((b"site7/commands/#", "site7-commands", Durability.BALANCED),))
    harness.storage.change_logs(Source(tmp_path / "c.yaml", environ={}).load().logs[:1])
    session = {"clean_start": False, "session_expiry_interval": 0xFFFF_FFFF}
    client = highway_bridge(harness, **session)
    client.subscribe(("site7/commands/#", 1))
    client.drop()
    harness.connect("office").send(packets.publish("site7/commands/a", b"close", qos=1, packet_id=1))
    for _ in range(8 * 4):
        harness.advance(6 * 3600)
    assert highway_bridge(harness, **session).payloads() == [b"close"]


def test_correlation_data_that_looks_like_an_identity_stays_whole():
    block = packets5.properties(correlation_data=identity("gateway", 1))[1:]
    assert split_identity(block) == (block, b"")


def test_a_retained_message_that_was_not_lost_is_not_stored_again(harness):
    client = highway_bridge(harness)
    for payload in (b"open", b"open", b"closed"):
        client.send(message(payload, 0, producer="$retained", retain=True))
    assert len(client.acks()) == 3
    assert stored(harness) == [b"open", b"closed"]


def test_the_old_blocks_of_a_busy_bridge_push_out_no_other_producer(harness, monkeypatch):
    monkeypatch.setattr(requests, "MAX_PRODUCERS", 12)
    quiet = message(b"quiet", 0, producer=block_producer("quiet" * 60, 0))
    highway_bridge(harness).send(quiet)
    for block in range(30):
        highway_bridge(harness).send(message(b"busy", 0, producer=block_producer("busy", block)))
        if block == 15:
            harness.kill()
    highway_bridge(harness).send(quiet)
    assert harness.broker.core.counters.repeated == 1
    assert len(list(harness.storage.meta.items(b"i/"))) == 12


@pytest.mark.parametrize("trail", [NO_TRAIL, Trail(1, 7), Trail(2, 7, max_hops=3), Trail(1, 7, is_reversed=True)])
@pytest.mark.parametrize("name", ["hops", "original-time", "offset"])
def test_a_property_of_the_publisher_is_no_part_of_the_trail(trail, name):
    own = user_property(name, "5")
    assert split_trail(own + (trail.encode() if trail.hops else b"")) == (own, trail)


def test_a_message_keeps_its_generation_and_starts_without_messages_leave_none(harness, monkeypatch):
    monkeypatch.setattr(generations_module, "MAX_GENERATIONS", 2)
    names = {}
    for has_message in (True, False, False, False, True, False):
        harness.advance(1)
        harness.restart()
        generations = harness.broker.core.generations = Generations(harness.storage, "first")
        generations.begin()
        if has_message:
            harness.connect("device").send(packets.publish("a/1", b"x"))
            names[harness.storage.logs["a"].last_ms] = generations.names[-1]
    assert generations.names[:-1] == ["first", *names.values()]
    assert {commit_ms: generations.name_at(commit_ms) for commit_ms in names} == names
