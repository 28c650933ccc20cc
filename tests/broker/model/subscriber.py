"""The client's side of one session. It checks each packet when the broker writes it, and reads it later, or never."""

import zlib
from collections import defaultdict, deque
from dataclasses import dataclass
from typing import NamedTuple

from tests.broker.model import fleet
from tests.broker.model.claims import Claim, Claims
from tests.broker.model.notices import check_notice, notices_in, user_properties
from tests.harness import packets, packets5

CONNACK, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBACK = 0x20, 0x40, 0x50, 0x62, 0x70, 0x90
# Both replays begin with the oldest message, and the broker has to look up the time in each log.
REPLAYS = {"replay-from": [("replay-from", "earliest")], "replay-from-time": [("replay-from", "@1780000000000")]}
OPTIONS = {None: [], "with-offset": [("with-offset", "1")], **REPLAYS}


class Subscription(NamedTuple):
    qos: int
    option: str | None  # a key of OPTIONS

    @property
    def permission(self):
        return "replay" if self.option in REPLAYS else "subscribe"

    def begins_replay(self, before):
        return self.option in REPLAYS and (before is None or before.option != self.option)


@dataclass
class Request:
    """A SUBSCRIBE without a SUBACK."""

    topic_filter: str
    subscription: Subscription
    refusals: set  # whether the rules denied it, for all rules since it was sent


@dataclass
class Exchange:
    """A PUBLISH with QoS 1 or 2 that the client has not acknowledged completely."""

    packet: packets.Message
    claim: Claim | None  # None for retained messages and notices
    is_answered: bool = False  # with PUBREC
    is_released: bool = False
    is_given_up: bool = False  # by its group, even if a seek has brought the message back since


class Subscriber:
    def __init__(self, ledger, name, version):
        self.ledger, self.name, self.version = ledger, name, version
        self.codec = packets5 if version == 5 else packets
        self.prefix = ledger.harness.prefixes.get(name, "")
        self.subscriptions = {}
        self.ever_subscribed = set()  # (filter, subscription)
        self.unconfirmed = {}  # by filter: the subscription, or None, that a SUBSCRIBE without a SUBACK replaces
        self.doubted = set()  # those of these filters for which the broker may not have seen the SUBSCRIBE
        self.claims = Claims(name)
        # A new replay sends its messages again. Its Subscription Identifier tells them from the copies before.
        self.replays = defaultdict(lambda: 1)  # the identifier, by filter
        self.earlier_claims = defaultdict(list)  # by the number of the message
        self.exchanges = {}  # by packet id
        self.held = {}  # the payloads of the QoS 2 messages that were read and not released, by packet id
        self.skipped = set()  # by an operator, as (log, offset)
        self.newest = {}  # the highest number that was received, by topic
        self.retained_owed = {}  # the lowest number that will do, by (filter, topic)
        self.missed_below = None  # messages below this number come before retained ones; None before a SUBSCRIBE
        self.overtaken = {}  # by topic: `missed_below` when a retained message came
        self.peer = None
        self.has_session = False

    def attach(self, connect, window, max_alias):
        self.connect, self.window, self.max_alias = connect, window, max_alias
        self.unread, self.requests, self.unanswered = deque(), {}, 1
        self.aliases = {}
        self.in_window = []  # the open packet ids of this connection, oldest first
        self.expect_retained()

    def expect_retained(self):
        """Let retained messages follow all that was published so far, as after a SUBSCRIBE or a new permission."""
        self.live_from = len(self.ledger.published)
        self.got_live = None  # a message from that number on

    def detach(self):
        """Lose what was not read. The broker has done its duty for QoS 0 messages."""
        for packet, claim in self.unread:
            if not isinstance(packet, int) and not packet.qos:
                self._take(packet, None)
                if claim:
                    claim.is_received = True
        self.peer = None
        self.ledger.connection_ended(self)

    def short(self, topic_filter):
        """Return a filter as the client sends it."""
        return topic_filter.replace(self.prefix, "", 1)

    def matching(self, topic):
        return {name: one for name, one in self.subscriptions.items() if fleet.matches(name, topic)}

    def is_sure_of(self, topic_filter):
        """Return whether the broker has a subscription for sure, with the start that the model takes for it."""
        if topic_filter not in self.doubted:
            return True
        before = self.unconfirmed[topic_filter]
        return before is not None and not self.subscriptions[topic_filter].begins_replay(before)

    def claims_for(self, topic):
        return self.ledger.group if self.name in fleet.WORKERS and topic.startswith("jobs/") else self.claims

    def is_denied(self, permission, name):
        accesses = self.ledger.accesses
        return accesses[0].denies(self.name, permission, name) and accesses[-1].denies(self.name, permission, name)

    def allowed(self, topic):
        """Return the subscriptions that match a topic and aren't paused."""
        return {name: one for name, one in self.matching(topic).items() if not self.is_denied(one.permission, name)}

    def may_get(self, claim):
        topic = claim.message.topic
        if any(self.is_denied(permission, topic) for permission in claim.permissions):
            return False
        return any(map(self.is_sure_of, self.allowed(topic)))

    def can_be_told(self, lost):
        """In MQTT 5, a notice needs a message to carry it."""
        return self.version == 4 or self.matching(lost.topic)

    def in_flight(self):
        return {exchange.claim for exchange in self.exchanges.values() if exchange.claim}

    def unacknowledged(self):
        """Return the exchanges of this connection that have no PUBACK or PUBREC, oldest first."""
        exchanges = filter(None, map(self.exchanges.get, self.in_window))
        return [exchange for exchange in exchanges if not exchange.is_answered]

    # What the broker writes.

    def observe(self, data):
        self.ledger.checksum = zlib.crc32(data, self.ledger.checksum)
        for first, body in packets.PacketSplitter().feed(data):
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
                self._answered(first, body)

    def _answered(self, first, body):
        self.unanswered -= 1
        self.expect_retained()
        if first == CONNACK:
            assert body[1] == 0, f"refused: {self.name}"
            assert body[0] == self.has_session, f"wrong Session Present: {self.name} got {body[0]}"
            self.has_session = True
        elif first == SUBACK and (request := self.requests.pop(int.from_bytes(body[:2], "big"), None)):
            code, name = body[-1], request.topic_filter
            expected = {0x80 if is_refused else request.subscription.qos for is_refused in request.refusals}
            assert min(code, 0x80) in expected, f"wrong SUBACK: {self.name} got {code:#x} for {name}"
            if code < 0x80:
                self.ledger.granted(self, name)

    def _with_prefix(self, topic):
        """Return the full name of a received topic. In a notice, the prefix belongs to the topic of a `per_topic` log."""
        if not topic.startswith("$gap/"):
            return self.prefix + topic
        log, slash, of_log = topic.removeprefix("$gap/").partition("/")
        return f"$gap/{log}/{self.prefix}{of_log}" if slash else topic

    def _written(self, packet):
        """Check a PUBLISH, and return its claim if it has one."""
        topic = self._with_prefix(self._topic_of(packet))
        notices = notices_in(packet, topic)
        flags = " dup" * packet.dup + " retained" * packet.retain + "".join(f" [{notice}]" for notice in notices)
        what = "notice" if topic.startswith("$gap/") else f"{packet.payload.decode()} {topic}"
        self.ledger.note(self.name, f"{what} qos={packet.qos} id={packet.packet_id}{flags}")
        for notice in notices:
            check_notice(self, notice, self.ledger.harness.storage.logs)
        exchange = self._exchange_of(packet)
        claim = exchange.claim if exchange else None
        if not topic.startswith("$gap/"):
            message = self.ledger.published[int(packet.payload)]
            assert topic == message.topic, f"wrong topic: {self.name} got {message} on {topic}"
            assert not self.ledger.schedule.is_early(message), f"early: {self.name} got {message} before it was due"
            is_completed = packet.qos == 2 and packet.dup  # [MQTT-4.3.3-7]
            assert not message.has_expired or is_completed, f"late: {self.name} got {message} after it had expired"
            if exchange is None:
                claim = (self._written_retained if packet.retain else self._written_new)(message, packet)
            permissions = claim.permissions if claim else ["subscribe"]
            assert not all(self.is_denied(permission, topic) for permission in permissions), (
                f"denied: {self.name} got {message}"
            )
            if claim:
                self._check_offset(packet, claim)
            else:
                offsets = user_properties(packet, "offset")
                assert offsets in ([], [str(message.offset)]), f"wrong offset: {self.name} got {message} with {offsets}"
        if packet.qos:
            self.exchanges[packet.packet_id] = Exchange(packet, claim)
        return claim

    def _check_offset(self, packet, claim):
        offsets = [int(offset) for offset in user_properties(packet, "offset")]
        permission = [claim.message.offset]
        if claim.options == {"with-offset"} and not claim.is_withdrawn:
            expected = [permission]
        else:
            expected = [[]] if claim.options == {None} and not packet.dup else [[], permission]
        assert offsets in expected, f"wrong offset: {self.name} got {claim.message} with {offsets}"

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
        self.in_window.append(packet.packet_id)
        assert len(self.in_window) <= self.window, f"window exceeded: {what}"
        exchange = self.exchanges.get(packet.packet_id)
        if exchange is None or exchange.packet.payload != packet.payload:
            return None
        assert packet.dup, f"no DUP: {what} again"
        assert not exchange.is_released, f"PUBLISH after PUBREL: {what} again"
        return exchange

    def _written_new(self, message, packet):
        claims = self.claims_for(message.topic)
        claim = self._earlier_claim(message, packet) or claims.of(message)
        if claims is not self.claims and (claim.sent_with is not None or claim.begun_for - {self.name}):
            claim.keeps_topic_order = False  # another member had it, and this one may have got later ones: MQTT 4.8.2
        claim.sent(claims.name, packet.qos)
        if claims is not self.claims:
            self.ledger.jobs.check_sent(self, claim, packet)
        claim.was_in_session |= claims is not self.claims and self.name != fleet.TEMP
        if claims is self.claims and message.number >= self.live_from and claim.permissions == {"subscribe"}:
            self.got_live = message
        if claims is self.claims and not (claim.is_received or claim.was_paused or claim.may_follow_retained):
            limits = self.overtaken.values() if self._keeps_order(claim) else [self.overtaken.get(message.topic, 0)]
            assert message.number >= max(limits, default=0), (
                f"overtaken: {self.name} got {message} after a retained one"
            )
        return claim

    def _earlier_claim(self, message, packet):
        """Return the claim of a copy that is for a subscription which a replay has replaced, or None."""
        earlier = [claim for claim in self.earlier_claims.get(message.number, ()) if claim.may_be_sent]
        earlier.sort(key=lambda claim: not min(claim.levels) <= packet.qos <= max(claim.levels))
        current = [number for name, number in self.replays.items() if earlier and fleet.matches(name, message.topic)]
        if not earlier or packet.all("subscription_identifier") != current:
            return next(iter(earlier), None)
        resent = [claim for claim in earlier if packet.dup and (claim.sent_with is not None or claim.begun_for)]
        if resent and (claim := self.claims.get(message.number)):
            # A resent copy has the options of the present subscription, so it may be either of the two.
            claim.is_doubtful, claim.keeps_topic_order = True, False
            resent[0].levels |= claim.levels
            resent[0].permissions |= claim.permissions
        return next(iter(resent), None)

    def _written_retained(self, message, packet):
        names = [name for name, subscription in self.ever_subscribed if subscription.permission == "subscribe"]
        is_wanted = any(fleet.matches(name, message.topic) for name in names if name != fleet.SHARE)
        assert message.retain, f"not retained: {self.name} got {message} with RETAIN"
        assert is_wanted, f"unexpected: {self.name} got the retained {message}"
        waits = self.ledger.schedule.may_be_held_up  # such a message holds up the retained ones behind it
        may_be_postponed = packet.dup or message.may_wait or any(waits(one.message) for one in self.claims.values())
        assert may_be_postponed or not self.got_live, f"retained late: {self.name} got {message} after {self.got_live}"
        if self.name != fleet.VIEWER:
            self.overtaken[message.topic] = self.missed_below or 0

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
            for exchange in filter(None, (self.exchanges.get(packet_id) for _, packet_id in acks)):
                exchange.is_answered = True
                if exchange.claim:
                    exchange.claim.is_answered = True
            for packet_id in [packet_id for kind, packet_id in acks if kind != PUBREC]:
                self.exchanges.pop(packet_id, None)
                if packet_id in self.in_window:
                    self.in_window.remove(packet_id)
            self.peer.feed(b"".join(packets.ack(*ack) for ack in acks))

    def _take(self, packet, claim):
        gaps = {notice[:3] for notice in notices_in(packet, self._with_prefix(packet.topic))}
        self.claims.told_gaps |= gaps
        if self.name in fleet.WORKERS:
            self.ledger.group.told_gaps |= gaps
        if self.retained_owed and packet.payload.isdigit():
            message = self.ledger.published[int(packet.payload)]
            for (name, topic), owed in list(self.retained_owed.items()):
                # A newer value may come from the log instead.
                if topic == message.topic and message.retain and message.number >= owed + (not packet.retain):
                    del self.retained_owed[name, topic]
        if claim and not claim.is_received:
            claim.is_received = True
            self._check_order(claim)

    def broker_stops(self):
        """Note that a start resends the messages in flight by their offsets, if one may have been overtaken."""
        claims = [exchange.claim for exchange in self.exchanges.values() if exchange.claim]
        if not all(map(self._keeps_order, claims)):
            for claim in claims:
                claim.is_resent_by_offset = True

    def _keeps_order(self, claim):
        """Return whether a message also has its place among those of other topics. One that waits holds up no others."""
        is_own = self.claims_for(claim.message.topic) is self.claims  # the logs of a group take turns
        may_wait = claim.was_paused or self.ledger.schedule.may_be_overtaken(claim.message)
        return is_own and not may_wait and not claim.is_resent_by_offset

    def _check_order(self, claim):
        message = claim.message
        if not claim.keeps_topic_order or self._begins_a_repetition(claim):
            return
        newest = self.newest.get(message.topic, -1)
        assert newest < message.number, f"order of a topic: {self.name} got {message} after message {newest}"
        self.newest[message.topic] = message.number
        if self._keeps_order(claim):
            newest = max(number for topic, number in self.newest.items() if self._are_read_together(message, topic))
            assert newest < message.precedes, f"order of publishing: {self.name} got {message} after message {newest}"

    def _begins_a_repetition(self, claim):
        """Return whether a crash has undone the skipping or eviction of a message, and the positions after all later ones."""
        message = claim.message
        if not (claim.is_excused or self.claims_for(message.topic).was_told_of(message)):
            return False
        received = (one for one in self.claims_for(message.topic).values() if one.is_received)
        later = [one for one in received if one.message.topic == message.topic and one.message.number > message.number]
        return bool(later) and all(one.is_rewound for one in later)

    def _are_read_together(self, message, topic):
        """Return whether a topic shares its order with a message. Groups and replays each have their own."""
        if self.name == fleet.VIEWER:
            return topic.partition("/")[0] == message.topic.partition("/")[0]
        return self.claims_for(topic) is self.claims
