"""Every subscriber receives each topic complete and in order while topic entries change."""

import random
from dataclasses import replace
from pathlib import Path

import pytest

from highway.broker.settings import TopicEntry
from highway.mqtt.topics import matches
from highway.storage import Durability, LogSettings
from tests.broker.harness import BrokerHarness, FakeClient
from tests.broker.steps import expire_all_messages
from tests.harness import packets, packets5
from tests.harness.depth import seeds

TOPICS = ["a", "a/1", "a/2", "b/1", "c"]
FILTERS = ["a/#", "a/1", "a/+", "+/1", "b/#", "c", "#"]
LOGS = ["one", "two", "three", "four"]

Entries = list[tuple[str, str, int]]  # topic filter, log, and `max_logs` of a per_topic entry or 0
RETENTION_MS = 20 * 60_000


def use(harness: BrokerHarness, entries: Entries, durabilities: dict[str, Durability]) -> None:
    """Replace the topic entries in the settings of the harness, without applying them."""
    harness.logs = [
        LogSettings(log, durabilities[log], per_topic=max_logs > 0, retention_ms=RETENTION_MS)
        for _, log, max_logs in entries
    ]
    harness.settings = replace(
        harness.settings,
        entries=tuple(TopicEntry(name.encode(), log, 0, max_logs > 0, max_logs) for name, log, max_logs in entries),
    )


def reload(harness: BrokerHarness, entries: Entries, durabilities: dict[str, Durability]) -> None:
    """Apply new topic entries to the running broker, as the server does."""
    before = {log.name for log in harness.logs}
    use(harness, entries, durabilities)
    harness.storage.change_logs(harness.logs, before - {log.name for log in harness.logs})
    harness.broker.reconfigure(harness.settings)


def random_entries(choice: random.Random) -> Entries:
    filters = choice.sample(FILTERS[:-1], choice.randint(0, 3))
    logs = choice.sample(LOGS, len(filters))
    entries = [(name, log, choice.choice([0, 0, 1, 2])) for name, log in zip(filters, logs, strict=True)]
    own = [("#", "own", choice.randint(1, 4))] if choice.random() < 0.5 else []
    return [*entries, *own, ("#", "other", 0)]


class Subscriber:
    """A persistent subscriber that the test disconnects, reconnects and lets acknowledge at random moments."""

    def __init__(
        self, harness: BrokerHarness, client_id: str, topic_filter: str, sent: dict[str, int] | None = None
    ) -> None:
        self.harness = harness
        self.client_id = client_id
        self.topic_filter = topic_filter
        self.before = dict(sent or {})  # the number of messages that were published before, by topic
        self.got: dict[str, list[int]] = {}  # the numbers received by topic, without repetitions
        self.owed: list[int] = []
        self.peer: FakeClient | None = harness.connect(client_id, clean=False)
        self.peer.send(packets.subscribe(1, (topic_filter, 1)))

    def expected(self, sent: dict[str, int]) -> dict[str, list[int]]:
        """Return the numbers to receive by topic, after `sent` messages were published."""
        topic_filter = self.topic_filter.removeprefix("$share/g/").removeprefix("$replay/earliest/").encode()
        numbers = {
            t: list(range(self.before.get(t, 0), n)) for t, n in sent.items() if matches(topic_filter, t.encode())
        }
        return {topic: found for topic, found in numbers.items() if found}

    def connect(self) -> None:
        if self.peer is None:
            self.peer = self.harness.connect(self.client_id, clean=False)

    def leave(self) -> None:
        if self.peer is not None:
            self.look()
            self.peer.drop()
            self.peer = None
            self.owed.clear()

    def look(self) -> bool:
        """Receive the pending messages; return whether there were any."""
        messages = [] if self.peer is None else self.peer.messages()
        for message in messages:
            if message.topic.startswith("$gap/"):
                continue
            topic = message.topic.removeprefix("$replay/earliest/")
            seen = self.got.setdefault(topic, [])
            if int(message.payload) not in seen:
                seen.append(int(message.payload))
            self.owed.append(message.packet_id)
        return bool(messages)

    def acknowledge(self, count: int) -> None:
        for packet_id in self.owed[:count]:
            assert self.peer is not None
            self.peer.feed(packets.ack(0x40, packet_id))
        del self.owed[:count]

    def finish(self) -> dict[str, list[int]]:
        """Reconnect and receive everything that is left."""
        self.connect()
        self.harness.settle()
        while self.look() or self.owed:
            self.acknowledge(len(self.owed))
            self.harness.settle()
        return self.got


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(16))
def test_every_topic_stays_complete_and_in_order_after_any_changes(tmp_path: Path, seed: int) -> None:
    choice = random.Random(seed)
    durabilities = {log: choice.choice([*Durability]) for log in [*LOGS, "own", "other"]}
    harness = BrokerHarness(tmp_path, max_inflight=3, reconnect_rate=None)
    reload(harness, random_entries(choice), durabilities)
    harness.settle()
    filters = ["#", "a/#", "+/1", "a/1", "$share/g/#", "$share/g/a/1", "$replay/earliest/#"]
    subscribers = [Subscriber(harness, f"s{number}", name) for number, name in enumerate(filters)]
    sent = dict.fromkeys(TOPICS, 0)
    deleted = dict(sent)
    for _ in range(60):
        step = choice.random()
        if step < 0.5:
            publisher = harness.connect("publisher")
            for topic in choice.choices(TOPICS, k=choice.randint(1, 6)):
                publisher.feed(packets.publish(topic, b"%d" % sent[topic], qos=1, packet_id=1))
                sent[topic] += 1
        elif step < 0.6:
            reload(harness, random_entries(choice), durabilities)
        elif step < 0.65:
            for subscriber in subscribers:
                subscriber.leave()
            harness.advance(2.0)  # the journal then has all acknowledged messages of FAST logs
            use(harness, random_entries(choice), durabilities)
            choice.choice([harness.restart, harness.kill])()
        elif step < 0.75:
            subscriber = choice.choice(subscribers)
            subscriber.leave() if subscriber.peer else subscriber.connect()
        elif step < 0.9:
            for subscriber in subscribers:
                subscriber.look()
                subscriber.acknowledge(choice.randint(0, 3))
        elif step < 0.95:
            for subscriber in subscribers:
                subscriber.finish()
            choice.choice(subscribers).leave()
            expire_all_messages(harness)
            deleted = dict(sent)
        else:
            subscribers.append(Subscriber(harness, f"s{len(subscribers)}", choice.choice(FILTERS), sent))
    for subscriber in subscribers:
        assert subscriber.finish() == subscriber.expected(sent), (subscriber.client_id, subscriber.topic_filter)
    late = Subscriber(harness, "late", "$replay/earliest/#").finish()
    for topic, count in sent.items():  # a log that lost its entry keeps its messages longer
        assert late.get(topic, []) == sorted({*late.get(topic, []), *range(deleted[topic], count)})


SAFE, BALANCED = Durability.SAFE, Durability.BALANCED
MODES = dict.fromkeys([*LOGS, "own", "other"], BALANCED)
REST = ("#", "other", False)


@pytest.fixture
def harness(tmp_path: Path) -> BrokerHarness:
    harness = BrokerHarness(tmp_path)
    reload(harness, [("a/#", "one", 0), REST], MODES)
    harness.settle()
    return harness


def publish(harness: BrokerHarness, topic: str, *payloads: bytes) -> None:
    peer = harness.connect("publisher")
    for payload in payloads:
        peer.send(packets.publish(topic, payload, qos=1, packet_id=1))


def test_messages_that_are_being_written_reach_subscribers_in_order(harness: BrokerHarness) -> None:
    reload(harness, [("a/#", "one", 0), REST], MODES | {"one": SAFE})
    subscriber = harness.connect("s").send(packets.subscribe(1, ("a/#", 0)))
    harness.connect("p").feed(packets.publish("a/1", b"1", qos=1, packet_id=1, retain=True))
    reload(harness, [REST], MODES | {"other": Durability.FAST})
    harness.connect("p").feed(packets.publish("a/1", b"2", qos=1, packet_id=1, retain=True))
    harness.settle()
    assert subscriber.payloads() == [b"1", b"2"]
    assert harness.connect("late").send(packets.subscribe(1, ("a/1", 0))).payloads() == [b"2"]


def test_unacknowledged_messages_of_a_renamed_log_are_resent_in_order(harness: BrokerHarness) -> None:
    subscriber = harness.connect("s", clean=False).send(packets.subscribe(1, ("a/#", 1)))
    publish(harness, "a/1", b"1", b"2")
    reload(harness, [("a/#", "four", 0), REST], MODES)  # sorts before "one"
    publish(harness, "a/1", b"3")
    assert subscriber.payloads() == [b"1", b"2", b"3"]
    harness.restart()
    assert harness.connect("s", clean=False).payloads() == [b"1", b"2", b"3"]


def test_a_sequence_is_stored_once_although_its_entry_was_renamed(harness: BrokerHarness) -> None:
    for log in ("one", "two", "three"):
        reload(harness, [("a/#", log, 0), REST], MODES)
        gateway = harness.connect5("gateway")
        for number in range(3):
            properties = [("highway-producer", "gateway"), ("highway-sequence", str(number))]
            gateway.send(packets5.publish("a/1", b"%d" % number, qos=1, packet_id=1, user_property=properties))
        assert [ack.reason_code < 0x80 for ack in gateway.acks()] == [True] * 3
    reader = harness.connect("r").send(packets.subscribe(1, ("$replay/earliest/a/1", 0)))
    assert reader.payloads() == [b"0", b"1", b"2"]


def test_a_new_subscription_gets_no_older_messages_of_a_renamed_log(
    harness: BrokerHarness,
) -> None:
    subscriber = harness.connect("s", clean=False).send(packets.subscribe(1, ("a/1", 1)))
    subscriber.drop()
    publish(harness, "a/1", b"1")
    publish(harness, "a/2", b"older")
    reload(harness, [("a/#", "two", 0), REST], MODES)
    subscriber = harness.connect("s", clean=False)
    subscriber.link.congested = True
    subscriber.send(packets.subscribe(1, ("a/2", 1)))
    publish(harness, "a/2", b"2")
    subscriber.link.congested = False
    subscriber.client.write_buffer_drained()
    harness.settle()
    assert subscriber.payloads() == [b"1", b"2"]


def test_an_unsubscribe_does_not_affect_unread_messages_of_a_renamed_log(harness: BrokerHarness) -> None:
    subscriber = harness.connect("s", clean=False).send(packets.subscribe(1, ("a/1", 1), ("b", 1)))
    subscriber.drop()
    publish(harness, "a/1", b"1")
    reload(harness, [("a/#", "two", 0), REST], MODES)
    subscriber = harness.unsettled(packets.connect("s", clean=False) + packets.unsubscribe(2, "b"))
    harness.settle()
    assert subscriber.payloads() == [b"1"]


def test_a_session_that_is_behind_gets_new_messages_of_logs_that_are_new_to_it(harness: BrokerHarness) -> None:
    subscriber = harness.connect("s").send(packets.subscribe(1, ("#", 0)))
    held_up = harness.broker.logs.feeds["one"]
    publish(harness, "a/1", b"1")
    reload(harness, [("b/#", "two", 0), ("a/#", "one", 0), REST], MODES)
    assert not held_up.former_logs
    publish(harness, "b/1", b"2")
    assert subscriber.payloads() == [b"1", b"2"]


def test_entries_that_changed_while_the_broker_was_stopped_apply_like_a_reload(harness: BrokerHarness) -> None:
    publish(harness, "b/1", b"before it subscribed")
    subscriber = harness.connect("s", clean=False).send(packets.subscribe(1, ("b/1", 1)))
    subscriber.drop()
    publish(harness, "b/1", b"1")
    use(harness, [("b/#", "two", 0), ("a/#", "one", 0), REST], MODES)
    harness.restart()
    publish(harness, "b/1", b"2")
    assert harness.connect("s", clean=False).payloads() == [b"1", b"2"]


def test_qos_2_messages_come_before_newer_ones_in_another_log(tmp_path: Path) -> None:
    """The newer ones don't have to wait until packet ids are stored."""
    harness = BrokerHarness(tmp_path, ((b"#", "old", Durability.BALANCED),))
    harness.connect("s", clean=False).send(packets.subscribe(1, ("t", 2))).drop()
    publisher = harness.connect("p").send(packets.publish("t", b"1", qos=2, packet_id=1))
    reload(harness, [("t", "new", 0)], {"new": Durability.BALANCED})
    publisher.send(packets.publish("t", b"2", qos=1, packet_id=2))
    assert harness.connect("s", clean=False).numbers() == [1, 2]
