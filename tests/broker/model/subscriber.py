"""The client's side of one session. It checks each packet when the broker writes it, and reads it later, or never."""

import json
from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from tests.broker.model import fleet
from tests.broker.model.claims import Claim, Claims
from tests.harness import packets, packets5

CONNACK, PUBACK, PUBREC, PUBREL, PUBCOMP = 0x20, 0x40, 0x50, 0x62, 0x70


class Subscription(NamedTuple):
    qos: int
    option: str | None  # the name of a replay option

    @property
    def right(self):
        return "replay" if self.option == "replay-from" else "subscribe"


@dataclass
class Exchange:
    """A PUBLISH with QoS 1 or 2 that the client has not acknowledged completely."""

    packet: packets.Message
    claim: Claim | None  # None for retained messages and notices
    is_released: bool = False


class Subscriber:
    def __init__(self, ledger, name, version):
        self.ledger, self.name, self.version = ledger, name, version
        self.codec = packets5 if version == 5 else packets
        self.subscriptions = {}
        self.claims = Claims(name)
        self.exchanges = {}  # by packet id
        self.held = {}  # the payloads of the QoS 2 messages that were read and not released, by packet id
        self.newest = {}  # the highest number that was received, by topic
        self.had_shared_qos_2 = False
        self.retained_filters = set()  # all that ever asked for retained messages
        self.retained_owed = {}  # the lowest number that will do, by topic
        self.missed_below = None  # messages below this number come before retained ones; None before a SUBSCRIBE
        self.overtaken_below = 0
        self.peer = None

    def attach(self, peer, window, max_alias):
        self.peer, self.window, self.max_alias = peer, window, max_alias
        self.unread, self.answers = deque(), deque()
        self.aliases, self.in_window = {}, set()

    def detach(self):
        """Lose what was not read. The broker has done its duty for QoS 0 messages."""
        for packet, claim in self.unread:
            if not isinstance(packet, int) and not packet.qos:
                self._take(packet, None)
                if claim:
                    claim.is_received = True
        self.peer = None

    def matching(self, topic):
        return {name: one for name, one in self.subscriptions.items() if fleet.matches(name, topic)}

    def claims_for(self, topic):
        return self.ledger.group if self.name in fleet.WORKERS and topic in fleet.JOBS else self.claims

    def is_denied(self, right, topic):
        return not self.ledger.denials.isdisjoint([(right, topic, None), (right, topic, self.name)])

    # What the broker writes.

    def observe(self):
        for first, body in self.peer.take() if self.peer.link.written else ():
            if first >> 4 == 3:
                packet = self.codec.parse_publish(first, body)
                self.unread.append((packet, self._written(packet)))
            elif first == PUBREL:
                packet_id = int.from_bytes(body[:2], "big")
                self.ledger.note(self.name, f"PUBREL id={packet_id}")
                if packet_id in self.exchanges:
                    self.exchanges[packet_id].is_released = True
                self.unread.append((packet_id, None))
            else:
                self.answers.append((first, body))

    def _written(self, packet):
        """Check a PUBLISH, and return its claim if it has one."""
        topic = self._topic_of(packet)
        flags = " dup" * packet.dup + " retained" * packet.retain + "".join(f" gap={gap}" for gap in _gaps(packet))
        self.ledger.note(self.name, f"{packet.payload.decode()} {topic} qos={packet.qos} id={packet.packet_id}{flags}")
        exchange = self._exchange_of(packet)
        claim = exchange.claim if exchange else None
        if not topic.startswith("$gap/"):
            message = self.ledger.published[int(packet.payload)]
            assert topic == message.topic, f"wrong topic: {self.name} got {message} on {topic}"
            if exchange is None:
                claim = self._written_retained(message) if packet.retain else self._written_new(message, packet.qos)
            rights = claim.rights if claim else ["subscribe"]
            assert not all(self.is_denied(right, topic) for right in rights), f"denied: {self.name} got {message}"
            for offset in _user_properties(packet, "offset"):
                assert int(offset) == message.offset, f"wrong offset: {self.name} got {message} with offset {offset}"
        if packet.qos:
            self.exchanges[packet.packet_id] = Exchange(packet, claim)
        return claim

    def _topic_of(self, packet):
        for alias in packet.all("topic_alias") if self.version == 5 else ():
            assert alias <= self.max_alias, f"alias too high: {self.name} got {alias}"
            if packet.topic:
                self.aliases[alias] = packet.topic
            assert alias in self.aliases, f"unknown alias: {self.name} got {alias}"
            return self.aliases[alias]
        return packet.topic

    def _exchange_of(self, packet):
        """Check the packet id of a PUBLISH, and return the exchange that it continues, or None."""
        if not packet.qos:
            return None
        what = f"{self.name} got packet id {packet.packet_id}"
        assert packet.packet_id not in self.in_window, f"id in use: {what} twice on one connection"
        self.in_window.add(packet.packet_id)
        assert len(self.in_window) <= self.window, f"window exceeded: {what}"
        exchange = self.exchanges.get(packet.packet_id)
        if exchange is None or exchange.packet.payload != packet.payload:
            return None
        assert packet.dup, f"no DUP: {what} again"
        assert not exchange.is_released, f"PUBLISH after PUBREL: {what} again"
        return exchange

    def _written_new(self, message, qos):
        claim = self.claims_for(message.topic).sent(message, qos)
        if claim.keeps_order and not claim.is_received:
            assert message.number >= self.overtaken_below, f"overtaken: {self.name} got {message} after a retained one"
        return claim

    def _written_retained(self, message):
        is_wanted = any(fleet.matches(name, message.topic) for name in self.retained_filters)
        assert message.retain, f"not retained: {self.name} got {message} with RETAIN"
        assert is_wanted, f"unexpected: {self.name} got the retained {message}"
        if self.name != fleet.VIEWER:
            self.overtaken_below = self.missed_below or 0

    # What the client reads.

    def read(self, count, *, answers=True):
        """Handle the next packets. Without `answers`, the acknowledgements don't reach the broker."""
        acks = []
        for _ in range(min(count, len(self.unread))):
            packet, claim = self.unread.popleft()
            if isinstance(packet, int):
                self.held.pop(packet, None)
                acks.append((PUBCOMP, packet))
                continue
            if packet.qos == 2:
                held = self.held.setdefault(packet.packet_id, packet.payload)
                assert held == packet.payload, f"id in use: {self.name} takes {packet} for a repetition"
            self._take(packet, claim)
            if packet.qos:
                acks.append((PUBACK if packet.qos == 1 else PUBREC, packet.packet_id))
        if answers and acks:
            for packet_id in [packet_id for kind, packet_id in acks if kind != PUBREC]:
                self.exchanges.pop(packet_id, None)
                self.in_window.discard(packet_id)
            self.peer.feed(b"".join(packets.ack(*ack) for ack in acks))

    def _take(self, packet, claim):
        gaps = {(None, *map(int, gap.split("-"))) for gap in _gaps(packet)}
        if packet.topic.startswith("$gap/"):
            notice = json.loads(packet.payload)
            gaps.add((packet.topic.removeprefix("$gap/"), notice["from"], notice["to"]))
        else:
            message = self.ledger.published[int(packet.payload)]
            owed = self.retained_owed.get(message.topic)
            # A newer value may come from the log instead.
            if owed is not None and message.retain and message.number >= owed + (not packet.retain):
                del self.retained_owed[message.topic]
        self.claims.told_gaps |= gaps
        if self.name in fleet.WORKERS:
            self.ledger.group.told_gaps |= gaps
        if claim and not claim.is_received:
            claim.is_received = True
            self._check_order(claim)

    def _check_order(self, claim):
        message = claim.message
        if not claim.keeps_topic_order:
            return
        newest = self.newest.get(message.topic, -1)
        assert newest < message.number, f"order of a topic: {self.name} got {message} after message {newest}"
        self.newest[message.topic] = message.number
        if claim.keeps_order and not message.meets_move:
            newest = max(number for topic, number in self.newest.items() if self._are_read_together(claim, topic))
            assert newest < message.precedes, f"order of publishing: {self.name} got {message} after message {newest}"

    def _are_read_together(self, claim, topic):
        """Return whether a topic shares its order with a claim. Groups and replays each have their own."""
        if self.name == fleet.VIEWER:
            return any(fleet.matches(name, topic) for name in claim.filters)
        return self.claims_for(topic) is self.claims


def _user_properties(packet, name):
    pairs = packet.all("user_property") if isinstance(packet, packets5.Message) else ()
    return [value for key, value in pairs if key == name]


def _gaps(packet):
    return _user_properties(packet, "gap")
