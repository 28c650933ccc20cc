"""Decode PUBLISH packets (section 3.3).

`PublishDecoder.read_plain` decodes many plain messages in one call; plain_messages.py defines them. `PublishDecoder.read` checks
any other PUBLISH in full, and returns it as a `PublishPacket`.
"""

from typing import Any

from highway.errors import MqttError, ProtocolError
from highway.mqtt.plain_messages import MAX_REMAINING, Rules, read_plain, read_single
from highway.mqtt.properties import Properties, check_message_properties, decode_properties
from highway.mqtt.reason_codes import V5, PacketType, ReasonCode
from highway.mqtt.topics import validate_topic_name
from highway.mqtt.wire import FieldReader

# `read` handles messages with an alias of a longer topic: many of them take far more space in a log than in a read.
MAX_ALIASED_TOPIC_BYTES = 256


class PublishColumns:
    """Plain PUBLISH packets as parallel lists.

    `routes` has the value of `PublishDecoder.known_topics` for each topic, `flags` the QoS plus 4 for RETAIN, and
    `properties` the raw property block without its length.
    """

    __slots__ = ("flags", "payloads", "properties", "routes")

    def __init__(self) -> None:
        self.routes: list[Any] = []
        self.flags: list[int] = []
        self.properties: list[bytes] = []
        self.payloads: list[bytes] = []


class PublishPacket:
    """One PUBLISH.

    `topic_name` is the full name, also if the client sent a topic alias. `properties` is the raw property block without
    its length and without the topic alias, because an alias is valid for one connection only (5.0 [MQTT-3.3.2-7]).
    `packet_id` is 0 at QoS 0.
    """

    __slots__ = ("dup", "packet_id", "payload", "properties", "qos", "retain", "topic_name")

    def __init__(
        self, topic_name: bytes, first_byte: int, payload: bytes, packet_id: int = 0, properties: bytes = b""
    ) -> None:
        self.topic_name = topic_name
        self.qos = first_byte >> 1 & 3
        self.retain = bool(first_byte & 1)
        self.dup = bool(first_byte & 8)
        self.payload = payload
        self.packet_id = packet_id
        self.properties = properties

    def __repr__(self) -> str:
        return (
            f"PublishPacket(topic_name={self.topic_name!r}, qos={self.qos}, retain={self.retain}, dup={self.dup},"
            f" packet_id={self.packet_id}, payload={len(self.payload)} B, properties={self.properties!r})"
        )


def publish_properties(raw: bytes) -> Properties:
    """Decode the raw property block of a PUBLISH."""
    return decode_properties(raw, PacketType.PUBLISH)


def check_stored_properties(raw: bytes) -> None:
    """Raise MqttError unless subscribers can get a message with this raw property block, as it is."""
    if raw and check_message_properties(raw).alias:
        raise ProtocolError("a topic alias belongs to one connection", rule="5.0 [MQTT-3.3.2-7]")


def _check_topic(topic_name: bytes, position: int) -> None:
    try:
        validate_topic_name(topic_name)
    except MqttError as error:
        error.position = position
        raise


def _split_alias(raw: bytes, position: int) -> tuple[int, bytes]:
    """Check the raw property block at `position` of a packet. Return its topic alias or 0, and the block without it."""
    try:
        checked = check_message_properties(raw)
    except MqttError as error:
        error.position = None if error.position is None else error.position + position
        raise
    return checked.alias, checked.without_alias


class PublishDecoder:
    """Decodes the PUBLISH packets of one connection. It stores the topic aliases that the client sets.

    `known_topics` maps the names of topics whose messages need no further checks to any object but None. The broker
    adds a topic after it has checked a message on it.
    """

    __slots__ = ("_aliases", "_has_properties", "_rules", "_topic_alias_maximum", "known_topics")

    def __init__(self, version: int, max_packet_bytes: int, topic_alias_maximum: int) -> None:
        self.known_topics: dict[bytes, Any] = {}
        self._has_properties = version == V5
        self._topic_alias_maximum = topic_alias_maximum
        self._aliases: dict[int, bytes] = {}  # topic alias -> topic name
        # The fixed header of a plain message has up to three bytes.
        self._rules = Rules(self._has_properties, min(MAX_REMAINING, max_packet_bytes - 3), {})

    def read_plain(self, data: bytes, position: int, columns: PublishColumns, packet_ids: list[bytes]) -> int:
        """Append plain messages to `columns` and their packet ids to `packet_ids`; return the end position.

        Reading stops at the first packet that is incomplete, invalid or not plain. `read` handles that packet.
        """
        return read_plain(
            data,
            position,
            self.known_topics,
            self._rules,
            columns.routes,
            columns.flags,
            columns.properties,
            columns.payloads,
            packet_ids,
        )

    @property
    def alias_bytes(self) -> int:
        """The size of the topic names that have an alias, together."""
        return sum(map(len, self._aliases.values()))

    def use_known_topics(self, known_topics: dict[bytes, Any]) -> None:
        """Use another table of known topics, which connections may share."""
        self.known_topics = known_topics

    def read_single(self, data: bytes) -> tuple[Any, bytes, bytes] | None:
        """Return the value of `known_topics`, the packet id and the payload if `data` is one plain QoS 1 message.

        For anything else, and for a message with RETAIN or properties, return None. A device that waits for each
        PUBACK sends nothing but such data.
        """
        return read_single(data, self.known_topics, self._rules)

    def read(self, data: bytes, start: int, body: int, end: int) -> PublishPacket:
        """Return the PUBLISH at `start`, whose body is data[body:end]. Raise MqttError if it is invalid.

        If `data` ends earlier, raise NeedMoreData, or MqttError if the part that has arrived is already invalid.
        """
        first = data[start]
        with FieldReader(data[start:end], body - start, end - start) as reader:
            topic_name = reader.binary()  # the first field: [MQTT-3.3.2-1]
            if topic_name not in self.known_topics:
                if topic_name:
                    _check_topic(topic_name, body + 2 - start)
                elif not self._has_properties:
                    raise ProtocolError("an empty topic name", rule="[MQTT-4.7.3-1]", position=body - start)
            packet_id = reader.packet_id() if first & 6 else 0
            properties = b""
            alias = 0
            if self._has_properties:
                length = reader.varint()
                position, raw = reader.position, reader.raw(length)
                if raw:
                    alias, properties = _split_alias(raw, position)
            if alias or not topic_name:
                topic_name = self._resolve(alias, topic_name, body - start)
            return PublishPacket(topic_name, first, reader.rest(), packet_id, properties)

    def _resolve(self, alias: int, topic_name: bytes, position: int) -> bytes:
        """Return the full topic name. Store `topic_name` under `alias` if the packet has both."""
        if not alias:
            why = "an empty topic name without a topic alias"
            raise ProtocolError(why, rule="5.0 [MQTT-4.7.3-1]", position=position)
        if alias > self._topic_alias_maximum:
            raise ProtocolError(
                f"topic alias {alias} is above the maximum of {self._topic_alias_maximum}",
                ReasonCode.TOPIC_ALIAS_INVALID,
                rule="5.0 [MQTT-3.3.2-9], 5.0 [MQTT-3.2.2-17], 5.0 [MQTT-3.2.2-18]",
                position=position,
            )
        if topic_name:
            self._aliases[alias] = topic_name  # every alias up to the maximum is accepted: 5.0 [MQTT-3.3.2-12]
            if len(topic_name) <= MAX_ALIASED_TOPIC_BYTES:
                self._rules.aliases[alias] = topic_name
            else:
                self._rules.aliases.pop(alias, None)
            return topic_name
        if alias not in self._aliases:
            raise ProtocolError(f"topic alias {alias} was never set", position=position)
        return self._aliases[alias]
