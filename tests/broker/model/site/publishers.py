"""Publishers: what is accepted, what is a duplicate, and what a close for a bad packet leaves unanswered."""

from collections import Counter, defaultdict

from tests.broker.model.site import layout
from tests.broker.model.site.configuration import HARD_LIMITS, WITHOUT_IDENTIFIERS
from tests.broker.model.site.connection import FIRST_ERROR, SUBSCRIBE_ID
from tests.harness import packets5

BAD_ID = 64_000


def _publish(topic, payload=b"bad", **properties):
    return lambda codec: codec.publish(topic, payload, qos=1, packet_id=BAD_ID, **properties)


# Packets that may close their connection, as (the MQTT versions that can send it, a function that encodes it).
BAD_PACKETS = {
    "denied": ((4, 5), _publish(layout.SECRET)),
    "unmatched": ((4, 5), _publish("elsewhere")),
    "long topic": ((4, 5), _publish("s/" + "x" * HARD_LIMITS["max_topic_bytes"])),
    "deep topic": ((4, 5), _publish("s/" * HARD_LIMITS["max_topic_levels"] + "x")),
    "wildcard": ((4, 5), _publish("s/#")),
    "too large": ((4, 5), _publish("s/x", bytes(HARD_LIMITS["max_packet_bytes"]))),
    "wrong durability": ((5,), _publish("s/x", user_property=[("durability", "HIGH")])),
    "too many": ((5,), lambda codec: _publish("status/flood")(codec) * (HARD_LIMITS["receive_maximum"] + 1)),
    "identifier": ((5,), lambda _: packets5.subscribe(SUBSCRIBE_ID, ("s/x", 0), subscription_identifier=1)),
}


class Publishers:
    def __init__(self, site):
        self._site, self._records = site, site.records
        self._homes = defaultdict(set)  # by topic: the logs to which it has ever been routed
        self._counters = Counter()
        self._numbered = []  # (message, producer, sequence)

    def on_entries_changed(self):
        for topic in layout.TOPICS:
            self._homes[topic].update(layout.logs_for(self._site.harness.entries, topic))

    def send(self, connection, messages, **properties):
        """Publish in one write, wait for the answers, and check them."""
        site = self._site
        connection.send(*(connection.encode(message, **properties) for message in messages))
        connection.wait_until(lambda: all(message.number in connection.answers for message in messages))
        for message in messages:
            self.note_waiting(message)
            is_accepted = connection.answers.get(message.number, FIRST_ERROR) < FIRST_ERROR
            if site.is_writable and layout.has_log_for_sure(site.harness.entries, message.topic):
                assert is_accepted, f"refused: {message}"
            # A retained message can be deleted even if its topic has lost its entry.
            may_be_accepted = layout.takers(site.harness.entries, message.topic) or not message.payload
            assert may_be_accepted or not is_accepted, f"not rejected: {message}"

    def note_waiting(self, message):
        """A node acknowledges a FAST message before the NATS servers have it, even if they then refuse it."""
        if self._site.may_wait_for_space and not message.record and not message.is_safe:
            entries = layout.takers(self._site.harness.entries, message.topic)
            message.may_be_waiting = any(entry.durability == "FAST" for entry in entries)

    def _check_stored(self, messages):
        for message in messages:
            self.note_waiting(message)
            is_promised = message.is_acknowledged and message.payload and not message.may_be_waiting
            assert message.record or not is_promised, f"not stored: {message} was acknowledged"
            if message.record:
                logs = layout.logs_for(self._site.harness.entries, message.topic)
                assert message.record.log in logs, f"wrong log: {message} belongs in {logs}"

    def publish(self, topics, kind="plain", qos=1, request=None):
        """`request` is None, or the user property "durability" or "ack-offsets"."""
        asked = [("ack-offsets", "1")] * (request == "ack-offsets")
        connection = self._site.connect("publisher", user_property=asked)
        is_safe = request == "durability"
        topics = dict.fromkeys(topics) if kind == "deletion" else topics
        messages = [self._records.new_message(one, "publisher", qos, kind=kind, is_safe=is_safe) for one in topics]
        self.send(connection, messages, user_property=[("durability", "SAFE")] * is_safe)
        connection.close()
        self._check_stored(messages)
        for message in messages:
            if asked and message.is_acknowledged and message.record:
                offset = connection.offsets[message.number]
                assert offset == str(message.record.offset), f"wrong offset: {message} was acknowledged with {offset}"

    def publish_near_packet_limit(self, topics, excess_bytes, qos=1):
        """Publish messages that exceed the subscribers' Maximum Packet Size by `excess_bytes`, which may be negative."""
        payload_bytes = layout.SMALL_PACKET_BYTES - layout.HEADER_BYTES + excess_bytes
        connection = self._site.connect("publisher")
        messages = [self._records.new_message(one, "publisher", qos, payload_bytes=payload_bytes) for one in topics]
        self.send(connection, messages)
        connection.close()
        self._check_stored(messages)

    def publish_numbered(self, topics, counter_for):
        """Keep one counter for "all" topics, or one for each "topic" or "log". Only those for topics have own names."""
        for topic in topics:
            logs = layout.logs_for(self._site.harness.entries, topic)
            counter = {"all": "all", "topic": topic, "log": next(iter(logs), "")}[counter_for]
            producer = "by-log" if counter_for == "log" else counter
            self._counters[producer, counter] += 1
            numbered = self._records.new_message(topic, "numbered"), producer, self._counters[producer, counter]
            self._numbered.append(numbered)
            self._send_numbered(*numbered)

    def resend_numbered(self, back):
        for numbered in self._numbered[-back:][:1]:
            self._send_numbered(*numbered)

    def _send_numbered(self, message, producer, sequence):
        """A message is a duplicate only of an earlier one in its own log, or in a log that its topic has left."""
        before = list(message.records)
        connection = self._site.connect("numbered")
        was_acknowledged, message.is_acknowledged = message.is_acknowledged, False
        numbering = list(zip(layout.NUMBERING, (producer, str(sequence)), strict=True))
        self.send(connection, [message], user_property=numbering)
        connection.close()
        if message.records != before:
            message.moment = message.record.moment
            assert not any(map(self._records.is_in_log, before)), f"duplicate stored: {message}, and {before[-1]}"
            return
        twins = [one for one, *identity in self._numbered if identity == [producer, sequence]]
        logs = {record.log for twin in twins for record in twin.records if not record.is_lost}
        is_dropped = message.is_acknowledged and not message.may_be_waiting
        assert not is_dropped or logs & self._homes[message.topic], f"taken for a duplicate: {message}"
        message.is_acknowledged |= was_acknowledged

    def publish_and_be_refused(self, topics, why, version, qos=1):
        """What is stored is acknowledged, even if a later packet closes the connection. Nothing after it is stored."""
        site, (versions, encode_bad) = self._site, BAD_PACKETS[why]
        connection = site.connect("sensor", max(version, min(versions)), listener=WITHOUT_IDENTIFIERS)
        *earlier, later = [self._records.new_message(topic, "sensor", qos) for topic in (*topics, topics[0])]
        connection.send(*map(connection.encode, earlier), encode_bad(connection.codec), connection.encode(later))
        connection.wait_until(lambda: later.number in connection.answers)
        was_closed = not connection.is_open
        connection.close()
        self._check_stored([*earlier, later])
        for message in (*earlier, later):
            is_answered = message.is_acknowledged or not message.record or not site.is_writable
            assert is_answered, f"no answer before a close: {message}"
        assert not (was_closed and later.record and site.is_writable), f"stored after a close: {later}"
        assert not self._records.by_topic[layout.SECRET], "denied: a message on the secret topic is stored"
