"""The table of all MQTT 5 properties (section 2.2.2), and `Properties`, which holds those of one packet.

The codec is in `properties.py`. This part is separate, because mypyc can't compile enums whose members have attributes.
"""

import enum
from collections.abc import Callable, Sequence
from typing import Any, Self

from highway.errors import MqttError, ProtocolError
from highway.mqtt.reason_codes import PacketType
from highway.mqtt.topics import validate_topic_name
from highway.mqtt.wire import FieldReader, encode_binary, encode_string, encode_varint

WILL = 0  # a pseudo packet type for the will properties in CONNECT; no real packet type is 0


def _read_topic(reader: FieldReader) -> bytes:
    topic_name = reader.name()  # 5.0 [MQTT-3.3.2-13]
    try:
        validate_topic_name(topic_name)
    except MqttError as error:
        raise ProtocolError(f"response topic: {error.detail}", rule="5.0 [MQTT-3.3.2-14]") from None
    return topic_name


def _read_pair(reader: FieldReader) -> tuple[str, str]:
    return reader.string(), reader.string()  # 5.0 [MQTT-1.5.7-1]


class Kind(enum.Enum):
    """The data type of a property: the functions that read and write a value."""

    BYTE = FieldReader.u8, lambda value: value.to_bytes(1, "big")
    TWO_BYTE = FieldReader.u16, lambda value: value.to_bytes(2, "big")
    FOUR_BYTE = FieldReader.u32, lambda value: value.to_bytes(4, "big")
    VARINT = FieldReader.varint, encode_varint
    STRING = FieldReader.string, encode_string  # the Content Type must be UTF-8: 5.0 [MQTT-3.3.2-19]
    TOPIC = _read_topic, encode_binary
    BINARY = FieldReader.binary, encode_binary
    PAIR = _read_pair, lambda pair: encode_string(pair[0]) + encode_string(pair[1])

    def __init__(self, read: Callable[[FieldReader], Any], write: Callable[[Any], bytes]) -> None:
        self.read = read
        self.write = write


_P = PacketType
_MESSAGE = frozenset({_P.PUBLISH, WILL})
_CONNECT = frozenset({_P.CONNECT})
_CONNACK = frozenset({_P.CONNACK})
_BOTH = _CONNECT | _CONNACK
_AUTH = _BOTH | {_P.AUTH}
_ACKS = frozenset({_P.PUBACK, _P.PUBREC, _P.PUBREL, _P.PUBCOMP, _P.SUBACK, _P.UNSUBACK})
_REASONS = _ACKS | {_P.CONNACK, _P.DISCONNECT, _P.AUTH}
_EVERYWHERE = _REASONS | {_P.CONNECT, _P.PUBLISH, WILL, _P.SUBSCRIBE, _P.UNSUBSCRIBE}


class PropertyId(enum.IntEnum):
    """The MQTT 5 properties (table 2-4).

    Each has an identifier, a data type, its allowed packets, and a value range.
    """

    PAYLOAD_FORMAT_INDICATOR = 0x01, Kind.BYTE, _MESSAGE, 0, 1
    MESSAGE_EXPIRY_INTERVAL = 0x02, Kind.FOUR_BYTE, _MESSAGE
    CONTENT_TYPE = 0x03, Kind.STRING, _MESSAGE
    RESPONSE_TOPIC = 0x08, Kind.TOPIC, _MESSAGE
    CORRELATION_DATA = 0x09, Kind.BINARY, _MESSAGE
    SUBSCRIPTION_IDENTIFIER = 0x0B, Kind.VARINT, frozenset({_P.PUBLISH, _P.SUBSCRIBE}), 1
    SESSION_EXPIRY_INTERVAL = 0x11, Kind.FOUR_BYTE, _BOTH | {_P.DISCONNECT}
    ASSIGNED_CLIENT_IDENTIFIER = 0x12, Kind.STRING, _CONNACK
    SERVER_KEEP_ALIVE = 0x13, Kind.TWO_BYTE, _CONNACK
    AUTHENTICATION_METHOD = 0x15, Kind.STRING, _AUTH
    AUTHENTICATION_DATA = 0x16, Kind.BINARY, _AUTH
    REQUEST_PROBLEM_INFORMATION = 0x17, Kind.BYTE, _CONNECT, 0, 1
    WILL_DELAY_INTERVAL = 0x18, Kind.FOUR_BYTE, frozenset({WILL})
    REQUEST_RESPONSE_INFORMATION = 0x19, Kind.BYTE, _CONNECT, 0, 1
    RESPONSE_INFORMATION = 0x1A, Kind.STRING, _CONNACK
    SERVER_REFERENCE = 0x1C, Kind.STRING, _CONNACK | {_P.DISCONNECT}
    REASON_STRING = 0x1F, Kind.STRING, _REASONS
    RECEIVE_MAXIMUM = 0x21, Kind.TWO_BYTE, _BOTH, 1
    TOPIC_ALIAS_MAXIMUM = 0x22, Kind.TWO_BYTE, _BOTH
    TOPIC_ALIAS = 0x23, Kind.TWO_BYTE, frozenset({_P.PUBLISH}), 1
    MAXIMUM_QOS = 0x24, Kind.BYTE, _CONNACK, 0, 1
    RETAIN_AVAILABLE = 0x25, Kind.BYTE, _CONNACK, 0, 1
    USER_PROPERTY = 0x26, Kind.PAIR, _EVERYWHERE
    MAXIMUM_PACKET_SIZE = 0x27, Kind.FOUR_BYTE, _BOTH, 1
    WILDCARD_SUBSCRIPTION_AVAILABLE = 0x28, Kind.BYTE, _CONNACK, 0, 1
    SUBSCRIPTION_IDENTIFIER_AVAILABLE = 0x29, Kind.BYTE, _CONNACK, 0, 1
    SHARED_SUBSCRIPTION_AVAILABLE = 0x2A, Kind.BYTE, _CONNACK, 0, 1

    kind: Kind
    packets: frozenset[int]
    low: int
    high: int

    def __new__(
        cls, identifier: int, kind: Kind, packets: frozenset[int], low: int = 0, high: int = 0xFFFFFFFF
    ) -> Self:
        member = int.__new__(cls, identifier)
        member._value_ = identifier
        member.kind, member.packets, member.low, member.high = kind, packets, low, high
        return member

    def may_repeat(self, packet: int) -> bool:
        """Return whether `packet` may have the property more than once."""
        return self is PropertyId.USER_PROPERTY or (
            self is PropertyId.SUBSCRIPTION_IDENTIFIER and packet == PacketType.PUBLISH
        )


class _Field[T]:
    """An attribute for one property. It is None if the property is absent. Setting None removes the property."""

    __slots__ = ("_key",)

    def __init__(self, key: PropertyId) -> None:
        self._key = key

    def __get__(self, instance: Properties, owner: type[Properties]) -> T | None:
        return instance.get(self._key)

    def __set__(self, instance: Properties, value: T | None) -> None:
        if value is None:
            instance.pop(self._key, None)
        else:
            instance[self._key] = value


class Properties(dict[int, Any]):
    """The properties of one packet by identifier. Those that the broker uses are also typed attributes.

    User properties are a list of (name, value) in the order sent. Subscription identifiers are a list of integers.
    """

    __slots__ = ()

    message_expiry_interval = _Field[int](PropertyId.MESSAGE_EXPIRY_INTERVAL)
    content_type = _Field[str](PropertyId.CONTENT_TYPE)
    response_topic = _Field[bytes](PropertyId.RESPONSE_TOPIC)
    correlation_data = _Field[bytes](PropertyId.CORRELATION_DATA)
    session_expiry_interval = _Field[int](PropertyId.SESSION_EXPIRY_INTERVAL)
    assigned_client_identifier = _Field[str](PropertyId.ASSIGNED_CLIENT_IDENTIFIER)
    server_keep_alive = _Field[int](PropertyId.SERVER_KEEP_ALIVE)
    authentication_method = _Field[str](PropertyId.AUTHENTICATION_METHOD)
    authentication_data = _Field[bytes](PropertyId.AUTHENTICATION_DATA)
    request_problem_information = _Field[int](PropertyId.REQUEST_PROBLEM_INFORMATION)
    will_delay_interval = _Field[int](PropertyId.WILL_DELAY_INTERVAL)
    reason_string = _Field[str](PropertyId.REASON_STRING)
    receive_maximum = _Field[int](PropertyId.RECEIVE_MAXIMUM)
    topic_alias_maximum = _Field[int](PropertyId.TOPIC_ALIAS_MAXIMUM)
    topic_alias = _Field[int](PropertyId.TOPIC_ALIAS)
    retain_available = _Field[int](PropertyId.RETAIN_AVAILABLE)
    subscription_identifier_available = _Field[int](PropertyId.SUBSCRIPTION_IDENTIFIER_AVAILABLE)
    maximum_packet_size = _Field[int](PropertyId.MAXIMUM_PACKET_SIZE)

    @property
    def user_properties(self) -> Sequence[tuple[str, str]]:
        """Return every (name, value) in the order sent: 5.0 [MQTT-3.3.2-18]."""
        pairs: Sequence[tuple[str, str]] = self.get(PropertyId.USER_PROPERTY, ())
        return pairs

    @property
    def subscription_identifiers(self) -> Sequence[int]:
        """Return the subscription identifiers. A PUBLISH has any number of them, a SUBSCRIBE at most one."""
        identifiers: Sequence[int] = self.get(PropertyId.SUBSCRIPTION_IDENTIFIER, ())
        return identifiers

    def add_user_property(self, name: str, value: str) -> None:
        """Append one user property."""
        self.setdefault(PropertyId.USER_PROPERTY, []).append((name, value))

    def first_user_property(self, name: str) -> str | None:
        """Return the value of the first user property called `name`, or None if there is none."""
        return next((value for key, value in self.user_properties if key == name), None)
