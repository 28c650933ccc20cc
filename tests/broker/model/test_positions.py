"""One rule says where each topic of a session continues: `TopicOffsets.next_offset`.

A seeded history mixes overlapping filters, changing permissions, moved topics, slow clients, restarts and kills. Whenever the
session is offline, the rule predicts from the logs which messages it is owed. On its return it must get exactly those.
The test also keeps its own account, so that a wrong offset is found even where the rule and the delivery agree on it.
"""

import random
from collections import Counter
from dataclasses import replace

import pytest

from highway.broker.access.authorisation import AclRule, Permission
from highway.foundations.record_fields import OFFSET, PAYLOAD, TOPIC
from highway.mqtt.topics import matches
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.depth import seeds

pytestmark = pytest.mark.slow

TOPICS = ("a/x", "a/y", "b/x", "b/y")
FILTERS = (*TOPICS, "a/+", "b/+", "+/x", "+/y", "+/+")
ENTRIES = (b"a/#", "slow", Durability.SAFE), (b"+/x", "x", Durability.SAFE), (b"#", "other", Durability.SAFE)
DELAY_S = 100  # of the log `slow`: a topic that leaves it waits, and the session postpones it in its next log


def rules(allowed):
    """Return access rules with which the sensor may read only the filters `allowed`."""
    publisher = AclRule(allow=True, permissions=frozenset({Permission.PUBLISH}), topic_filter=b"#")
    own = [
        AclRule(allow=True, permissions=frozenset({Permission.SUBSCRIBE}), topic_filter=name.encode())
        for name in allowed
    ]
    return publisher, *own


class History:
    """One sensor with QoS 2 subscriptions, which gets each message once even over a kill."""

    def __init__(self, directory, seed):
        self.random = random.Random(seed)
        self.has_delay = seed % 2
        self.harness = BrokerHarness(
            directory, ENTRIES, acl=rules(["#"]), delays={"slow": self.has_delay * DELAY_S * 1000}
        )
        self.all_entries = self.harness.settings.entries
        self.allowed = ["#"]
        self.sensor = self.harness.connect("sensor", clean=False)
        self.filters = set(self.random.sample(FILTERS, 3))
        self.sensor.send(packets.subscribe(1, *((name, 2) for name in sorted(self.filters))))
        self.steps = [f"subscribe: {sorted(self.filters)}"]
        self.topic_of = []  # by number of the message, which is its payload
        self.owed = set()  # messages that some filter has matched from their publishing until now
        self.possible = set()  # messages that some filter matched when they came, or while they were delayed
        self.got = []

    def step(self):
        steps = [self.publish] * 4 + [self.change_filter] * 3 + [self.change_permissions] * 2
        steps += [self.move_topics, self.stall, self.read, self.wait, self.check_return]
        step = self.random.choice(steps)
        result = step()
        reader = self.harness.broker.sessions["sensor"].subscriptions.ordinary
        cursors = {feed.log.name: cursor.next_offset for feed, cursor in reader.cursors.items()}
        paused = {one.name.decode(): dict(reader.offsets.paused_at(one)) for one in reader.paused_subscriptions}
        self.steps.append(f"{step.__name__}: {result}; then {cursors=}, {paused=}")

    def is_matched(self, topic):
        return any(matches(name.encode(), topic.encode()) for name in self.filters)

    def publish(self):
        topics = self.random.choices(TOPICS, k=self.random.randint(1, 4))
        numbered = dict(enumerate(topics, len(self.topic_of)))
        for number, topic in numbered.items():
            self.topic_of.append(topic)
            if self.is_matched(topic):
                self.owed.add(number)
            if self.is_matched(topic) or self.has_delay:
                self.possible.add(number)
            self.harness.connect("publisher").send(packets.publish(topic, b"%d" % number, qos=2, packet_id=1))
        return numbered

    def change_filter(self):
        name = self.random.choice(FILTERS)
        if name in self.filters:
            self.sensor.send(packets.unsubscribe(1, name))
            self.filters.remove(name)
            self.owed = {number for number in self.owed if self.is_matched(self.topic_of[number])}
        elif self.may_subscribe(name):
            self.sensor.send(packets.subscribe(1, (name, 2)))
            self.filters.add(name)
        return name, name in self.filters

    def may_subscribe(self, name):
        return any(
            one in ("#", name) or ("+" not in name and matches(one.encode(), name.encode())) for one in self.allowed
        )

    def reconfigure(self, **changes):
        self.harness.settings = replace(self.harness.settings, **changes)
        self.harness.broker.reconfigure(self.harness.settings)
        self.harness.settle()

    def change_permissions(self):
        subscribed = sorted(filter(self.may_subscribe, self.filters - {"+/+"}))
        one_less = self.random.sample(subscribed, max(0, len(subscribed) - 1))
        self.allowed = self.random.choice([["#"], self.random.sample(FILTERS[:-1], 3), one_less, one_less])
        self.reconfigure(acl=rules(self.allowed))
        return self.allowed

    def move_topics(self):
        entries = (*(entry for entry in self.all_entries[:-1] if self.random.random() < 0.5), self.all_entries[-1])
        self.reconfigure(entries=entries)
        return [entry.log for entry in entries]

    def stall(self):
        self.sensor.link.congested = True

    def read(self):
        self.sensor.link.congested = False
        self.harness.settle()
        numbers = [int(message.payload) for message in self.sensor.drain()]
        self.got += numbers
        return numbers

    def wait(self):
        self.harness.advance(DELAY_S + 10)

    def predict(self):
        """Return the messages that the session is owed by the rule."""
        session = self.harness.broker.sessions["sensor"]
        session.subscriptions.enter_logs()
        reader, owed = session.subscriptions.ordinary, []
        self.steps += [f"  stored: {value.decode()}" for _, value in self.harness.storage.meta.items(b"u/sensor")]
        self.steps.append(f"  postponed: { {feed.log.name: one for feed, one in reader.offsets.postponed.items()} }")
        for feed, cursor in reader.cursors.items():
            records = [one for one in records_of(self.harness, feed.log) if self.is_matched(one[TOPIC].decode())]
            next_offsets = {one[TOPIC]: reader.next_offset(feed, one[TOPIC]) for one in records}
            owed += [int(one[PAYLOAD]) for one in records if one[OFFSET] >= next_offsets[one[TOPIC]]]
            offsets = {int(one[PAYLOAD]): one[OFFSET] for one in records}
            self.steps.append(f"  log {feed.log.name}: cursor {cursor.next_offset}, {next_offsets=}, {offsets=}")
        return owed

    def check_return(self):
        """Stop somehow, return with all permissions when no message is delayed, and compare what comes with the rule."""
        self.got += [int(message.payload) for message in self.sensor.drain()]  # a stalled client reads what it was sent
        how = self.random.choice(["drop", "restart", "kill"])
        (self.sensor.drop if how == "drop" else getattr(self.harness, how))()
        self.steps.append(f"{how}, then publish: {self.publish()}")
        self.wait()
        predicted = self.predict()
        self.allowed = ["#"]
        self.reconfigure(acl=rules(self.allowed))
        self.sensor = self.harness.connect("sensor", clean=False)
        got = self.read()
        self.steps.append(f"  on its return: {predicted=}, {got=}")
        assert sorted(got) == sorted(predicted), "the delivery doesn't follow the rule"
        self.check_account()
        return how

    def check_account(self):
        faults = {
            "repeated": {number for number, count in Counter(self.got).items() if count > 1},
            "lost": self.owed - set(self.got),
            "never owed": set(self.got) - self.possible,
        }
        assert not [f"{number} on {self.topic_of[number]}: {what}" for what in faults for number in faults[what]]
        for topic in TOPICS:
            numbers = [number for number in self.got if self.topic_of[number] == topic]
            assert numbers == sorted(numbers), f"{topic} is out of order"


def records_of(harness, log):
    offset, records = log.log_start_offset, []
    while offset < log.log_end_offset:
        results = []
        log.load(offset, results.append)
        harness.settle()
        (batch,) = results
        if isinstance(batch, Exception):  # only unused offsets follow
            break
        records += [record for record in batch.records() if record[OFFSET] >= offset]
        offset = batch.end_offset
    return records


@pytest.mark.sampled
@pytest.mark.parametrize("seed", seeds(60))
def test_a_returning_session_gets_what_the_rule_predicts(tmp_path, seed):
    history = History(tmp_path, seed)
    try:
        for _ in range(60):
            history.step()
        history.check_return()
    finally:
        print(*history.steps, sep="\n")  # noqa: T201  pytest shows them after a failure
