"""The client side of one MQTT connection. This module does no I/O."""

from collections.abc import Iterator

from highway.mqtt.acks import PUBACK, PubackPacket, read_ack_run
from highway.mqtt.packets import Packet, decode_packet
from highway.mqtt.protocol import MAX_PACKET_BYTES
from highway.mqtt.publish import PublishDecoder
from highway.mqtt.reason_codes import V5, PacketType, ReasonCode
from highway.mqtt.wire import FieldReader, NeedMoreData

_PUBLISH = int(PacketType.PUBLISH)
_MAX_HEADER_BYTES = 5
# MQTT doesn't allow "Packet too large" in a PUBACK, but mosquitto sends that code for a message above its
# `message_size_limit`.
_TOO_LARGE = bytes((ReasonCode.PACKET_TOO_LARGE,))


class ClientProtocol:
    """Decodes the packets that one server sends."""

    __slots__ = ("_needed_bytes", "_publishes", "_rest", "version")

    def __init__(self, version: int) -> None:
        self.version = version
        self._publishes = PublishDecoder(version, MAX_PACKET_BYTES, topic_alias_maximum=0)
        self._rest = bytearray()  # the beginning of an incomplete packet
        self._needed_bytes = 0  # the full size of the incomplete packet in `_rest`; 0 if unknown

    def receive_data(self, data: bytes) -> Iterator[Packet]:
        """Add received bytes, and yield all packets that are now complete. Raises MqttError for an invalid packet.

        Consecutive PUBACKs without a reason code are yielded as one packet.
        """
        self._rest += data
        if len(self._rest) < self._needed_bytes:
            return
        self._needed_bytes = 0
        data, position = bytes(self._rest), 0
        while position < len(data):
            packet_ids, position = read_ack_run(data, position, PUBACK[0])
            if packet_ids:
                yield PubackPacket(packet_ids)
                continue
            header = FieldReader(data, position + 1, position + _MAX_HEADER_BYTES)
            try:
                end = header.varint() + header.position
            except NeedMoreData:
                break
            if end > len(data):
                self._needed_bytes = end - position
                break
            if data[position] >> 4 == _PUBLISH:
                yield self._publishes.read(data, position, header.position, end)
            elif (
                self.version == V5 and data[position] == PUBACK[0] and data[header.position + 2 : end][:1] == _TOO_LARGE
            ):
                packet_id = int.from_bytes(data[header.position : header.position + 2], "big")
                yield PubackPacket([packet_id], ReasonCode.PACKET_TOO_LARGE)
            else:
                yield decode_packet(data[position:end], self.version)
            position = end
        self._rest = bytearray(data[position:])
