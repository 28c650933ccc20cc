"""One client's connection to the site's broker."""

import json
import math
import zlib
from dataclasses import replace
from typing import NamedTuple

from tests.broker.model.subscriber import CONNACK, PUBACK, PUBCOMP, PUBREC, PUBREL, SUBACK
from tests.harness import packets, packets5

FIRST_ERROR = 0x80
SUBSCRIBE_ID = 65_000  # messages have their number plus one as packet id


class Gap(NamedTuple):
    log: str
    first: int
    last: int
    reason: str

    def covers(self, record):
        return self.log == record.log and self.first <= record.offset <= self.last


class Connection:
    def __init__(self, site, name, version=5, *, listener="", held=None, **options):
        """Connect, and wait for the CONNACK. `options` are those of the version's `connect`."""
        self._site, self.name = site, name
        self.codec = packets5 if version == 5 else packets
        self.connack = None  # (Session Present, reason code)
        self.needs_disk = False  # whether it has sent a packet that closes the connection if it can't be stored
        self.subacks = []  # the reason codes of each
        self.answers = {}  # the reason code of each PUBACK or PUBREC, by the number of the message
        self.offsets = {}  # the same for the user property `offset`
        self.gaps, self.ends = [], {}  # the notices; `until` by log
        self._held = set() if held is None else held  # the packet ids of QoS 2 messages without a PUBREL
        self._unread, self._unacknowledged = [], []
        self._taken = 0  # the number of PUBLISH packets
        self._max_packet_bytes = options.get("maximum_packet_size", math.inf)
        self._max_alias = options.get("topic_alias_maximum", 0)
        self._aliases = {}  # the topic of each
        self._peer = site.harness.unsettled(self.codec.connect(name, **options), listener)
        self.wait_until(lambda: self.connack)

    @property
    def is_open(self):
        return not self._peer.link.closed

    def send(self, *data):
        if self.is_open:
            self._peer.feed(b"".join(data))

    def encode(self, message, **properties):
        packet_id, self.needs_disk = message.number + 1, True
        return self.codec.publish(
            message.topic, message.payload, qos=message.qos, packet_id=packet_id, retain=message.retain, **properties
        )

    def subscribe(self, *filters, **properties):
        """Send a SUBSCRIBE, and return whether all its filters are granted."""
        count = len(self.subacks)
        self.send(self.codec.subscribe(SUBSCRIBE_ID, *filters, **properties))
        self.wait_until(lambda: len(self.subacks) > count)
        return len(self.subacks) > count and max(self.subacks[count]) < FIRST_ERROR

    def close(self, how="lost"):
        """End the connection: it is "lost", or ends with a "disconnect", an "error", or a "keepalive" timeout."""
        if how == "keepalive" and self.is_open:
            self._peer.client.end(0x8D)
        elif how != "lost":
            self.send(packets5.disconnect(0x80 * (how == "error")) if self.codec is packets5 else packets.DISCONNECT)
        self._peer.client.connection_lost()
        self._peer.link.closed = True
        self._site.pass_time_until(lambda: self._peer.client.recipient is None, f"{self.name} is still connected")

    def wait_until(self, condition):
        """Take what the broker sends, until `condition` holds or the connection is closed."""
        self._site.pass_time_until(lambda: self._take() or condition() or not self.is_open, f"{self.name} still waits")

    def read(self, *, acknowledges=True, patience_s=0):
        """Return the messages that come until the broker rests, without notices. Rate limits need some patience."""
        site = self._site
        patience_s = patience_s or site.patience_s
        for pause_s in (0, patience_s) * 500:
            count = self._taken
            site.wait(pause_s)
            self._take()
            while acknowledges and self._unacknowledged and self.is_open:
                answers, self._unacknowledged = self._unacknowledged, []
                self.needs_disk |= not site.is_writable and any(answer[0] == PUBREC for answer in answers)
                self.send(*answers)
                site.settle()
                self._take()
            if pause_s == patience_s and count == self._taken:
                unread, self._unread = self._unread, []
                return unread
        raise AssertionError(f"endless: {self.name} gets packets for ever")

    def _take(self):
        for first, body in self._peer.take():
            self._site.checksum = zlib.crc32(body, self._site.checksum)
            size = len(packets.packet(first, body))
            assert size <= self._max_packet_bytes, f"too large: {self.name} got a packet of {size} bytes"
            packet_id = int.from_bytes(body[:2], "big")
            if first >> 4 == 3:
                self._take_message(self._with_topic(self.codec.parse_publish(first, body)))
            elif first == CONNACK:
                self.connack = bool(body[0]), body[1]
            elif first == SUBACK:
                self.subacks.append(packets5.parse_suback(first, body)[1] if self.codec is packets5 else body[2:])
                self._site.note(f"{self.name} <- SUBACK {bytes(self.subacks[-1]).hex(' ')}")
            elif first in (PUBACK, PUBREC):
                self._take_answer(packets5.parse_ack(first, body))
            elif first == PUBREL:
                self._held.discard(packet_id)
                self._unacknowledged.append(packets.ack(PUBCOMP, packet_id))

    def _with_topic(self, packet):
        """Check a message's topic alias, and return the message with its topic's name."""
        for alias in packet.all("topic_alias") if self.codec is packets5 else ():
            assert alias <= self._max_alias, f"alias too high: {self.name} got {alias}"
            if packet.topic:
                self._aliases[alias] = packet.topic
            assert alias in self._aliases, f"unknown alias: {self.name} got {alias}"
            return replace(packet, topic=self._aliases[alias])
        return packet

    def _take_answer(self, ack):
        number, messages = ack.packet_id - 1, self._site.records.messages
        self.answers[number] = ack.reason_code
        self.offsets[number] = dict(value for name, value in ack.properties if name == "user_property").get("offset")
        if ack.reason_code < FIRST_ERROR and number < len(messages):
            messages[number].is_acknowledged = True
        if ack.reason_code < FIRST_ERROR and ack.first_byte == PUBREC:
            self.send(packets.ack(PUBREL, ack.packet_id))

    def _take_message(self, packet):
        self._taken += 1
        flags = " dup" * packet.dup + " retained" * packet.retain
        self._site.note(f"{self.name} <- {packet.payload.strip().decode()} on {packet.topic}{flags}")
        is_repeated = packet.qos == 2 and packet.packet_id in self._held
        if packet.qos:
            self._unacknowledged.append(packets.ack(PUBACK if packet.qos == 1 else PUBREC, packet.packet_id))
        if packet.qos == 2:
            self._held.add(packet.packet_id)
        kind, _, log = packet.topic.partition("/")
        if kind == "$gap":
            fields = json.loads(packet.payload)
            self.gaps.append(Gap(log, fields["from"], fields["to"], fields["reason"]))
            self._site.check_gap(self.name, self.gaps[-1])
        elif kind == "$end":
            self.ends[log] = json.loads(packet.payload)["until"]
        elif packet.payload and not is_repeated:  # an empty message deletes a retained one, and has no number
            self._unread.append(packet)
