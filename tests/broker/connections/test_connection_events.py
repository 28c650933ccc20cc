"""Stored connection events: each client's events alternate, whatever ends its connections."""

import json
import random

import pytest

from highway.broker.access.authentication import Identity
from highway.broker.settings import TopicEntry
from highway.errors import DiskFullError
from highway.foundations.stored_keys import OPEN_CONNECTION
from highway.mqtt import ReasonCode
from highway.storage import Durability
from tests.broker.harness import BrokerHarness, FakeLink
from tests.broker.workers import configure, leave
from tests.harness import packets, packets5
from tests.harness.depth import seeds

ENTRIES = (b"$highway/connections/#", "connections", Durability.BALANCED), (b"#", "other", Durability.FAST)
OFF = TopicEntry(b"$highway/#", "connections"), TopicEntry(b"#", "other")


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, ENTRIES)


def stored(harness):
    """Return (topic, payload) of all events, except those of the reading client."""
    for _ in range(3):
        harness.advance(1)
    reader = harness.connect5("reader")
    reader.subscribe(("$replay/earliest/$highway/connections/#", 1))
    messages = reader.drain()
    leave(reader)
    assert {message.qos for message in messages} <= {1}
    events = [(message.topic.removeprefix("$replay/earliest/"), json.loads(message.payload)) for message in messages]
    return [(topic, event) for topic, event in events if event["client"] != "reader"]


def reasons(harness, client_id="pump"):
    return [event.get("reason", "online") for _, event in stored(harness) if event["client"] == client_id]


def test_an_event_has_the_plain_id_and_an_encoded_topic(harness):
    began_ms = harness.clock.now_ms()
    client = harness.connect5("a/b+#%")
    harness.advance(5)
    client.client.end_because("a ban", ReasonCode.NOT_AUTHORIZED)
    who = {"client": "a/b+#%", "user": None, "peer": "harness"}
    topic = "$highway/connections/a%2Fb%2B%23%25"
    assert stored(harness) == [
        (topic, {**who, "online": True, "time_ms": began_ms}),
        (topic, {**who, "online": False, "reason": "closed", "detail": "a ban", "time_ms": began_ms + 5000}),
    ]
    assert not harness.broker.core.devices.topics


def test_each_end_has_its_reason(harness):
    leave(harness.connect5("pump"))
    leave(harness.connect5("pump"), ReasonCode.UNSPECIFIED_ERROR)
    harness.connect("pump").drop()
    harness.connect("pump").client.end(ReasonCode.KEEP_ALIVE_TIMEOUT)
    harness.connect("pump").send(b"\xff\x00")
    harness.connect("pump")
    harness.connect("pump")
    harness.restart()
    harness.connect("pump")
    harness.advance(1)
    harness.kill()
    found = reasons(harness)
    assert found[::2] == ["online"] * 8
    assert found[1::2] == ["disconnect", "disconnect", "lost", "keepalive", "closed", "takeover", "shutdown", "crash"]


def test_a_login_does_not_wait_for_its_event(harness):
    client = harness.connect5("pump")
    assert (client.connack.reason_code, harness.storage.logs["connections"].log_end_offset) == (0, 0)


def test_refused_logins_and_the_brokers_own_clients_have_no_events(harness):
    assert harness.connect5("x" * 600).connack.reason_code == ReasonCode.CLIENT_IDENTIFIER_NOT_VALID
    harness.broker.connect(FakeLink(), Identity(is_internal=True)).inbox.receive(packets.connect("bridge"))
    assert "bridge" in harness.broker.clients
    assert stored(harness) == []


def test_clients_may_publish_on_the_prefix_only_while_the_events_are_off(harness):
    def codes():
        client = harness.connect5("forger")
        client.send(packets5.publish("$highway/connections/pump", b"{}", qos=1, packet_id=1))
        will = harness.connect5("other", will=("$highway/connections/pump", b"{}", 0, False))
        return client.acks()[0].reason_code >= 0x80, will.connack.reason_code >= 0x80

    on = harness.settings.entries
    assert codes() == (True, True)
    configure(harness, entries=OFF)
    assert codes() == (False, False)
    configure(harness, entries=on)
    assert codes() == (True, True)


def test_turning_the_events_on_reports_what_has_changed_meanwhile(harness):
    on = harness.settings.entries
    clients = {name: harness.connect5(name) for name in ("stays", "leaves", "moves")}
    harness.advance(1)
    configure(harness, entries=OFF)
    leave(clients["leaves"])
    harness.connect("moves").link.peer = "elsewhere"
    harness.connect("comes")
    harness.connect("passes").drop()
    assert len(stored(harness)) == 3
    configure(harness, entries=on)
    assert {name: reasons(harness, name) for name in (*clients, "comes", "passes")} == {
        "stays": ["online"],
        "leaves": ["online", "crash"],
        "moves": ["online", "crash", "online"],
        "comes": ["online"],
        "passes": [],
    }


def test_an_open_connection_gets_its_end_after_runs_without_events(harness):
    with_events = harness.settings
    harness.connect("pump")
    harness.advance(1)
    configure(harness, entries=OFF)
    harness.restart()
    harness.settings = with_events
    harness.restart()
    assert reasons(harness) == ["online", "crash"]
    assert harness.storage.meta.get(OPEN_CONNECTION + b"pump") is None


@pytest.mark.parametrize("returns", ["never", "while the disk is full", "just after"])
def test_an_end_that_a_full_disk_has_refused_is_stored_later_with_its_reason(harness, monkeypatch, returns):
    client = harness.connect5("pump")
    harness.advance(1)
    with monkeypatch.context() as patch:
        patch.setattr(harness.storage._core.committer, "fault", DiskFullError("full"))
        leave(client)
        if returns == "while the disk is full":
            harness.connect("pump").drop()
            harness.connect("pump")
        for _ in range(3):
            harness.advance(1)
    if returns == "just after":
        harness.connect("pump")
    assert reasons(harness) == ["online", "disconnect", *["online"] * (returns != "never")]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(5))
def test_events_alternate_and_end_with_the_truth(harness, monkeypatch, seed):
    rng, names = random.Random(seed), [f"device-{number}" for number in range(4)]
    for _ in range(150):
        step, name = rng.choice(["connect"] * 4 + ["drop"] * 2 + ["wait"] * 3 + ["full", "stop"]), rng.choice(names)
        committer = harness.storage._core.committer
        if step == "connect":
            harness.connect(name, clean=rng.random() < 0.5)
        elif step == "drop" and name in harness.broker.clients:
            harness.broker.clients[name].connection_lost()
        elif step == "wait":
            harness.advance(rng.choice([0.06, 1.1]))
        elif step == "full":
            monkeypatch.setattr(committer, "fault", None if committer.fault else DiskFullError("full"))
        elif step == "stop":
            monkeypatch.undo()
            rng.choice([harness.kill, harness.restart])()
    monkeypatch.undo()
    events = [event for _, event in stored(harness)]
    for name in names:
        states = [event["online"] for event in events if event["client"] == name]
        assert states == [index % 2 == 0 for index in range(len(states))]
        assert states[-1] == (name in harness.broker.clients)
