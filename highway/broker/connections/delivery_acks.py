"""Handle the PUBACK, PUBREC and PUBCOMP with which a client answers the messages that it gets."""

import logging

from highway.broker.core import Puts
from highway.broker.sessions.inflight import RELEASED, SENT_1
from highway.broker.sessions.recipient import Recipient
from highway.log_lines import about
from highway.mqtt import PubackPacket, PubcompPacket, PubrecPacket, PubrelPacket, ReasonCode
from highway.storage import Durability

from .registry import Client

logger = logging.getLogger("highway.broker")


def take_puback(client: Client, packet_id: int) -> int:
    """Handle a PUBACK, and return its size; 0 if it breaks a rule, which the full check of packets then names."""
    recipient = client.recipient
    if not packet_id or recipient is None or not recipient.inflight.complete((packet_id,)):
        return 0
    client.core.counters.messages_received += 1
    recipient.acknowledged()
    return 4


def on_pubrec(client: Client, recipient: Recipient, packet: PubrecPacket) -> None:
    """Answer PUBREC, which confirms that the client has received QoS 2 messages, with PUBREL.

    3.1.1 [MQTT-4.3.3-1], 5.0 [MQTT-4.3.3-4]
    """
    packet_ids, inflight = packet.packet_ids, recipient.inflight
    puts: Puts = []
    if packet.reason_code >= 0x80:  # 5.0 [MQTT-4.4.0-2], [MQTT-4.8.2-6]
        inflight.remove(packet_ids)
        recipient.acknowledged(len(packet.packet_ids))
        return
    is_valid = True
    for packet_id in packet_ids:
        is_known, entry = inflight.mark_released(packet_id), inflight.get(packet_id)
        if entry is not None and not is_known:
            is_valid = False
        elif entry is not None and recipient.session.persistent:
            puts.append(inflight.put(packet_id))
    durability = Durability.FAST
    if puts:
        # Store the new state before PUBREL is sent. If a crash lost it, the message would be resent, and the client
        # would take it for a new one.
        client.core.store(puts, Durability.SAFE)
        recipient.when_stored()
        durability = Durability.SAFE
    if not is_valid:
        _end_for_wrong_kind(client, "PUBREC for a QoS 1 message")
        return
    # Unknown ids are answered too. Otherwise a client that lost the PUBCOMP could not complete the exchange.
    client.answer(PubrelPacket(packet_ids).encode(client.version), durability, count=len(packet_ids))


def on_completed(client: Client, recipient: Recipient, packet: PubackPacket | PubcompPacket) -> None:
    """Remove messages whose delivery is complete, whatever the reason code; unknown packet ids are ignored.

    5.0 [MQTT-4.4.0-2], [MQTT-4.8.2-6]
    """
    is_valid = recipient.inflight.complete(packet.packet_ids, SENT_1 if isinstance(packet, PubackPacket) else RELEASED)
    recipient.acknowledged(len(packet.packet_ids))
    if not is_valid:
        _end_for_wrong_kind(client, f"{packet.packet_type.name} for a message that needs another acknowledgement")


def _end_for_wrong_kind(client: Client, what: str) -> None:
    """Close the connection after an acknowledgement of the wrong type: the client and the broker disagree on the state.

    3.1.1 [MQTT-4.8.0-1], 5.0 [MQTT-4.13.1-1]
    """
    logger.warning("closed: %s", what, extra=about(client=client.client_id, peer=client.link.peer))
    client.note_refusal(f"closed: {what}")
    client.core.counters.malformed_packets += 1
    client.end(ReasonCode.PROTOCOL_ERROR)
