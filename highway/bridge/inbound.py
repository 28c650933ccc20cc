"""Publish messages of the other broker here, and acknowledge them once they are synced.

The other broker keeps a session for the bridge, so it resends what was not acknowledged. Another Highway also sends the
origin of each message, see `highway.broker.extensions.bridging`. Within a generation, the sequences of a topic never repeat,
so each message is stored once.

Owner: the event loop.
"""

import logging
import secrets
from collections import OrderedDict, deque
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, NamedTuple

from highway.broker import Broker
from highway.broker.access.authentication import Identity
from highway.broker.connections.receiving import receive
from highway.broker.extensions.bridging import (
    NO_TRAIL,
    ORIGIN,
    RESTORING,
    VERSION,
    Trail,
    identity,
    number_in,
    split_trail,
)
from highway.broker.logs.feed import Feed
from highway.broker.logs.losses import counts_as_lost
from highway.broker.message import mark_publisher
from highway.broker.publishing.requests import NO_REQUESTS
from highway.config.bridges import BridgeSection, rule_for
from highway.errors import ProtocolError
from highway.forwarding.forwarder import Counters
from highway.log_lines import about
from highway.mqtt import (
    V5,
    ConnectPacket,
    PropertyId,
    PubackPacket,
    PublishPacket,
    ReasonCode,
    check_stored_properties,
    encode_properties,
    encode_publish,
    publish_properties,
)
from highway.mqtt.client import ClientProtocol
from highway.mqtt.reason_codes import PacketType

from .connection import Connection, words
from .handshake import Peer

logger = logging.getLogger("highway.bridge")

MAX_HEADER_BYTES = 13  # of a PUBLISH: fixed header, packet id, and the lengths of topic name and properties
MAX_GENERATION_CHARS = 32  # so that the producer id is valid, whatever the other broker sends
MAX_REMEMBERED_RETAINED = 1000
_FIRST_REFUSAL = ReasonCode.UNSPECIFIED_ERROR


def client_prefix(bridge: str) -> str:
    """Return how the client id begins under which a bridge publishes here."""
    return f"bridge {bridge} "


def _digest(name: bytes) -> str:
    return blake2b(name, digest_size=8).hexdigest()


class Origin(NamedTuple):
    """Where and when another Highway has stored a message."""

    generation: str
    sequence: int
    time_ms: int
    has_copied_trail: bool = False


def split_origin(packet: PublishPacket, peer: Peer) -> tuple[bytes, Origin | None]:
    """Return the properties of a message without what another Highway has appended, and its origin if it has one."""
    if not peer.highway or (packet.topic_name.startswith(b"$") and not peer.is_current):
        return packet.properties, None
    properties = publish_properties(packet.properties)
    pairs = list(properties.user_properties)
    gaps = []
    while [name for name, _ in pairs[-2:]] == ["gap", "gap-reason"]:
        gaps.append((pairs[-2][1], pairs[-1][1]))
        del pairs[-2:]
    names = [name for name, _ in pairs[-2:]]
    if names[-1:] == [ORIGIN] and pairs[-1][1].count(" ") == len(Origin._fields) - 1:
        generation, sequence, time_ms, is_copy = pairs.pop()[1].split(" ")
        origin = Origin(generation, number_in(sequence), number_in(time_ms), is_copy == "1")
    elif names == ["offset", "timestamp"] and not peer.is_current:
        origin = Origin(peer.highway, number_in(pairs[-2][1]), number_in(pairs[-1][1]))
        del pairs[-2:]
    else:
        return packet.properties, None  # a retained message
    for offsets, reason in () if peer.is_current else gaps:  # the current version also sends notices on $gap
        if counts_as_lost(reason):
            what = "offsets %s of the other broker are gone (%s) before the bridge got them"
            logger.warning(what, offsets, reason, extra=about(topic=packet.topic_name))
    properties[PropertyId.USER_PROPERTY] = pairs
    return encode_properties(properties, PacketType.PUBLISH), origin


class Inbound:
    """Receives the messages of one connection to another broker, and publishes them as a client within this process.

    To this broker it is the `Link` of a client. It needs no password and has all rights.
    """

    congested = False
    ssl_object: Any = None

    def __init__(
        self,
        broker: Broker,
        name: str,
        section: BridgeSection,
        connection: Connection,
        counters: Counters,
        remote: Peer,
        is_sent_out: Callable[[bytes], bool],
        is_overtaken: Callable[[bytes], bool] = lambda _: False,
    ) -> None:
        """`is_sent_out` tells whether a bridge of this broker sends a topic to another broker.

        `is_overtaken` tells whether the retained message of a topic here is about to replace that of the other broker.
        """
        self._broker = broker
        self._section = section
        self._rules = [rule for rule in section.rules() if rule.inbound]
        self._connection = connection
        self._counters = counters
        self._remote = remote
        self._is_sent_out = is_sent_out
        self._is_overtaken = is_overtaken
        # Packet ids in the order of arrival, which is that of the acknowledgements ([MQTT-4.6.0-2]), and whether the
        # message waits for this broker.
        self._unacknowledged: deque[tuple[int, bool]] = deque()
        self._last_retained: OrderedDict[bytes, str] = OrderedDict()  # digests of payloads, by topic name
        self._is_open = True
        self._awaits_resending = False  # a message couldn't be stored, so no later one may be acknowledged
        self._protocol = ClientProtocol(V5)
        self._max_packet_bytes = broker.core.settings.max_packet_bytes  # the client keeps this limit after a reload
        # No other client can know this client id, and take the session over.
        self.peer = client_prefix(name) + secrets.token_hex(8)
        self._client = broker.connect(self, Identity(is_internal=True))
        packet = ConnectPacket(V5, self.peer)
        packet.properties.add_user_property("bridge", VERSION)
        self._send(packet.encode())
        self._client.window = None  # with MQTT 3.1.1, the other broker knows no receive maximum

    def publish(self, packet: PublishPacket) -> None:
        """Publish a message of the other broker here."""
        if self._awaits_resending and packet.qos:
            return
        translated = None
        try:
            translated = self._translate(packet)
        except ProtocolError as error:
            self._refused(1, str(error))
        if packet.qos:
            self._unacknowledged.append((packet.packet_id, translated is not None))
        if translated is None:
            self._acknowledge(0)
            return
        topic_name, block = translated
        self._send(
            encode_publish(
                V5,
                topic_name,
                packet.payload,
                qos=min(packet.qos, 1),
                retain=packet.retain and self._section.retain == "keep" and not self._is_overtaken(topic_name),
                packet_id=packet.packet_id,
                properties=block,
            )
        )

    def _translate(self, packet: PublishPacket) -> tuple[bytes, bytes] | None:
        """Return the topic name and the properties of a message here; None if it isn't wanted. Raises ProtocolError."""
        rule = rule_for(self._rules, packet.topic_name)
        if rule is None:
            return None
        self._counters.received += 1
        topic_name = rule.rename(packet.topic_name)
        block, origin = split_origin(packet, self._remote)
        block, trail = split_trail(block)
        if origin is not None and origin.has_copied_trail:
            trail = NO_TRAIL
        max_hops = max(self._section.max_hops, trail.max_hops)
        # Another make of broker can't tell whether a trail is a copy. If this broker never sends the topic, the message
        # is at least not one of its own.
        may_be_new = trail.is_reversed and not self._remote.highway and not self._is_sent_out(topic_name)
        if trail.hops >= max_hops and not may_be_new:
            if not self._counters.looped:
                what = "message not taken: it has crossed %d bridges; raise max_hops if this is no loop"
                logger.warning(what, trail.hops, extra=about(topic=packet.topic_name))
            self._counters.looped += 1
            return None
        stored_ms = self._broker.core.clock.now_ms() if origin is None else origin.time_ms
        block += Trail(trail.hops + 1, trail.original_ms or stored_ms, max_hops).encode()
        if origin is not None:
            if self._was_stored_before_upgrade(topic_name, _digest(packet.topic_name), origin):
                return None
            # Another bridge may store the same message under another name.
            topic = _digest(packet.topic_name + b"\0" + topic_name)
            block += identity(f"{origin.generation[:MAX_GENERATION_CHARS]}/{topic}", origin.sequence)
        elif self._remote.is_current and not packet.topic_name.startswith(b"$"):  # there, a new one may lack an origin
            if packet.retain and self._is_needless_copy(topic_name, packet.payload):
                return None
            block += identity(RESTORING, 0)  # a retained message, which this broker may have already
        self._check(topic_name, block, packet.payload)
        if packet.retain and origin is not None:
            self._note_retained(topic_name, packet.payload)
        return topic_name, block

    def _note_retained(self, topic_name: bytes, payload: bytes) -> None:
        self._last_retained[topic_name] = _digest(payload)
        self._last_retained.move_to_end(topic_name)
        if len(self._last_retained) > MAX_REMEMBERED_RETAINED:
            self._last_retained.popitem(last=False)

    def _is_needless_copy(self, topic_name: bytes, payload: bytes) -> bool:
        """Return whether the retained message that a SUBSCRIBE has brought is out of date, or has just arrived.

        After a lost SUBACK, the session brings the same message too. This broker compares only with visible ones.
        """
        return self._is_overtaken(topic_name) or self._last_retained.get(topic_name) == _digest(payload)

    def _was_stored_before_upgrade(self, topic_name: bytes, topic: str, origin: Origin) -> bool:
        """Return whether version 1 has stored a message, which took the first generation for that of all."""
        feed = self._broker.logs.find(topic_name)
        if not isinstance(feed, Feed):
            return False
        earlier = NO_REQUESTS._replace(producer=f"{self._remote.highway}/{topic}")
        is_stored = self._broker.dispatcher.producers.stored(feed.log.name, earlier).has(origin.sequence)
        if is_stored is None:  # it is older than the remembered ones, and one generation arrives in order
            return origin.generation == self._remote.highway
        return is_stored

    def _check(self, topic_name: bytes, properties: bytes, payload: bytes) -> None:
        """Raise ProtocolError if this broker would close the connection because of this message, each time it is resent."""
        if not topic_name:
            raise ProtocolError("the topic name is empty without its prefix")
        if exceeded := self._broker.router.exceeded_by(topic_name):
            raise ProtocolError(f"the topic name exceeds limits.{exceeded}")
        check_stored_properties(properties)
        mark_publisher(self.peer, properties)  # checks the length as it is stored
        if len(topic_name) + len(properties) + len(payload) + MAX_HEADER_BYTES > self._max_packet_bytes:
            raise ProtocolError("the message exceeds limits.max_packet")

    def _refused(self, count: int, why: str) -> None:
        self._counters.skipped += count
        logger.warning("message of the other broker refused: %s", why)

    def _answered(self, answers: PubackPacket) -> None:
        """Pass the acknowledgements of this broker on."""
        code = answers.reason_code
        if self._awaits_resending:
            return
        if code == ReasonCode.QUOTA_EXCEEDED:
            # Only a new connection brings the message again. Until then, this one serves the other direction.
            self._awaits_resending = True
            self._broker.core.scheduler.call_later(self._section.ack_timeout / 1000, self._reconnect)
            return
        if code >= _FIRST_REFUSAL and not (self._remote.highway and code == ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR):
            self._refused(len(answers.packet_ids), words(code))
        self._acknowledge(len(answers.packet_ids))

    def _reconnect(self) -> None:
        if self._is_open:
            self._connection.abort("this broker can't store messages now")

    def _acknowledge(self, answered: int) -> None:
        """Acknowledge the next messages that this broker has answered, and those behind them that it never got."""
        while self._unacknowledged:
            packet_id, waits = self._unacknowledged[0]
            if waits and not answered:
                return
            answered -= waits
            self._unacknowledged.popleft()
            self._connection.write(PubackPacket([packet_id]).encode(self._connection.version))

    def _send(self, data: bytes) -> None:
        """Send packets to this broker."""
        if not self._is_open:
            return
        receive(self._client, data)
        self._broker.pause_publishers([self._client])
        if self._client.has_more:
            self._broker.core.scheduler.call_soon(self.go_on)

    def end(self) -> None:
        """End the connection to this broker."""
        if self._is_open:
            self._is_open = False
            self._client.connection_lost()
            del self._client  # it refers to this object

    # Called by the broker.

    def established(self, keep_alive_s: int) -> None: ...

    def write(self, data: bytes) -> None:
        for packet in self._protocol.receive_data(data):
            if isinstance(packet, PubackPacket):
                self._answered(packet)

    def close(self, last: bytes = b"") -> None:  # noqa: ARG002  the reason is in the log
        if self._is_open:
            self._is_open = False
            self._connection.abort("this broker can't take messages now")  # the other broker resends them later

    def pause_reading(self) -> None:
        self._connection.pause_reading()

    def resume_reading(self) -> None:
        self._connection.resume_reading()

    def go_on(self) -> None:
        self._send(b"")
