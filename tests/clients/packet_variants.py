"""Usual, unusual and invalid MQTT packets, for the comparison with mosquitto.

Every packet is as long as its header says. A broker would wait for the rest of a shorter one, and give no answer.
"""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass

from tests.harness.packets import packet, remaining_length, text
from tests.harness.packets5 import properties

VERSIONS = {"3.1": ("MQIsdp", 3), "3.1.1": ("MQTT", 4), "5": ("MQTT", 5)}
USER, PASSWORD, WILL_RETAIN, WILL, CLEAN = 0x80, 0x40, 0x20, 0x04, 0x02
ACKS = {"PUBACK": 0x40, "PUBREC": 0x50, "PUBREL": 0x62, "PUBCOMP": 0x70}
ID = b"\x00\x07"

TEXTS = {
    "plain text": [b"a b", b" a ", b"a:b@c.d|e=f,g", b"%c", b"${a}", "Küche".encode(), "\U0001f600".encode()],
    "a byte order mark": ["\ufeffa".encode()],
    "a control character": [b"a\tb", b"a\n", b"a\r", b"a\x01", b"a\x7f", "a\x85".encode()],
    "a Unicode noncharacter": ["a\uffff".encode(), "a\ufdd0".encode()],
    "a null character": [b"a\x00"],
    "invalid UTF-8": [b"K\xfcche", b"a\xc3", b"\xc0\xaf", b"\xed\xa0\x80", b"\xf4\x90\x80\x80"],
}
TOPICS = {
    "empty levels": ["/", "/a", "a/", "a//b"],
    "200 levels": ["/".join("a" * 200)],
    "300 levels": ["/".join("a" * 300)],
    "60,000 bytes": ["a" * 60_000],
    "no characters": [""],
    "wildcards": ["#", "+", "a/#", "a/+/b", "+/+/#"],
    "misplaced wildcards": ["a#", "a/#/b", "a+", "+a/b", "##"],
    "another broker's prefix": ["$aws/things/a", "$queue/a", "$exclusive/a", "$delayed/5/a", "$iothub/twin", "$"],
    "`$SYS`": ["$SYS/a"],
    "a bridge's state": ["$SYS/broker/connection/a/state"],
    "`$CONTROL`": ["$CONTROL/a"],
    "`$share`": ["$share/group/a"],
}
SHARED_FILTERS = {
    "an empty share name": ["$share//a"],
    "another invalid `$share`": ["$share/+/a", "$share/group", "$share/group/"],
}
# A valid value of each property.
PROPERTIES = {
    "payload_format_indicator": 1,
    "message_expiry_interval": 60,
    "content_type": "text/plain",
    "response_topic": "answer",
    "correlation_data": b"\x00\xff",
    "subscription_identifier": 1,
    "session_expiry_interval": 60,
    "assigned_client_identifier": "a",
    "server_keep_alive": 60,
    "authentication_method": "SCRAM-SHA-1",
    "authentication_data": b"a",
    "request_problem_information": 1,
    "will_delay_interval": 60,
    "request_response_information": 1,
    "response_information": "a",
    "server_reference": "a",
    "reason_string": "a",
    "receive_maximum": 10,
    "topic_alias_maximum": 10,
    "topic_alias": 1,
    "maximum_qos": 1,
    "retain_available": 1,
    "user_property": ("name", "value"),
    "maximum_packet_size": 1000,
    "wildcard_subscription_available": 1,
    "subscription_identifier_available": 1,
    "shared_subscription_available": 1,
}
EXTREME_PROPERTIES = {
    "CONNECT": {
        "session_expiry_interval": [0, 2**32 - 1],
        "receive_maximum": [0, 1, 65_535],
        "maximum_packet_size": [0, 268_435_455, 2**32 - 1],
        "topic_alias_maximum": [0, 65_535],
        "request_problem_information": [0, 2],
        "request_response_information": [0, 2],
        "authentication_method": [""],
        "authentication_data": [b""],
    },
    "will": {
        "will_delay_interval": [0, 2**32 - 1],
        "message_expiry_interval": [0, 2**32 - 1],
        "payload_format_indicator": [0, 2],
        "content_type": [""],
        "response_topic": ["", "a/#"],
        "correlation_data": [b""],
    },
    "PUBLISH": {
        "message_expiry_interval": [0, 2**32 - 1],
        "payload_format_indicator": [0, 2],
        "content_type": [""],
        "response_topic": ["", "a/#"],
        "correlation_data": [b""],
        "topic_alias": [0, 10, 11],
        "user_property": [("", "")],
    },
    "SUBSCRIBE": {"subscription_identifier": [0, 268_435_455]},
}

_numbers = itertools.count()
_Named = Iterator[tuple[str, bytes]]


@dataclass(frozen=True, slots=True)
class Variant:
    """What a client sends first, and what it sends once that is answered. Similar variants share a name."""

    name: str
    version: str
    first: bytes
    then: bytes = b""


class Encoder:
    """Encodes packets of one MQTT version, and checks nothing."""

    def __init__(self, version: str) -> None:
        self.version = version
        self.no_properties = properties() if version == "5" else b""

    def connect(self, client_id=None, *, flags=CLEAN, rest=b"", keep_alive=600, block=None, protocol=None) -> bytes:
        name, level = protocol or VERSIONS[self.version]
        head = text(name) + bytes([level, flags]) + keep_alive.to_bytes(2)
        client_id = f"client{next(_numbers)}" if client_id is None else client_id
        return packet(0x10, head + (block or self.no_properties) + text(client_id) + rest)

    def will(self, topic="will", payload=b"gone", *, flags=0, block=None) -> bytes:
        rest = (block or self.no_properties) + text(topic) + text(payload)
        return self.connect(flags=CLEAN | WILL | flags, rest=rest)

    def publish(self, topic="a", payload=b"1", *, flags=0x02, packet_id=ID, block=None) -> bytes:
        identifier = packet_id if flags & 0x06 else b""
        return packet(0x30 | flags, text(topic) + identifier + (block or self.no_properties) + payload)

    def subscribe(self, *filters, options=1, packet_id=ID, block=None) -> bytes:
        entries = b"".join(text(topic_filter) + bytes([options]) for topic_filter in filters)
        return packet(0x82, packet_id + (block or self.no_properties) + entries)

    def unsubscribe(self, *filters, packet_id=ID, block=None) -> bytes:
        return packet(0xA2, packet_id + (block or self.no_properties) + b"".join(map(text, filters)))


def packet_variants() -> Iterator[Variant]:
    for version in VERSIONS:
        encoder = Encoder(version)
        first = [*_connects(encoder), *_logins(encoder), *_wills(encoder), *_openings(encoder)]
        later = [*_publishes(encoder), *_subscriptions(encoder), *_acknowledgements(encoder), *_headers(encoder)]
        if version == "5":
            for place, name, data in _with_properties(encoder):
                (first if place in ("CONNECT", "will") else later).append((name, data))
            later += _only_in_mqtt_5(encoder)
        yield from (Variant(name, version, data) for name, data in first)
        yield from (Variant(name, version, encoder.connect(), data) for name, data in later)


def _each(kinds: dict[str, list]) -> Iterator[tuple[str, bytes | str]]:
    return ((kind, value) for kind, values in kinds.items() for value in values)


def _body(whole: bytes) -> bytes:
    """Return a short packet without its fixed header."""
    assert whole[1] < 0x80
    return whole[2:]


def _padded(whole: bytes) -> bytes:
    """Return a short packet with a remaining length of two bytes."""
    return bytes([whole[0], whole[1] | 0x80, 0]) + _body(whole)


def _connects(encoder: Encoder) -> _Named:
    name, level = VERSIONS[encoder.version]
    yield "usual CONNECT", encoder.connect()
    yield "CONNECT for a persistent session", encoder.connect(flags=0)
    yield "CONNECT with the reserved flag", encoder.connect(flags=CLEAN | 1)
    yield "CONNECT with surplus bytes", encoder.connect(rest=b"\x00\x00")
    yield "CONNECT with a padded length", _padded(encoder.connect())
    yield "CONNECT of a mosquitto bridge", encoder.connect(protocol=(name, level | 0x80))
    yield "CONNECT with the other protocol name", encoder.connect(protocol=("MQTT" if level == 3 else "MQIsdp", level))
    for wrong in (name.lower(), "", name + "x"):
        yield "CONNECT with an unknown protocol name", encoder.connect(protocol=(wrong, level))
    for wrong in (0, 2, 6):
        yield "CONNECT with an unknown protocol level", encoder.connect(protocol=(name, wrong))
    for seconds in (0, 65_535):
        yield f"keep alive of {seconds} seconds", encoder.connect(keep_alive=seconds)
    for flags in (1, 2, 8):
        yield "CONNECT with wrong header flags", packet(0x10 | flags, _body(encoder.connect()))
    for size in (0, 4, 9, 11):
        yield "truncated CONNECT", packet(0x10, _body(encoder.connect())[:size])


def _logins(encoder: Encoder) -> _Named:
    yield "empty client id", encoder.connect("")
    yield "empty client id for a persistent session", encoder.connect("", flags=0)
    for size in (23, 24, 512, 513):
        yield f"client id of {size} bytes", encoder.connect("c" * size)
    for client_id in ("a/b", "a+", "#", "$a"):
        yield "client id with topic characters", encoder.connect(client_id)
    for kind, value in _each(TEXTS):
        yield f"client id with {kind}", encoder.connect(value)
        yield f"user name with {kind}", encoder.connect(flags=CLEAN | USER, rest=text(value))
        yield f"password with {kind}", encoder.connect(flags=CLEAN | USER | PASSWORD, rest=text("user") + text(value))
    for user, password in [("", ""), ("user", ""), ("", "secret"), ("u" * 1000, "secret"), ("user", "p" * 8000)]:
        rest = text(user) + text(password)
        yield "empty or long credentials", encoder.connect(flags=CLEAN | USER | PASSWORD, rest=rest)
    yield "password without a user name", encoder.connect(flags=CLEAN | PASSWORD, rest=text("secret"))
    yield "user name flag without a user name", encoder.connect(flags=CLEAN | USER)
    yield "both credential flags without credentials", encoder.connect(flags=CLEAN | USER | PASSWORD)
    yield "password flag without a password", encoder.connect(flags=CLEAN | USER | PASSWORD, rest=text("user"))
    yield "user name without its flag", encoder.connect(rest=text("user"))


def _wills(encoder: Encoder) -> _Named:
    for qos, retain in itertools.product(range(3), (0, WILL_RETAIN)):
        yield "usual will", encoder.will(flags=qos << 3 | retain)
    yield "will with QoS 3", encoder.will(flags=3 << 3)
    for flags in (1 << 3, 2 << 3):
        yield "will QoS without a will", encoder.connect(flags=CLEAN | flags)
    yield "will QoS 3 without a will", encoder.connect(flags=CLEAN | 3 << 3)
    yield "will retain flag without a will", encoder.connect(flags=CLEAN | WILL_RETAIN)
    yield "will flag without a will", encoder.connect(flags=CLEAN | WILL)
    for payload in (b"", b"\x00\xff", b"." * 10_000):
        yield "will with an empty, binary or long payload", encoder.will(payload=payload)
    yield "CONNECT above 64 KiB", encoder.will(payload=b"." * 65_535)
    for kind, topic in _each(TEXTS | TOPICS | {"`$replay`": ["$replay/a"]}):
        yield f"will topic with {kind}", encoder.will(topic)


def _openings(encoder: Encoder) -> _Named:
    for early in (encoder.publish(), encoder.subscribe("a"), b"\xc0\x00"):
        yield "packet before the CONNECT", early + encoder.connect()
        yield "packet before the CONNACK", encoder.connect() + early


def _publishes(encoder: Encoder) -> _Named:
    for qos, retain in itertools.product(range(3), range(2)):
        yield "usual PUBLISH", encoder.publish(flags=qos << 1 | retain)
        yield f"DUP at QoS {qos}", encoder.publish(flags=8 | qos << 1 | retain)
        yield "empty payload", encoder.publish(payload=b"", flags=qos << 1 | retain)
    yield "PUBLISH with QoS 3", encoder.publish(flags=6)
    for flags in (2, 4):
        yield "PUBLISH with packet id 0", encoder.publish(flags=flags, packet_id=bytes(2))
        yield "PUBLISH with packet id 65,535", encoder.publish(flags=flags, packet_id=b"\xff\xff")
        yield "PUBLISH that is sent again", encoder.publish(flags=flags) + encoder.publish(flags=8 | flags)
    yield "complete QoS 2 exchange", encoder.publish(flags=4) + packet(0x62, ID)
    yield "payload of 1,000,000 bytes", encoder.publish(payload=bytes(1_000_000))
    yield "packet above 1 MiB", encoder.publish(payload=bytes(1 << 20))
    for size in (0, 1, 2, 4):
        yield "truncated PUBLISH", packet(0x32, _body(encoder.publish())[:size])
    for kind, topic in _each(TEXTS | TOPICS | {"`$replay`": ["$replay/a"]}):
        yield f"topic name with {kind}", encoder.publish(topic)


def _subscriptions(encoder: Encoder) -> _Named:
    for qos in range(3):
        yield "usual SUBSCRIBE", encoder.subscribe("a", options=qos)
    yield "SUBSCRIBE with QoS 3", encoder.subscribe("a", options=3)
    for options in (0x04, 0x08, 0x10, 0x20):
        yield "SUBSCRIBE with an option of MQTT 5", encoder.subscribe("a", options=options)
    for options in (0x30, 0x40, 0x80):
        yield "SUBSCRIBE with reserved option bits", encoder.subscribe("a", options=options)
    yield "SUBSCRIBE without options", packet(0x82, _body(encoder.subscribe("a"))[:-1])
    for name, encode in (("SUBSCRIBE", encoder.subscribe), ("UNSUBSCRIBE", encoder.unsubscribe)):
        yield "(UN)SUBSCRIBE without a filter", encode()
        yield f"{name} with a repeated filter", encode("a", "a")
        yield f"{name} with 500 filters", encode(*map(str, range(500)))
        yield f"{name} with a valid and an invalid filter", encode("a", "a#")
        yield f"{name} with packet id 0", encode("a", packet_id=bytes(2))
        for kind, topic_filter in _each(TEXTS | TOPICS | SHARED_FILTERS):
            yield f"topic filter with {kind}", encode(topic_filter)
    yield "SUBSCRIBE to an invalid `$replay`", encoder.subscribe("$replay/a")
    yield "UNSUBSCRIBE of a subscription", encoder.subscribe("a", packet_id=b"\x00\x01") + encoder.unsubscribe("a")


def _acknowledgements(encoder: Encoder) -> _Named:
    for name, first_byte in ACKS.items():
        yield f"{name} with an unknown packet id", packet(first_byte, ID)
        yield f"{name} with packet id 0", packet(first_byte, bytes(2))
        yield "truncated acknowledgement", packet(first_byte, b"\x07")
        yield "acknowledgement with surplus bytes", packet(first_byte, ID + bytes(3))
        yield "acknowledgement with a reason code", packet(first_byte, ID + bytes(1))
        yield "acknowledgement with an invalid reason code", packet(first_byte, ID + b"\x05")


def _headers(encoder: Encoder) -> _Named:
    usual = {
        "PUBACK, PUBREC or PUBCOMP": [packet(ACKS[name], ID) for name in ("PUBACK", "PUBREC", "PUBCOMP")],
        "PUBREL": [packet(ACKS["PUBREL"], ID)],
        "(UN)SUBSCRIBE": [encoder.subscribe("a"), encoder.unsubscribe("a")],
        "PINGREQ": [b"\xc0\x00"],
    }
    for (name, whole), flag in itertools.product(_each(usual), (1, 2, 4, 8)):
        yield f"{name} with wrong flags", packet(whole[0] ^ flag, _body(whole))
    for whole in (encoder.publish(), encoder.subscribe("a"), b"\xc0\x00"):
        yield "padded remaining length", _padded(whole)
    yield "remaining length of five bytes", b"\x30\x80\x80\x80\x80\x01"
    yield "usual PINGREQ", b"\xc0\x00"
    yield "PINGREQ with a body", packet(0xC0, b"\x00")
    yield "DISCONNECT", b"\xe0\x00"
    yield "second CONNECT", encoder.connect()
    yield "packet type 0", b"\x00\x00"
    yield "AUTH", b"\xf0\x00"
    yield "CONNACK from a client", packet(0x20, bytes(2) + encoder.no_properties)
    yield "(UN)SUBACK from a client", packet(0x90, ID + encoder.no_properties + b"\x00")
    yield "(UN)SUBACK from a client", packet(0xB0, ID + encoder.no_properties * 2)
    yield "PINGRESP from a client", b"\xd0\x00"


def _with_properties(encoder: Encoder) -> Iterator[tuple[str, str, bytes]]:
    """Yield place, name and packet for each property in each place that has properties."""
    places = {
        "CONNECT": lambda block: encoder.connect(block=block),
        "will": lambda block: encoder.will(block=block),
        "PUBLISH": lambda block: encoder.publish(block=block),
        "SUBSCRIBE": lambda block: encoder.subscribe("a", block=block),
        "UNSUBSCRIBE": lambda block: encoder.unsubscribe("a", block=block),
        "PUBREL": lambda block: packet(0x62, ID + b"\x00" + block),
    }
    for place, encode in places.items():
        blocks = [(f"`{name}`", properties(**{name: value})) for name, value in PROPERTIES.items()]
        blocks += [(f"`{name}` twice", properties(**{name: [value] * 2})) for name, value in PROPERTIES.items()]
        for name, value in _each(EXTREME_PROPERTIES.get(place, {})):
            kind = f"empty `{name}`" if value in ("", b"") else f"`{name}={value}`"
            blocks.append((kind, properties(**{name: value})))
        blocks += [("an unknown property", b"\x02\x7f\x00"), ("a truncated property", b"\x02\x26\x00")]
        blocks += [("properties beyond its end", remaining_length(1000)), ("a padded property length", b"\x80\x00")]
        yield from ((place, f"{place} with {kind}", encode(block)) for kind, block in blocks)
        for count in (1000, 1001):
            yield place, f"{count:,} user properties", encode(properties(user_property=[("a", "")] * count))


def _only_in_mqtt_5(encoder: Encoder) -> _Named:
    alias = properties(topic_alias=1)
    yield "known topic alias", encoder.publish(block=alias, flags=0) + encoder.publish("", block=alias)
    yield "unknown topic alias", encoder.publish("", block=alias)
    yield "No Local on a shared subscription", encoder.subscribe("$share/group/a", options=0x04)
    yield (
        "binary payload marked as UTF-8",
        encoder.publish(payload=b"\xff", block=properties(payload_format_indicator=1)),
    )
    for kind, value in _each(TEXTS):
        for block in (properties(user_property=("name", value)), properties(content_type=value)):
            yield f"property value with {kind}", encoder.publish(block=block)
