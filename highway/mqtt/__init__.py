"""Encode and decode MQTT 3.1, 3.1.1 and 5.0 packets, without doing any I/O. README.md lists the guarantees."""

from highway.mqtt.acks import (
    PUBACK,
    PUBREC,
    AckPacket,
    DisconnectPacket,
    PubackPacket,
    PubcompPacket,
    PubrecPacket,
    PubrelPacket,
    ack_bytes,
)
from highway.mqtt.connect import ConnackPacket, ConnectPacket, Will
from highway.mqtt.packets import PINGREQ, PINGRESP, Packet, PingreqPacket, encode_within
from highway.mqtt.properties import (
    Properties,
    PropertyId,
    encode_properties,
    find_property,
    property_block,
)
from highway.mqtt.protocol import MAX_PACKET_BYTES, ServerProtocol
from highway.mqtt.publish import PublishColumns, PublishPacket, check_stored_properties, publish_properties
from highway.mqtt.publish_encoder import FIXED_HEADERS, encode_publish, publish_first_byte
from highway.mqtt.reason_codes import V5, V311, PacketType, ReasonCode
from highway.mqtt.subscribe import SubackPacket, SubscribePacket, Subscription, UnsubackPacket, UnsubscribePacket
from highway.mqtt.topics import (
    MAX_LEVELS,
    SharedFilter,
    matches,
    parse_shared,
    validate_topic_filter,
    validate_topic_name,
)
