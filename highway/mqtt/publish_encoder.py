"""Encode PUBLISH packets (section 3.3), either singly or in batches."""

from collections.abc import Sequence

from highway.mqtt.reason_codes import V5, PacketType
from highway.mqtt.wire import MAX_BINARY_BYTES, encode_varint
from highway.speedups import prefer_c

QOS_BITS = 0x06  # the QoS bits in the first byte of a PUBLISH

_PUBLISH = PacketType.PUBLISH << 4


class Varints(dict[int, bytes]):
    """A cache that maps an integer to `prefix` followed by the integer's variable byte encoding."""

    __slots__ = ("_prefix",)

    # Only integers below this limit are cached. Larger integers are rare, and would make the cache too large.
    MAX_KEPT = 1 << 16

    def __init__(self, prefix: bytes = b"") -> None:
        super().__init__()
        self._prefix = prefix

    def __missing__(self, number: int) -> bytes:
        encoded = self._prefix + encode_varint(number)
        if number < self.MAX_KEPT:
            self[number] = encoded
        return encoded


VARINTS = Varints()
# `FIXED_HEADERS[first_byte][remaining_length]` is the encoded fixed header of a PUBLISH.
FIXED_HEADERS = {first_byte: Varints(bytes((first_byte,))) for first_byte in range(0x30, 0x40)}


def publish_first_byte(qos: int, *, retain: bool = False, dup: bool = False) -> int:
    """Return the first byte of a PUBLISH. DUP is always 0 at QoS 0: [MQTT-3.3.1-2], [MQTT-4.3.1-1]."""
    return _PUBLISH | (dup and qos > 0) << 3 | qos << 1 | retain


def encode_publish(
    version: int,
    topic_name: bytes,
    payload: bytes,
    *,
    qos: int = 0,
    retain: bool = False,
    dup: bool = False,
    packet_id: int = 0,
    properties: bytes = b"",
) -> bytes:
    """Encode one PUBLISH for a peer of `version`. `properties` is a raw property block, which is left out before 5.0."""
    first_byte = _PUBLISH | retain
    if qos:
        first_byte |= dup << 3 | qos << 1
    return publish_bytes(first_byte, topic_name, packet_id, properties if version == V5 else None, payload)


@prefer_c
def publish_bytes(
    first_byte: int, topic_name: bytes, packet_id: int, properties: bytes | None, payload: bytes, /
) -> bytes:
    """Return one PUBLISH. `properties` is None before 5.0. Raises ValueError if a field is too long.

    QoS 0 has no packet id: 3.1.1 [MQTT-2.3.1-5], 5.0 [MQTT-2.2.1-2].
    """
    if len(topic_name) > MAX_BINARY_BYTES:
        raise ValueError(f"the length of a topic name is out of range: {len(topic_name)}")
    header = len(topic_name).to_bytes(2, "big") + topic_name
    if first_byte & QOS_BITS:
        header += packet_id.to_bytes(2, "big")
    if properties is not None:
        header += VARINTS[len(properties)] + properties
    return FIXED_HEADERS[first_byte][len(header) + len(payload)] + header + payload


@prefer_c
def join_publishes(
    first_bytes: tuple[int, ...],
    topic_names: tuple[bytes, ...],
    properties: tuple[bytes, ...] | None,
    payloads: tuple[bytes, ...],
    indexes: Sequence[int],
    packet_ids: Sequence[int],
    /,
) -> tuple[bytes, int]:
    """Encode the messages at `indexes` as PUBLISH packets. Return (concatenated packets, total payload size).

    `packet_ids` has one id for each selected QoS 1 or 2 message. `properties` is None before MQTT 5. Raises ValueError
    if a field is too long.
    """
    packets = []
    payload_bytes = 0
    unused_ids = iter(packet_ids)
    for index in indexes:
        first_byte = first_bytes[index]
        packet_id = next(unused_ids) if first_byte & QOS_BITS else 0
        block = None if properties is None else properties[index]
        payload = payloads[index]
        packets.append(publish_bytes(first_byte, topic_names[index], packet_id, block, payload))
        payload_bytes += len(payload)
    return b"".join(packets), payload_bytes
