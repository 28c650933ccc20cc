"""Packets that end with a reason code: PUBACK, PUBREC, PUBREL, PUBCOMP and DISCONNECT (sections 3.4 to 3.7 and 3.14).

If one of the first four reports success, it has four bytes in every version: the first byte, the remaining length 2, and the
packet id. `read_ack_run` and the functions `..._bytes` read and write many of these packets at once.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Self

from highway.errors import MalformedPacketError
from highway.mqtt.properties import Properties, encode_block, read_properties
from highway.mqtt.reason_codes import REASON_CODES, V5, PacketType
from highway.mqtt.wire import FieldReader, packet_bytes
from highway.speedups import prefer_c

# The first two bytes of an acknowledgement without a reason code.
PUBACK, PUBREC = b"\x40\x02", b"\x50\x02"

_REASON_RULES = {
    PacketType.PUBACK: "5.0 [MQTT-3.4.2-1]",
    PacketType.PUBREC: "5.0 [MQTT-3.5.2-1]",
    PacketType.PUBREL: "5.0 [MQTT-3.6.2-1]",
    PacketType.PUBCOMP: "5.0 [MQTT-3.7.2-1]",
    PacketType.DISCONNECT: "5.0 [MQTT-3.14.2-1]",
}


def _read_reason(reader: FieldReader, version: int, packet_type: PacketType) -> tuple[int, Properties]:
    """Read the reason code and the properties at the end of a packet.

    Only 5.0 has them. There the properties are optional, and without them the reason code is too. Its default is 0.
    """
    if version != V5 or reader.at_end():
        reader.expect_end()
        return 0, Properties()
    reason_code = reader.u8()
    if reason_code not in REASON_CODES[packet_type]:
        raise MalformedPacketError(
            f"{packet_type.name} has the invalid reason code {reason_code:#04x}", rule=_REASON_RULES[packet_type]
        )
    properties = Properties() if reader.at_end() else read_properties(reader, version, packet_type)
    reader.expect_end()
    return reason_code, properties


def _reason_bytes(version: int, packet_type: PacketType, reason_code: int, properties: Properties) -> bytes:
    """Return the shortest form of what `_read_reason` reads."""
    if version != V5 or not (reason_code or properties):
        return b""
    block = encode_block(properties, version, packet_type) if properties else b""
    return bytes((reason_code,)) + block


@dataclass(slots=True)
class AckPacket:
    """The base class of the four acknowledgements: one, or several in a row that differ only in the packet id."""

    packet_type: ClassVar[PacketType]

    packet_ids: Sequence[int]
    reason_code: int = 0
    properties: Properties = field(default_factory=Properties)

    @classmethod
    def decode(cls, reader: FieldReader, version: int) -> Self:
        """Read the body of the packet."""
        if version != V5:
            reader.expect_end(2)
        return cls([reader.packet_id()], *_read_reason(reader, version, cls.packet_type))

    def encode(self, version: int) -> bytes:
        """Encode the packets in their shortest form. The reason code and the properties are left out before 5.0."""
        reason = _reason_bytes(version, self.packet_type, self.reason_code, self.properties)
        return b"".join(
            [packet_bytes(self.packet_type, number.to_bytes(2, "big") + reason) for number in self.packet_ids]
        )


class PubackPacket(AckPacket):
    """The answer to a QoS 1 PUBLISH."""

    __slots__ = ()
    packet_type = PacketType.PUBACK


class PubrecPacket(AckPacket):
    """The first answer to a QoS 2 PUBLISH."""

    __slots__ = ()
    packet_type = PacketType.PUBREC


class PubrelPacket(AckPacket):
    """The sender's answer to PUBREC. After it, the sender never resends the QoS 2 PUBLISH."""

    __slots__ = ()
    packet_type = PacketType.PUBREL


class PubcompPacket(AckPacket):
    """The answer to PUBREL, which completes the QoS 2 exchange."""

    __slots__ = ()
    packet_type = PacketType.PUBCOMP


@dataclass(slots=True)
class DisconnectPacket:
    """DISCONNECT. Before 5.0, only clients send it, and it has no body, which corresponds to reason code 0."""

    reason_code: int = 0
    properties: Properties = field(default_factory=Properties)

    @classmethod
    def decode(cls, reader: FieldReader, version: int) -> Self:
        """Read the body of a DISCONNECT."""
        return cls(*_read_reason(reader, version, PacketType.DISCONNECT))

    def encode(self, version: int) -> bytes:
        """Encode the packet for a peer of `version`, in its shortest form."""
        reason = _reason_bytes(version, PacketType.DISCONNECT, self.reason_code, self.properties)
        return packet_bytes(PacketType.DISCONNECT, reason)


@prefer_c
def read_ack_run(data: bytes, position: int, first_byte: int, /) -> tuple[list[int], int]:
    """Return the ids of the four-byte packets with this first byte from `position` on, and the position after them.

    Reading stops before a packet id of 0, which the caller has to refuse.
    """
    packet_ids = []
    last_start = len(data) - 4
    while position <= last_start and data[position] == first_byte and data[position + 1] == 2:
        packet_id = data[position + 2] << 8 | data[position + 3]
        if not packet_id:
            break
        packet_ids.append(packet_id)
        position += 4
    return packet_ids, position


def ack_bytes(packet_ids: Sequence[bytes], head: bytes = PUBACK, reason_code: int = 0) -> bytes:
    """Return an acknowledgement for each of the two-byte packet ids: PUBACK or PUBREC.

    Only MQTT 5 allows a reason code other than 0.
    """
    if len(packet_ids) == 1 and not reason_code:  # what a client with one message in flight sends
        return head + packet_ids[0]
    head, tail = (head[:1] + b"\x03", bytes((reason_code,))) if reason_code else (head, b"")
    return head + (tail + head).join(packet_ids) + tail if packet_ids else b""
