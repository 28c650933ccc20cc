"""Validate the first byte of a client's packet, which contains the packet type and four flags.

- The first packet is CONNECT, and the client sends it only once ([MQTT-3.1.0-1], [MQTT-3.1.0-2]).
- A client may send packets before it gets CONNACK.
- Only servers send CONNACK, SUBACK, UNSUBACK and PINGRESP.
- AUTH is never allowed. It exists since 5.0, and only a client whose CONNECT had an authentication method may send it (5.0
  [MQTT-4.12.0-7]). The broker refuses such a CONNECT.
"""

import functools

from highway.errors import MalformedPacketError, MqttError, ProtocolError
from highway.mqtt.reason_codes import FIXED_FLAGS, V5, V31, PacketType

_RULE_FLAGS = "3.1.1 [MQTT-2.2.2-1], 3.1.1 [MQTT-2.2.2-2], 5.0 [MQTT-2.1.3-1]"
_FLAG_RULES = {
    PacketType.PUBREL: "[MQTT-3.6.1-1]",
    PacketType.SUBSCRIBE: "[MQTT-3.8.1-1]",
    PacketType.UNSUBSCRIBE: "[MQTT-3.10.1-1]",
    PacketType.DISCONNECT: "[MQTT-3.14.1-1]",
}
# Packet types that a client must not send after CONNECT -> the id of the rule in the specification, if any.
_REFUSED = {
    PacketType.CONNECT: "[MQTT-3.1.0-2]",
    PacketType.CONNACK: "",
    PacketType.SUBACK: "",
    PacketType.UNSUBACK: "",
    PacketType.PINGRESP: "",
    PacketType.AUTH: "5.0 [MQTT-4.12.0-7]",
}


def first_byte_error(version: int, first: int) -> MqttError | None:
    """Return what is wrong with the first byte of a packet, or None. `version` is 0 before CONNECT."""
    number, flags = first >> 4, first & 0x0F
    if not number or (number == PacketType.AUTH and 0 < version < V5):
        return MalformedPacketError(f"packet type {number} is reserved", rule=_RULE_FLAGS, position=0)
    packet_type = PacketType(number)
    if not version:
        if packet_type is PacketType.CONNECT:
            return None  # the valid CONNECT flags depend on the MQTT version, so `read_protocol_name` checks them
        if first == ord("G"):  # as in GET; no valid MQTT packet starts with this byte
            why = "an HTTP request on an MQTT port: a browser needs a listener with `websocket`"
            return ProtocolError(why, rule="[MQTT-3.1.0-1]", position=0)
        return ProtocolError(f"{packet_type.name} before CONNECT", rule="[MQTT-3.1.0-1]", position=0)
    if packet_type in _REFUSED:
        return ProtocolError(f"{packet_type.name} after CONNECT", rule=_REFUSED[packet_type], position=0)
    if packet_type is PacketType.PUBLISH:
        if flags & 6 == 6:
            return MalformedPacketError("a PUBLISH of QoS 3", rule="[MQTT-3.3.1-4]", position=0)
        if flags & 0xE == 8:
            return MalformedPacketError("DUP on a PUBLISH of QoS 0", rule="[MQTT-3.3.1-2]", position=0)
        return None
    expected = FIXED_FLAGS.get(packet_type, 0)
    if flags == expected or version == V31:  # MQTT 3.1 clients may set DUP and QoS in packets other than PUBLISH
        return None
    return MalformedPacketError(
        f"the flags of {packet_type.name} are {flags:#x}, not {expected:#x}",
        rule=_FLAG_RULES.get(packet_type, _RULE_FLAGS),
        position=0,
    )


@functools.cache
def allowed_types(version: int) -> tuple[int, ...]:
    """Return the packet type for each of the 256 possible first bytes, or 0 for a byte that is not allowed."""
    return tuple(0 if first_byte_error(version, first) else first >> 4 for first in range(256))
