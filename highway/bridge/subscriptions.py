"""Keep the subscriptions of a bridge on the other broker. A refused one is tried again, and stops nothing else.

Owner: the event loop.
"""

import json
import logging
from collections import deque
from itertools import cycle

from highway.broker.logs.losses import counts_as_lost
from highway.config.bridges import BridgeSection
from highway.forwarding.policy import Backoff
from highway.forwarding.positions import Positions
from highway.mqtt import (
    V5,
    Properties,
    PublishPacket,
    ReasonCode,
    SubackPacket,
    SubscribePacket,
    Subscription,
    UnsubackPacket,
    UnsubscribePacket,
)
from highway.mqtt.topics import has_wildcard

from .connection import Connection, words
from .handshake import Peer
from .outbound import MAX_PACKET_ID

logger = logging.getLogger("highway.bridge")

MAX_CLOSED = 3  # connections in a row that end without the answer to a SUBSCRIBE, before that counts as a refusal
GAP_TOPICS = b"$gap/"  # another Highway reports there what it has deleted before the bridge got it
MAX_REMEMBERED_GAPS = 100
_ALWAYS, _IF_NEW = 0, 1  # Retain Handling


class Subscriptions:
    """The subscriptions of one bridge, over all of its connections.

    Each filter has a packet of its own, because brokers limit the size of a packet and the number of its filters.
    """

    def __init__(self, section: BridgeSection, positions: Positions) -> None:
        self.wanted = {rule.topic_filter.decode(): rule.qos for rule in reversed(section.rules()) if rule.inbound}
        self.refused: dict[str, str] = {}  # the reason, by filter
        self._positions = positions
        self._retries = Backoff(*section.backoff)
        self._packet_ids = cycle(range(MAX_PACKET_ID + 1, 65_536))
        self._unanswered: dict[int, str] = {}  # filters by packet id
        self._closings: dict[str, int] = {}  # by filter
        self._confirmed: set[str] = set()  # filters that the session has with their present options
        self._gaps: deque[tuple[bytes, int, int]] = deque(maxlen=MAX_REMEMBERED_GAPS)  # a notice may be resent
        self._has_one_address = len(section.addresses) == 1

    def begin(self, connection: Connection, peer: Peer) -> None:
        """Subscribe on a new connection, and end the subscriptions that the configuration doesn't have any more."""
        self._unanswered = {}
        granted = self._positions.memory.subscriptions
        if not peer.has_session and self._has_one_address:
            granted.clear()
        # Before MQTT 5, each SUBSCRIBE brings all retained messages again.
        if connection.version == V5 or not peer.has_session or not self._has_one_address:
            self._confirmed.clear()
        for topic_filter in set(granted) - self.wanted.keys():
            packet = UnsubscribePacket(self._ask(topic_filter), [topic_filter.encode()])
            connection.write(packet.encode(connection.version))
        for topic_filter in self.wanted:
            if topic_filter not in self._confirmed and self._closings.get(topic_filter, 0) < MAX_CLOSED:
                self._subscribe(connection, peer, topic_filter)
        if self.wanted and peer.is_current:
            notices = SubscribePacket(next(self._packet_ids), [Subscription(GAP_TOPICS + b"#", 1)])
            connection.write(notices.encode(connection.version))

    def note_gap(self, packet: PublishPacket) -> None:
        """Count the messages that a notice of another Highway reports as gone."""
        try:
            notice = json.loads(packet.payload)
            first, last, reason = int(notice["from"]), int(notice["to"]), notice["reason"]
        except (ValueError, KeyError, TypeError):
            return  # on a broker of another make, the topic has no special meaning
        gap = packet.topic_name, first, last
        if counts_as_lost(reason) and gap not in self._gaps:
            self._gaps.append(gap)
            self._positions.add_lost(last + 1 - first)
            log = packet.topic_name.removeprefix(GAP_TOPICS).decode()
            what = "offsets %d to %d of the other broker's log %s are gone (%s) before the bridge got them"
            logger.warning(what, first, last, log, reason)

    def retry(self, connection: Connection, peer: Peer) -> None:
        """Ask for the refused subscriptions again when that is due."""
        if not self.refused:
            self._retries.reset()
        elif not self._unanswered and self._retries.is_due():
            for topic_filter in list(self.refused):
                self._subscribe(connection, peer, topic_filter)

    def _subscribe(self, connection: Connection, peer: Peer, topic_filter: str) -> None:
        name = topic_filter.encode()
        if has_wildcard(name) and not peer.has_wildcards:
            self._refuse(topic_filter, words(ReasonCode.WILDCARD_SUBSCRIPTIONS_NOT_SUPPORTED))
            return
        # Retained messages come once, and not after every outage. A new gateway may find the session of an old one.
        handling = _IF_NEW if topic_filter in self._positions.memory.subscriptions else _ALWAYS
        qos = self.wanted[topic_filter]
        subscription = Subscription(name, qos)
        if connection.version == V5:
            subscription = Subscription(name, qos, no_local=True, retain_as_published=True, retain_handling=handling)
        properties = Properties()
        if peer.highway and not peer.is_current:
            properties.add_user_property("with-offset", "1")
        packet = SubscribePacket(self._ask(topic_filter), [subscription], properties)
        connection.write(packet.encode(connection.version))

    def _ask(self, topic_filter: str) -> int:
        packet_id = next(self._packet_ids)
        self._unanswered[packet_id] = topic_filter
        return packet_id

    def answered(self, packet: SubackPacket | UnsubackPacket) -> None:
        """Handle an answer of the other broker."""
        topic_filter = self._unanswered.pop(packet.packet_id, None)
        if topic_filter is None:
            return
        self._closings.pop(topic_filter, None)
        memory = self._positions.memory
        if isinstance(packet, UnsubackPacket):
            memory.subscriptions = sorted({*memory.subscriptions} - {topic_filter})
        elif max(packet.reason_codes) >= ReasonCode.UNSPECIFIED_ERROR:
            self._refuse(topic_filter, words(max(packet.reason_codes)))
        else:
            self.refused.pop(topic_filter, None)
            self._confirmed.add(topic_filter)
            memory.subscriptions = sorted({*memory.subscriptions, topic_filter})
        self._positions.store_memory()

    def closed(self) -> None:
        """Note that the other broker has closed the connection. Some refuse a subscription in this way."""
        topic_filter = next((each for each in self._unanswered.values() if each in self.wanted), None)
        if topic_filter is not None:
            self._closings[topic_filter] = self._closings.get(topic_filter, 0) + 1
            if self._closings[topic_filter] >= MAX_CLOSED:
                self._refuse(topic_filter, "it closes the connection")

    def _refuse(self, topic_filter: str, reason: str) -> None:
        if self.refused.pop(topic_filter, None) != reason:
            logger.warning("the other broker refused a subscription to %r: %s", topic_filter, reason)
        self.refused[topic_filter] = reason  # at the end, so that the others are tried first
