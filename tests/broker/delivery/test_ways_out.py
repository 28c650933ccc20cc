"""Every way by which a message gets to a subscriber, and that subscription options and topic keys hold for each.

See "Adding a subscription option" and "Adding an entry key" in highway/broker/README.md.
"""

from collections.abc import Callable
from dataclasses import fields
from typing import Any, NamedTuple

import pytest

from highway.broker.delivery import live_messages
from highway.broker.delivery.send_batch import SendBatch
from highway.broker.logs import subscription
from highway.broker.logs.subscription import OPTION_FIELDS, DeliveryOptions
from highway.broker.settings import KEYS_OF_LOGS, MailboxPattern, TopicEntry
from highway.mqtt import PublishPacket
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets, packets5

TOPIC, PREFIX = "a/1", "a/"
MANY = 40  # so many are encoded together
SUBSCRIBERS = 5
RETAIN_AS_PUBLISHED = 0x08
PLACE = "the rule belongs in SendBatch._add_examined, or for messages that no log holds in SendBatch.add_message"
STORED = "store the option in Subscriptions._row, and read it in _load_subscription"


class Example(NamedTuple):
    """How a client asks for an option, and whether it holds for the messages that the client has got on one topic."""

    holds: Callable[[list[packets5.Message], int], bool]  # also gets how many were published; no time passes meanwhile
    properties: dict = {}  # noqa: RUF012  of the SUBSCRIBE; never changed
    bits: int = 0  # of its subscription options


def for_all(condition):
    return lambda messages, published: len(messages) == published and all(map(condition, messages))


# By field of Subscription.
EXAMPLES = {
    "retain_as_published": Example(for_all(lambda message: message.retain), bits=RETAIN_AS_PUBLISHED),
    "identifier": Example(for_all(lambda message: message.identifiers == [7]), {"subscription_identifier": 7}),
    "with_offset": Example(
        for_all(lambda message: "timestamp" in dict(message.all("user_property"))),
        {"user_property": [("with-offset", "1")]},
    ),
}
NO_OPTION = Example(for_all(lambda message: not message.properties))


class KeyExample(NamedTuple):
    """A value of a topic key, the age of the messages when they are due, and what must hold as in `Example`."""

    value: Any
    age_s: float
    holds: Callable[[list[packets5.Message], int], bool]


# By field of TopicEntry.
KEY_EXAMPLES = {
    "expires_after_s": [
        KeyExample(60, 20, for_all(lambda message: message.all("message_expiry_interval") in ([39], [40]))),
        KeyExample(60, 61, lambda messages, _: not messages),
    ],
}


class Site:
    """A broker whose subscribers all ask for the option of one example."""

    def __init__(self, directory, example, age_s=0, listener=""):
        # With SAFE, even a live message waits for the disk, and can age meanwhile.
        entry = b"#", "other", Durability.SAFE if age_s else Durability.FAST
        self.harness = BrokerHarness(directory, (entry,), topic_prefixes={"prefixed": PREFIX})
        self.example, self.age_s, self.listener = example, age_s, listener
        self.retains = True

    def connect(self, name="reader"):
        return self.harness.connect5(name, listener=self.listener, clean_start=False, session_expiry_interval=3600)

    def subscribe(self, name="reader", topic_filter=TOPIC, qos=1):
        peer = self.connect(name)
        topic_filter = topic_filter.replace(PREFIX, "") if self.listener else topic_filter
        assert peer.subscribe((topic_filter, qos | self.example.bits), **self.example.properties) == [qos]
        return peer

    def publish(self, count, *, ages=True):
        messages = (
            packets.publish(TOPIC, b"%d" % id_, qos=1, packet_id=id_, retain=self.retains)
            for id_ in range(1, count + 1)
        )
        publisher = self.harness.connect("publisher")
        publisher.feed(b"".join(messages))
        self.harness.advance(self.age_s if ages else 0)

    def merge_batches(self):
        """Make one large batch of all messages, as in a long log."""
        self.harness.advance(1.0)
        self.harness.storage.logs["other"].drain()
        self.harness.settle()


def live(count, subscribers, qos=1):
    def way(site):
        peers = [site.subscribe(f"reader-{number}", qos=qos) for number in range(subscribers)]
        site.publish(count)
        return peers[-1], count

    return way


def missed(site):
    site.subscribe().drop()
    site.publish(3)
    return site.connect(), 3


def replayed(site):
    site.publish(MANY)
    site.merge_batches()
    return site.subscribe(topic_filter=f"$replay/earliest/{TOPIC}"), MANY


def in_a_group(site):
    member = site.subscribe(topic_filter=f"$share/g/{TOPIC}")
    site.publish(MANY)
    return member, MANY


def resent(site):
    peer = site.subscribe()
    site.publish(1, ages=False)
    peer.drop()
    site.harness.advance(site.age_s)
    return site.connect(), 1


def retained(site):
    site.publish(1)
    return site.subscribe(), 1


def without_a_log(site):
    peer = site.subscribe()
    site.harness.broker.dispatcher.publish_own_value(PublishPacket(TOPIC.encode(), 0x33, b"1"))
    return peer, 1


# Each way, with the function that makes its packets if the subscription takes the shortcuts, and the one if it doesn't.
WAYS = {
    "a lone message": (live(1, 1), "add", "_add_examined"),
    "a burst": (live(MANY, 1), "add_slice", "_add_examined"),
    "a broadcast": (live(1, SUBSCRIBERS), "add_shared", "_add_examined"),
    "a burst to several": (live(MANY, SUBSCRIBERS), "add_slice", "_add_examined"),
    "a burst to several with QoS 0": (live(MANY, SUBSCRIBERS, qos=0), "send_whole", "_add_examined"),
    "missed messages": (missed, "add", "_add_examined"),
    "a long replay": (replayed, "add_slice", "_add_examined"),
    "a group": (in_a_group, "add", "_add_examined"),
    "a resend": (resent, "add_again", "add_again"),
    "a retained message": (retained, "add_message", "add_message"),
    "a message without a log": (without_a_log, "add_message", "add_message"),
}
every_way = pytest.mark.parametrize("name", WAYS)


def watch(monkeypatch, name):
    """Return a list that gets the arguments of each call of a function."""
    owner, calls = live_messages if name == "send_whole" else SendBatch, []
    function = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *arguments: calls.append(arguments) or function(*arguments))
    return calls


def test_the_table_names_every_method_that_makes_packets():
    methods = {name for name in vars(SendBatch) if name.lstrip("_").startswith("add")} - {"add_notices"}
    assert methods | {"send_whole"} == {name for _, *names in WAYS.values() for name in names}


@pytest.mark.slow
@pytest.mark.interpreted("watches the calls of a compiled function")
@every_way
def test_each_way_makes_its_packets_where_the_table_says(tmp_path, monkeypatch, name):
    way, function, _ = WAYS[name]
    calls, examined = watch(monkeypatch, function), watch(monkeypatch, "_add_examined")
    peer, published = way(Site(tmp_path, NO_OPTION))
    assert NO_OPTION.holds(peer.messages(), published)
    assert calls
    assert not examined


@pytest.mark.slow
@pytest.mark.interpreted("watches the calls of a compiled function")
@every_way
def test_an_option_that_the_shortcuts_do_not_know_has_every_message_examined(tmp_path, monkeypatch, name):
    way, _, function = WAYS[name]
    with_a_further_field = [tuple.__new__(DeliveryOptions, (*options, 10)) for options in subscription._BY_QOS]
    monkeypatch.setattr(subscription, "_BY_QOS", with_a_further_field)
    calls = watch(monkeypatch, function)
    peer, published = way(Site(tmp_path, NO_OPTION))
    assert NO_OPTION.holds(peer.messages(), published)
    assert len([send_batch for send_batch, *_ in calls if send_batch.recipient is peer.client.recipient]) == published


def test_every_option_has_an_example():
    # No Local is about the client's own messages, and test_mqtt5_subscriptions.py has its tests.
    assert OPTION_FIELDS.keys() - {"no_local"} == EXAMPLES.keys(), "add an example of the new option to EXAMPLES"


@pytest.mark.slow
@every_way
@pytest.mark.parametrize("option", EXAMPLES)
def test_an_option_holds_for_every_way(tmp_path, option, name):
    way, _, _ = WAYS[name]
    peer, published = way(Site(tmp_path, EXAMPLES[option]))
    assert EXAMPLES[option].holds(peer.messages(), published), PLACE


@pytest.mark.slow
@pytest.mark.parametrize("topic_filter", [TOPIC, f"$replay/latest/{TOPIC}", f"$share/g/{TOPIC}"])
@pytest.mark.parametrize("option", EXAMPLES)
def test_an_option_holds_after_a_restart(tmp_path, option, topic_filter):
    site = Site(tmp_path, EXAMPLES[option])
    site.subscribe(topic_filter=topic_filter).drop()
    site.publish(MANY)
    site.harness.restart()
    assert EXAMPLES[option].holds(site.connect().messages(), MANY), STORED


@pytest.mark.parametrize("option", EXAMPLES)
def test_a_repeated_subscribe_adds_and_removes_an_option(tmp_path, option):
    site, example = Site(tmp_path, NO_OPTION), EXAMPLES[option]
    peer = site.subscribe()
    for asked in example, NO_OPTION:
        no_retained = 0x20  # otherwise the broker wouldn't take the SUBSCRIBE for one that may change nothing
        peer.subscribe((TOPIC, 1 | no_retained | asked.bits), **asked.properties)
        site.publish(MANY)
        messages = peer.drain()
        assert asked.holds(messages, MANY)
        assert example.holds(messages, MANY) == (asked is example)


def test_every_topic_key_that_looks_at_messages_has_an_example():
    keys = {field.name for field in fields(TopicEntry)} - KEYS_OF_LOGS
    keys.remove("mailbox")  # it changes the way itself, and has the last test
    assert keys == {key for key in KEY_EXAMPLES if KEY_EXAMPLES[key]}, "add examples of the new key to KEY_EXAMPLES"


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, (way, *_) in WAYS.items() if way is not without_a_log])
@pytest.mark.parametrize(("key", "example"), [(key, one) for key, some in KEY_EXAMPLES.items() for one in some])
def test_a_topic_key_holds_for_every_way(tmp_path, key, example, name):
    site, (way, _, _) = Site(tmp_path, NO_OPTION, example.age_s), WAYS[name]
    site.harness.change_entries("other", **{key: example.value})
    peer, published = way(site)
    assert example.holds(peer.messages(), published), "store what the key means with each message, as it comes in"


@pytest.mark.slow
@every_way
def test_a_client_with_a_topic_prefix_gets_the_short_topic_in_every_way(tmp_path, name):
    way, _, _ = WAYS[name]
    peer, published = way(Site(tmp_path, NO_OPTION, listener="prefixed"))
    topics = [message.topic.removeprefix("$replay/earliest/") for message in peer.messages()]
    assert topics == [TOPIC.removeprefix(PREFIX)] * published


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, (way, *_) in WAYS.items() if way not in (retained, without_a_log)])
def test_only_replays_and_groups_get_the_command_of_a_device_that_they_name(tmp_path, name):
    site, (way, _, _) = Site(tmp_path, NO_OPTION), WAYS[name]
    site.retains = False
    site.harness.change_entries("other", expires_after_s=60, mailbox=MailboxPattern.parse("a/%c"))
    peer, published = way(site)
    assert len(peer.messages()) == (published if way in (replayed, in_a_group) else 0)
