"""The MQTT clients of the site: publishers, an offline session, devices with mailboxes, and workers."""

import base64
import itertools
import json
import os
import random
from urllib.parse import quote

from tests.harness import packets5
from tests.harness.raw_client import PUBACK
from tests.harness.raw_client5 import RawClient5
from tests.server.edits.ledger.book import DEVICES, SESSION, Message
from tests.server.edits.ledger.layout import LOW_BYTES
from tests.server.edits.ledger.site import expect
from tests.server.edits.ledger.targets import POISON, numbers_in

TOPICS = {
    "plant": ("plant/press", "plant/oven"),
    "jobs": ("jobs/print/a", "jobs/print/b", "jobs/scan/a"),
    "meter": ("meter/hall", "meter/yard"),
    "camera": ("camera/gate",),
}
_SESSION_FILTERS = ("plant/#", "jobs/#", "meter/#", "last/#")
_PERSISTENT = {"clean_start": False, "session_expiry_interval": 0xFFFF_FFFF}
_DEVICES = {"north": _PERSISTENT, "south": {}}


class Traffic:
    def __init__(self, rng, site, book):
        self._rng = rng
        self._site = site
        self._book = book
        self._numbers = itertools.count()
        self._ids = itertools.count()

    def _connect(self, client_id, **options):
        node = self._rng.choice(self._site.nodes)
        return RawClient5.connected(node.port, client_id, keep_alive=0, **options)

    def _subscribed(self, client_id, filters, **options):
        client = self._connect(client_id, **options)
        codes = client.subscribe(*((topic_filter, 1) for topic_filter in filters))
        expect(set(codes) == {1}, f"{client_id} can't subscribe", codes)
        return client

    def begin_sessions(self):
        self._subscribed(SESSION, _SESSION_FILTERS, **_PERSISTENT).leave()
        self._subscribed("north", ["commands/north/#"], **_PERSISTENT).leave()

    def publish(self, topics, size, readers=(), *, has_poison=False):
        """Publish a message on each topic, and return their numbers. `readers` has (role, Reader) pairs.

        `size` is that after compression. With `has_poison`, picky targets refuse the second message.
        """
        node = self._rng.choice(self._site.nodes)
        entries = {entry["topic"]: entry for entry in node.get("config")["effective"]["topics"]}
        filters = [(role, reader.topic_filter) for role, reader in readers]
        filters += [(SESSION, topic_filter) for topic_filter in _SESSION_FILTERS]
        numbers = []
        with RawClient5.connected(node.port, f"publisher-{next(self._ids)}", keep_alive=0) as client:
            for place, topic in enumerate(topics, 1):
                entry = entries.get(f"{topic.partition('/')[0]}/#", {"log": "other"})
                number, is_poison = next(self._numbers), has_poison and place == 2
                message = Message(number, topic, size, entry["log"], self._site.now_ms(), is_poison)
                self._book.add(message, is_reading=bool(entry.get("history")))
                for role, topic_filter in filters:
                    self._book.owed[role] |= self._book.matching(topic_filter, [number])
                client.send(packets5.publish(topic, _payload_of(message), qos=1, packet_id=place))
                numbers.append(number)
            codes = [client.expect_ack(PUBACK).reason_code for _ in numbers]
        expect(max(codes) < 0x80, "starts: the broker refuses messages", codes)
        return numbers

    def fill(self, levels, count, size, readers=(), **options):
        """Publish `count` messages below each of some first topic levels."""
        topics = [topic for level in levels for topic in itertools.islice(itertools.cycle(TOPICS[level]), count)]
        return self.publish(topics, size, readers, **options)

    def overflow_canary(self):
        """Exceed the size limit of a log that the ledger doesn't cover."""
        with RawClient5.connected(self._site.first.port, "canary", keep_alive=0) as client:
            for _ in range(2):  # one by one, because retention deletes no part of a batch
                code = client.publish("canary/cage", os.urandom(LOW_BYTES))
                expect(code < 0x80, "starts: the broker refuses messages", code)

    def send_commands(self):
        """Send each device two commands, and withdraw the first."""
        key = next(self._ids)
        numbers = self.publish([f"commands/{one}/{name}" for name in (f"wrong{key}", "vent") for one in _DEVICES], 10)
        withdrawn = numbers[: len(_DEVICES)]
        self._book.owed[DEVICES].update(numbers)
        self._site.must(self._rng.choice(self._site.nodes), "mailbox", "withdraw", f"commands/+/wrong{key}", "--apply")
        self._book.bar(DEVICES, withdrawn, "was withdrawn")

    def wake_devices(self):
        """Connect the devices, until each has a message that follows all commands."""
        for device, options in _DEVICES.items():
            client = self._subscribed(device, [f"commands/{device}/#"], **options)
            self._receive_until(DEVICES, client, f"commands/{device}/last")

    def wake_session(self):
        client = self._connect(SESSION, **_PERSISTENT)
        expect(client.session_present, "backlog: the session is gone")
        self._receive_until(SESSION, client, "last/word")
        self._book.check_delivered(SESSION)

    def work(self, role, group):
        """Let a worker finish all jobs that the broker has for a group."""

        def unfinished():
            self._receive(role, client)
            state = self._site.first.get(f"groups/{quote(group.full_name, safe='')}")
            return state["waiting"] + state["unacknowledged"]

        client = self._subscribed(f"worker-{role}", [group.full_name])
        self._site.wait_until_gone(unfinished, f"backlog: {group.full_name} keeps its jobs", step_s=1)
        self._receive(role, client)
        client.leave()
        self._book.check_delivered(role)

    def _receive_until(self, role, client, topic):
        """Publish a message, and receive until it arrives. All that waited is delivered before it."""

        def is_missing():
            return last not in self._receive(role, client)

        (last,) = self.publish([topic], 10)
        self._site.wait_until_gone(is_missing, f"backlog: {role} gets no new message", step_s=1)
        client.leave()

    def _receive(self, role, client):
        numbers = []
        while messages := client.waiting_messages():
            numbers += numbers_in(str([message.payload for message in messages]))
        for number in numbers:
            self._book.note_arrival(role, number)
        return numbers


def _payload_of(message):
    padding = base64.b64encode(random.Random(message.number).randbytes(message.size)).decode()
    mark = f"~m{message.number}~{POISON if message.is_poison else ''}"
    return json.dumps({"n": message.number, "mark": mark, "padding": padding}).encode()
