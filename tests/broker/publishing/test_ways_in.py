"""Every way by which a message gets into the batch, and that the keys of its topic entry hold for each.

See "Adding an entry key" in highway/broker/README.md.
"""

from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from typing import Any, NamedTuple

import pytest

from highway.broker.connections.publish import Publisher
from highway.broker.publishing.append_buffer import AppendBuffer
from highway.broker.publishing.dispatcher import Dispatcher
from highway.broker.settings import KEYS_OF_LOGS, MailboxPattern, TopicEntry
from highway.mqtt import PublishPacket
from highway.storage import Durability
from tests.broker.bundles import encode
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5

pytestmark = pytest.mark.slow

TOPIC, PREFIX = "a/1", "a/"
PLACE = "the rule belongs at the top of Dispatcher._add_checked"


class Example(NamedTuple):
    """A value of a key, the payloads that are published on one topic, and those of them that are stored."""

    value: Any
    published: list[bytes]
    stored: list[bytes]
    holds: Callable[[packets5.Message], bool] = lambda _: True  # for each of these, in a replay
    needs: dict = {}  # noqa: RUF012  other keys of the entry; never changed
    skips: tuple = ()  # the names of the ways to which the key doesn't apply


def is_command(message):
    return "highway-command" in dict(message.all("user_property"))


# By field of TopicEntry.
EXAMPLES = {
    "expires_after_s": Example(60, [b"1", b"2"], [b"1", b"2"], lambda one: one.all("message_expiry_interval") == [60]),
    "mailbox": Example(
        MailboxPattern.parse("a/%c"),
        [b"1", b"2"],
        [b"1", b"2"],
        is_command,
        {"expires_after_s": 60},
        ("as_unpacked_readings",),
    ),
}


class Site:
    """A broker with one sensor that is connected. Its topic is as well known as the entry allows."""

    def __init__(self, harness, listener=""):
        self.harness, self.sequence, self.listener = harness, 0, listener
        self.topic = TOPIC.removeprefix(PREFIX) if listener else TOPIC  # as the clients send it
        self.connect()

    def connect(self):
        self.sensor = self.harness.connect("sensor", listener=self.listener)
        self.gateway = self.harness.connect5(
            "gateway", listener=self.listener, user_property=[("bridge", "2"), ("bridge", "3")]
        )
        self.sensor.send(packets.publish(self.topic, b"first", qos=1, packet_id=1)).take()
        in_a_bundle(self, [b"second"])

    def newly_stored(self, way, payloads):
        before = len(stored(self.harness))
        way(self, payloads)
        self.harness.settle()
        return stored(self.harness)[before:]


def stored(harness):
    replay = harness.connect("replay").send(packets.subscribe(1, (f"$replay/earliest/{TOPIC}", 0)))
    payloads = replay.payloads()
    replay.drop()
    return payloads


def numbered(site, payloads, **options):
    return [packets.publish(site.topic, payload, packet_id=id_, **options) for id_, payload in enumerate(payloads, 1)]


def acknowledged_ids(peer):
    return [int.from_bytes(body[:2], "big") for first, body in peer.take() if first in (0x40, 0x50)]


def send(peer, reads, count):
    """Send some reads. Each message must be acknowledged, also one that isn't stored."""
    for read in reads:
        peer.send(read)
    assert acknowledged_ids(peer) == list(range(1, count + 1))


def alone_in_a_read(site, payloads):
    send(site.sensor, numbered(site, payloads, qos=1), len(payloads))


def first_of_a_connection(site, payloads):
    for payload in payloads:
        send(site.harness.connect("waking", listener=site.listener), numbered(site, [payload], qos=1), 1)


def in_a_burst(site, payloads):
    send(site.sensor, [b"".join(numbered(site, payloads, qos=1))], len(payloads))


def in_a_burst_with_qos_0(site, payloads):
    site.sensor.send(b"".join(packets.publish(site.topic, payload) for payload in payloads))


def behind_another_packet(site, payloads):
    send(site.sensor, [packets.PINGREQ + b"".join(numbered(site, payloads, qos=2))], len(payloads))


def with_dup(site, payloads):
    send(site.sensor, numbered(site, payloads, qos=1, dup=True), len(payloads))


def from_a_bridge(site, payloads):
    reads = [packets5.publish(site.topic, payload, qos=1, packet_id=id_) for id_, payload in enumerate(payloads, 1)]
    send(site.gateway, reads, len(payloads))


def in_a_bundle(site, payloads):
    first = site.sequence + 1
    site.sequence += len(payloads)
    bundle = encode([(sequence, 1, site.topic.encode(), b"", one) for sequence, one in enumerate(payloads, first)])
    identity = [("producer", "gateway"), ("sequence", str(first))]
    send(site.gateway, [packets5.publish("$bridge", bundle, qos=1, packet_id=1, user_property=identity)], 1)


def as_wills(site, payloads):
    for payload in payloads:
        site.harness.connect5("dying", listener=site.listener, will=(site.topic, payload, 1, False)).drop()


def over_http(site, payloads):
    for payload in payloads:
        site.harness.broker.dispatcher.publish(PublishPacket(TOPIC.encode(), 0x32, payload), [])


def as_unpacked_readings(site, payloads):
    dispatcher = site.harness.broker.dispatcher
    for payload in payloads:
        dispatcher.add_reading(dispatcher.route(TOPIC.encode()), 1, b"", payload, "sink", None)
    dispatcher.buffer.flush()


# Each way, with the method that adds its messages to the batch if the entry has no key that looks at them.
WAYS = {
    alone_in_a_read: (Publisher, "_take_single"),
    first_of_a_connection: (Publisher, "_take_single"),
    in_a_burst: (Publisher, "_take_columns"),
    in_a_burst_with_qos_0: (Publisher, "_take_columns"),
    behind_another_packet: (Publisher, "_take_columns"),
    with_dup: (Dispatcher, "_add_checked"),
    from_a_bridge: (Dispatcher, "_add_checked"),
    in_a_bundle: (AppendBuffer, "add_bundle"),
    as_wills: (Dispatcher, "_add_checked"),
    over_http: (Dispatcher, "_add_checked"),
    as_unpacked_readings: (Dispatcher, "_add_checked"),
}
every_way = pytest.mark.parametrize("way", WAYS, ids=lambda way: way.__name__)


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, ((b"a/#", "a", Durability.BALANCED),), topic_prefixes={"prefixed": PREFIX})


@pytest.mark.interpreted("watches the calls of a compiled function")
@every_way
@pytest.mark.parametrize("listener", ["", "prefixed"])
def test_each_way_adds_its_messages_where_the_table_says(harness, monkeypatch, way, listener):
    site, (owner, name), added = Site(harness, listener), WAYS[way], []
    method, buffer = getattr(owner, name), harness.broker.dispatcher.buffer

    def watched(*arguments, **options):
        before = len(buffer.batch.payloads)
        result = method(*arguments, **options)
        added.extend(buffer.batch.payloads[before:])
        return result

    monkeypatch.setattr(owner, name, watched)
    assert site.newly_stored(way, [b"1", b"2", b"3"]) == added == [b"1", b"2", b"3"]


def check(harness, entry, example, way, since):
    """Give the entry its key in a running broker, or before a restart, and publish the example."""
    site = Site(harness)
    harness.settings = replace(harness.settings, entries=(entry,))
    if since == "a reload":
        harness.broker.reconfigure(harness.settings)
        site.sensor.send(packets.publish(TOPIC, b"third"))
    else:
        harness.restart()
        site.connect()
    assert site.newly_stored(way, example.published) == example.stored, PLACE
    replay = harness.connect5("replay")
    replay.subscribe((f"$replay/-{len(example.stored)}/{TOPIC}", 0))
    assert list(map(example.holds, replay.messages())) == [True] * len(example.stored), PLACE
    return site


def check_after_a_pause(harness, entry, example):
    """What a rule remembers from before its key was removed must not decide about messages after the key is back."""
    site = check(harness, entry, example, alone_in_a_read, "a reload")
    site.newly_stored(alone_in_a_read, example.published[:1])
    harness.broker.reconfigure(replace(harness.settings, entries=(TopicEntry(entry.topic_filter, entry.log),)))
    assert site.newly_stored(alone_in_a_read, [b"without the key"]) == [b"without the key"]
    harness.broker.reconfigure(harness.settings)
    assert site.newly_stored(alone_in_a_read, example.published) == example.stored, "forget it in Broker.reconfigure"


@dataclass(frozen=True, slots=True)
class EntryOfTomorrow(TopicEntry):
    skips: bytes = b""


@pytest.mark.interpreted("adds a rule to a compiled method")
@every_way
@pytest.mark.parametrize("since", ["a reload", "a restart"])
def test_a_key_that_the_shortcuts_do_not_know_sends_every_message_the_checked_way(harness, monkeypatch, way, since):
    add_checked = Dispatcher._add_checked

    def with_the_rule(self, route, flags, properties, payload, *rest, **options):
        entry = self._router.checking_entry(route)
        is_skipped = entry is not None and payload == entry.skips
        return not is_skipped and add_checked(self, route, flags, properties, payload, *rest, **options)

    monkeypatch.setattr(Dispatcher, "_add_checked", with_the_rule)
    example = Example(b"x", [b"1", b"x", b"x", b"2", b"x"], [b"1", b"2"])
    check(harness, EntryOfTomorrow(b"a/#", "a", skips=example.value), example, way, since)


def test_every_key_that_looks_at_messages_has_an_example_that_holds_for_every_way(tmp_path):
    keys = {field.name for field in fields(TopicEntry)} - KEYS_OF_LOGS
    assert keys == EXAMPLES.keys(), "add an example of the new key to EXAMPLES"
    for key, example in EXAMPLES.items():
        entry = TopicEntry(b"a/#", "a", **{key: example.value}, **example.needs)
        check_after_a_pause(BrokerHarness(tmp_path / key, ((b"a/#", "a", Durability.FAST),)), entry, example)
        for way in [way for way in WAYS if way.__name__ not in example.skips]:
            for since in "a reload", "a restart":
                harness = BrokerHarness(tmp_path / f"{key} {way.__name__} {since}", ((b"a/#", "a", Durability.FAST),))
                check(harness, entry, example, way, since)


@pytest.mark.interpreted("extends a compiled class")
def test_a_bundle_that_takes_the_checked_way_is_stored_once_and_shown_only_after_its_sync(harness):
    harness.broker.reconfigure(replace(harness.settings, entries=(EntryOfTomorrow(b"a/#", "a", skips=b"x"),)))
    site, reader = Site(harness), harness.connect("reader").send(packets.subscribe(1, (TOPIC, 0)))
    identity = [("producer", "other"), ("sequence", "1")]
    bundle = encode([(sequence, 1, TOPIC.encode(), b"", b"%d" % sequence) for sequence in (1, 2)])
    packet = packets5.publish("$bridge", bundle, qos=1, packet_id=1, user_property=identity)
    site.gateway.feed(packet)
    assert (reader.payloads(), acknowledged_ids(site.gateway)) == ([], [])
    harness.settle()
    assert (reader.numbers(), acknowledged_ids(site.gateway)) == ([1, 2], [1])
    send(site.gateway, [packet], 1)
    assert stored(harness) == [b"first", b"second", b"1", b"2"]
