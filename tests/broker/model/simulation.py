"""The steps of a run: what clients, operators and the broker do.

Every step is possible in every state, so that any steps can be left out of a failed run.
"""

import logging
from dataclasses import replace
from functools import partial
from logging.handlers import BufferingHandler

from highway.broker.access.authorisation import AclRule, Right
from highway.broker.settings import TopicEntry
from tests.broker.model import fleet
from tests.broker.model.claims import Published
from tests.broker.model.ledger import Ledger
from tests.broker.model.stepped_broker import MAX_ROUNDS, SteppedBroker
from tests.broker.model.subscriber import CONNACK, PUBACK, PUBREC, PUBREL, Subscriber, Subscription
from tests.harness import packets, packets5

OPTIONS = {None: [], "replay-from": [("replay-from", "earliest")], "with-offset": [("with-offset", "1")]}
ALLOWED = tuple(AclRule(True, frozenset(Right), name) for name in (b"#", b"$gap/#"))


class Simulation:
    def __init__(self, **setup):
        self.setup = setup
        self.steps = []  # (name, *arguments)
        self._errors = BufferingHandler(capacity=1 << 30)
        self._errors.setLevel(logging.ERROR)
        logging.getLogger("highway").addHandler(self._errors)
        self.harness = SteppedBroker(**setup)
        self.ledger = Ledger(self.harness)
        self._connect_publisher()

    def close(self):
        logging.getLogger("highway").removeHandler(self._errors)
        self.harness.dispose()

    def do(self, name, *arguments):
        """Take a step, and check what the broker has sent."""
        self.steps.append((name, *arguments))
        self.ledger.notes.append([])
        getattr(self, name)(*arguments)
        self._observe()
        for subscriber in self.ledger.online():
            assert not subscriber.peer.link.closed, f"disconnected: {subscriber.name}, with {list(subscriber.answers)}"

    def _observe(self):
        assert not self._errors.buffer, f"error logged: {self._errors.format(self._errors.buffer[0])}"
        for subscriber in self.ledger.online():
            subscriber.observe()
        for first, body in self._publisher.take():
            packet_id = int.from_bytes(body[:2], "big")
            if first in (PUBACK, PUBREC):
                self.ledger.published[packet_id - 1].is_acknowledged = True
            if first == PUBREC and not self._publisher.link.closed:
                self._publisher.feed(packets.ack(PUBREL, packet_id))

    def _answer_to(self, subscriber):
        self.harness.run_until(lambda: self._observe() or subscriber.answers)
        return subscriber.answers.popleft()

    # The broker.

    def run(self, *steps):
        """Take single steps of `SteppedBroker`."""
        for step in steps:
            getattr(self.harness, step)()

    def settle(self):
        notes = self.ledger.notes[-1]
        while not self.harness.is_idle():  # the broker gets more turns as long as it sends something
            count = len(notes)
            self.harness.run_until(
                lambda count=count: self._observe() or self.harness.is_idle() or len(notes) > count + 5
            )
        self._observe()

    def wait(self, seconds):
        self.ledger.time_passes()
        self.harness.clock.advance(seconds)

    def trim(self, topic):
        """Begin to delete the sealed segments of the log with the last message on a topic."""
        for message in [one for one in self.ledger.published if one.topic == topic and self.ledger.is_stored(one)][-1:]:
            self.harness.storage.trim(message.log, message.offset, lambda _: None)

    def restart(self):
        self._stop(self.harness.restart)

    def crash(self):
        self._stop(self.harness.kill)
        self.ledger.crashed()

    def _stop(self, stop_and_start):
        self.ledger.stopping()
        stop_and_start()
        self.ledger.note_former_logs()
        for subscriber in self.ledger.online():
            subscriber.observe()
            subscriber.detach()
        self._connect_publisher()

    def move(self, step, *moves):
        """Replace the entries that come before the usual ones, by the step `reload`, `restart` or `crash`."""
        settings = self.harness.settings
        first = [TopicEntry(topic_filter.encode(), log) for topic_filter, log in moves]
        self.harness.settings = replace(settings, entries=(*first, *settings.entries[-len(fleet.ENTRIES) :]))
        getattr(self, step)()

    def reload(self):
        self.harness.broker.reconfigure(self.harness.settings)
        self.ledger.note_former_logs()

    def deny(self, *denials):
        """Replace the access rules."""
        was_idle, before = self.harness.is_idle(), self.ledger.denials
        self.ledger.denials = set(denials)
        rules = [
            AclRule(allow=False, rights=frozenset([Right[right.upper()]]), topic_filter=topic.encode(), client=client)
            for right, topic, client in denials
        ]
        # Replays are decided first, so that each denial concerns one right only.
        of_replays = [rule for rule in rules if Right.REPLAY in rule.rights]
        acl = (*of_replays, AclRule(True, frozenset([Right.REPLAY]), b"#"), *rules, *ALLOWED)
        self.harness.settings = replace(self.harness.settings, acl=acl if rules else None)
        self.ledger.waive_denied()
        self.harness.broker.reconfigure(self.harness.settings)
        if not was_idle and not before.issuperset(denials):
            # Messages that wait until their packet ids are stored have passed the old rules.
            self.run("turn", "commit")
            self.ledger.denials = before.intersection(denials)
            self._observe()
            self.ledger.denials = set(denials)

    # The publisher.

    def _connect_publisher(self):
        self._publisher = self.harness.unsettled(packets.connect("publisher"))

    def publish(self, topics, qos=1, times=1, retain=False):  # noqa: FBT002
        """Publish on each of `topics`, `times` times over, in one write."""
        first = len(self.ledger.published)
        messages = [Published(number, topic, qos, retain) for number, topic in enumerate(topics * times, first)]
        self.ledger.published += messages
        data = b""
        for message in messages:
            data += packets.publish(
                message.topic, b"%d" % message.number, qos=qos, packet_id=message.number + 1, retain=retain
            )
            for subscriber in self.ledger.subscribers.values():
                self.ledger.claim(subscriber, message)
        self.ledger.waive_denied()
        self._publisher.feed(data)
        for message in messages:
            message.log, message.offset = self.harness.places[b"%d" % message.number]
        self.ledger.note_former_logs()
        self.ledger.note("", f"published {messages[0]}" + f" to {messages[-1].number}" * (len(messages) > 1))

    def publish_during_reads(self, topics):
        self.harness.during_reads.extend(partial(self.publish, [topic]) for topic in topics)

    # Connections.

    def connect(self, name, window=100, max_alias=0, subscribes_again=False):  # noqa: FBT002
        """Resume a session, or take it over. Like most firmware, a client may subscribe without waiting for CONNACK."""
        subscriber = self.ledger.subscribers.get(name)
        if subscriber is None:
            return
        again = dict(subscriber.subscriptions) if subscribes_again else {}
        requests = b"".join(self._request(subscriber, *item, number) for number, item in enumerate(again.items(), 1))
        assert self._open(subscriber, window, max_alias, requests), f"session lost: {name}"
        # By packet id, because a SUBACK that needs no sync may overtake one that does.
        subacks = sorted(self._answer_to(subscriber) for _ in again)
        for item, suback in zip(again.items(), subacks, strict=True):
            self._check_suback(subscriber, *item, suback)

    def begin(self, name, version):
        """End the session of a client, if it has one, and connect it with a new one."""
        self.drop(name)
        if before := self.ledger.subscribers.pop(name, None):
            if name in fleet.WORKERS:
                self.ledger.return_to_group(before)
            cleaner = self.harness.unsettled(packets.connect(name, clean=True))
            self.harness.run_until(lambda: cleaner.link.written)
            cleaner.client.connection_lost()
        subscriber = self.ledger.subscribers[name] = Subscriber(
            self.ledger, name, 5 if name == fleet.VIEWER else version
        )
        assert not self._open(subscriber, 100, 0, b""), f"session not ended: {name}"
        if subscriber.version == 4:
            subscriber.peer.feed(packets.subscribe(1, ("$gap/#", 1)))
            self._answer_to(subscriber)

    def _open(self, subscriber, window, max_alias, requests):
        """Connect, and return whether the session is present."""
        limit = self.harness.settings.max_inflight
        if subscriber.version == 5:
            asked = {"session_expiry_interval": 10**6, "receive_maximum": window, "topic_alias_maximum": max_alias}
            connect, limit = packets5.connect(subscriber.name, clean_start=False, **asked), min(window, limit)
        else:
            connect = packets.connect(subscriber.name, clean=False)
        if subscriber.peer:
            self.ledger.interrupt(subscriber)
            subscriber.detach()
        subscriber.attach(self.harness.unsettled(connect + requests), limit, max_alias)
        self.ledger.waive_denied()
        first, body = self._answer_to(subscriber)
        assert (first, body[1]) == (CONNACK, 0), f"refused: {subscriber.name}"
        return body[0]

    def drop(self, name, reads=0):
        """Lose a connection, and with it the acknowledgements of the last `reads` packets that the client has read."""
        for subscriber in self.ledger.online(name):
            subscriber.read(reads, answers=False)
            self.ledger.interrupt(subscriber)
            subscriber.peer.client.connection_lost()
            subscriber.detach()

    def read(self, name, count):
        for subscriber in self.ledger.online(name):
            subscriber.read(count)

    def congest(self, name):
        for subscriber in self.ledger.online(name):
            subscriber.peer.link.congested = True

    def relieve(self, name):
        for subscriber in self.ledger.online(name):
            if subscriber.peer.link.congested:
                subscriber.peer.link.congested = False
                subscriber.peer.client.write_buffer_drained()

    # Subscriptions.

    def subscribe(self, name, topic_filter, qos, option=None):
        for subscriber in self.ledger.online(name):
            before = subscriber.subscriptions.get(topic_filter)
            is_changed = before is None or before.option != option
            if is_changed and option == "replay-from":
                # Otherwise, the copies of the replay could not be told from earlier ones.
                self.unsubscribe(name, topic_filter)
                self.drain(name)
            if option == "with-offset" and subscriber.is_denied("subscribe", topic_filter):
                option = None  # the broker would grant a replay from `latest` instead
            # Messages between SUBSCRIBE and SUBACK may or may not be for the subscription.
            postponed = list(self.harness.during_reads)
            self.harness.during_reads.clear()
            subscription = Subscription(qos, option)
            subscriber.peer.feed(self._request(subscriber, topic_filter, subscription))
            self._check_suback(subscriber, topic_filter, subscription, self._answer_to(subscriber))
            self.harness.during_reads.extend(postponed)

    def _request(self, subscriber, topic_filter, subscription, packet_id=1):
        """Return a SUBSCRIBE, and expect what follows from it."""
        if not subscriber.is_denied(subscription.right, topic_filter):
            self.ledger.subscribed(subscriber, topic_filter, subscription)
        properties = {"user_property": OPTIONS[subscription.option]} if subscription.option else {}
        return subscriber.codec.subscribe(packet_id, (topic_filter, subscription.qos), **properties)

    def _check_suback(self, subscriber, topic_filter, subscription, suback):
        code = suback[1][-1]
        expected = 0x80 if subscriber.is_denied(subscription.right, topic_filter) else subscription.qos
        assert min(code, 0x80) == expected, f"wrong SUBACK: {subscriber.name} got {code:#x} for {topic_filter}"

    def unsubscribe(self, name, topic_filter):
        for subscriber in self.ledger.online(name):
            self.ledger.unsubscribed(subscriber, topic_filter)
            subscriber.peer.feed(subscriber.codec.unsubscribe(1, topic_filter))
            self._answer_to(subscriber)

    # Checks that nothing is missing.

    def drain(self, *names):
        """Let the clients that are online read until nothing comes, and check that they have all stored messages."""
        subscribers = self.ledger.online(*names)
        for subscriber in subscribers:
            self.relieve(subscriber.name)
        for _ in range(MAX_ROUNDS + 10 * len(self.ledger.published)):
            self.settle()
            if not any(subscriber.unread for subscriber in subscribers):
                break
            for subscriber in subscribers:
                subscriber.read(len(subscriber.unread))
                self._observe()
        for subscriber in subscribers:
            assert not subscriber.unread, f"endless: {subscriber.name} gets packets for ever"
            self.ledger.check_complete(subscriber.claims, subscriber.is_denied)
            self.ledger.check_retained(subscriber)
            if not self.ledger.denials:
                subscriber.missed_below = None
                assert not subscriber.held, f"QoS 2 not completed: {subscriber.name} holds {subscriber.held}"
        workers = [one for name, one in self.ledger.subscribers.items() if name in fleet.WORKERS]
        if all(worker in subscribers for worker in workers):
            self.ledger.check_complete(
                self.ledger.group, lambda *asked: any(worker.is_denied(*asked) for worker in workers)
            )

    def replay(self, topic_filter):
        """Check that a new client finds exactly the stored messages."""
        self.settle()
        request = packets.subscribe(1, (f"$replay/earliest/{topic_filter}", 0))
        peer = self.harness.unsettled(packets.connect("visitor") + request)
        self.settle()
        got = [number for number in sorted(peer.numbers()) if self.ledger.is_stored(self.ledger.published[number])]
        peer.client.connection_lost()
        stored = [
            one
            for one in self.ledger.published
            if self.ledger.is_stored(one) and fleet.matches(topic_filter, one.topic)
        ]
        expected = [one.number for one in stored if ("replay", one.topic, None) not in self.ledger.denials]
        assert got == expected, f"wrong replay: {topic_filter} gave {got} instead of {expected}"

    def balance(self):
        """Let all clients return, and check that each message was delivered or reported. None may ever come again."""
        self.harness.during_reads.clear()
        self.drain()
        self.deny()
        for name in [name for name, subscriber in self.ledger.subscribers.items() if not subscriber.peer]:
            self.connect(name)
        self.drain()
        every = [self.ledger.group, *(subscriber.claims for subscriber in self.ledger.subscribers.values())]
        if topics := {claim.message.topic for claims in every for claim in claims.waiting()}:
            self.publish(sorted(topics), 1, len(fleet.WORKERS))  # MQTT 5 notices come with the next message
            self.drain()
        self.ledger.look_at_gaps()
        broker = self.harness.broker
        unshared = sum(len(one.subscriptions) - len(one.subscriptions.groups) for one in broker.sessions.values())
        assert broker.router.subscriptions == unshared + len(broker.sessions.groups), "miscounted: subscriptions"
        for _ in range(2):  # positions are stored every second, and written a moment later
            self.wait(1.1)
            self.drain()
        for claims in every:
            claims.check_reported()
            claims.clear()
