"""Answer the PUBLISH and PUBREL of a client: with PUBACK, PUBREC or PUBCOMP, or by closing the connection.

The answers wait in the buffer of the current turn (`publishing/append_buffer.py`) until their messages are stored.
"""

from highway.broker.logs.feed import Route
from highway.broker.memory_budget import why_refused
from highway.broker.sessions.recipient import Recipient
from highway.broker.sessions.stored_format import packet_key
from highway.mqtt import (
    PUBREC,
    V5,
    AckPacket,
    PubackPacket,
    PubcompPacket,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    ReasonCode,
    ack_bytes,
)
from highway.storage import FLAG_QOS_MASK, Durability

from .registry import Client

ACKNOWLEDGEMENTS: dict[int, type[AckPacket]] = {1: PubackPacket, 2: PubrecPacket}  # by QoS
UNRELEASED = "more QoS 2 messages without PUBREL"


def acknowledge(
    client: Client,
    begin: int,
    packet_ids: list[bytes],
    exactly_once: dict[int, int],
    durability: Durability = Durability.FAST,
    answer: bytes = b"",
) -> None:
    """Queue the acknowledgements of the messages from index `begin` of the batch on.

    `AppendBuffer` sends them when the messages are as durable as their logs demand.

    `packet_ids` are those of all messages with QoS 1 and 2, and `exactly_once` maps the index of each QoS 2 message to
    its packet id. `answer` replaces the acknowledgement of a single message.

    The acknowledgement has the packet id of the message (3.1.1 [MQTT-2.3.1-6], 5.0 [MQTT-2.2.1-5]). It is sent even if
    the message has expired by then (5.0 [MQTT-4.3.3-13]). At QoS 1 every PUBLISH is a new message, with or without DUP:
    3.1.1 [MQTT-4.3.2-2], 5.0 [MQTT-4.3.2-5].
    """
    client.core.counters.control_sent += len(packet_ids)
    count = len(client.buffer.batch.payloads) - begin
    if packet_ids and not answer:
        answer = _acknowledgements(client, begin, packet_ids, exactly_once)
    if exactly_once:
        count, durability = _record_exactly_once(client, count, durability, exactly_once)
        answer = answer if count else ack_bytes(packet_ids, PUBREC)
    client.buffer.answer(client, answer, count, durability, len(packet_ids) - len(exactly_once))


def _record_exactly_once(
    client: Client, count: int, durability: Durability, packet_ids: dict[int, int]
) -> tuple[int, Durability]:
    """Record the packet ids of QoS 2 messages, by index in the batch, and remove repeated messages.

    `count` and `durability` are those of the acknowledgement; return what they are afterwards.
    """
    session, buffer, batch = client.session, client.buffer, client.buffer.batch
    assert session is not None
    repeated = set()
    for index, packet_id in packet_ids.items():
        route = batch.routes[index]
        if not session.receive(packet_id, route.topic_name, batch.payloads[index]):
            if route.feed is None or route.feed.log.fault is None:  # otherwise the log refuses it: see `check_writable`
                repeated.add(index)
            durability = max(durability, durability_of(route))
        elif session.persistent:
            put = session.received_put(packet_id)
            buffer.released.pop(put[0], None)  # the new value replaces that of the earlier message
            buffer.put(route.feed, [put])
    if repeated:
        buffer.batch = batch.select([index for index in range(len(batch.payloads)) if index not in repeated])
    return count - len(repeated), durability


def _acknowledgements(client: Client, begin: int, packet_ids: list[bytes], exactly_once: dict[int, int]) -> bytes:
    """Return the PUBACKs and PUBRECs for `acknowledge`. In MQTT 5, a PUBACK says whether the topic has subscribers."""
    if len(exactly_once) == len(packet_ids):
        return ack_bytes(packet_ids, PUBREC)
    batch, router = client.buffer.batch, client.router
    all_matching = router.all_matching_filters(batch.routes[begin:]) if client.version == V5 else None
    found = {matching.has_subscribers for matching in all_matching or ()}
    if len(found) < 2 and not exactly_once:
        return ack_bytes(packet_ids, reason_code=ReasonCode.NO_MATCHING_SUBSCRIBERS if found == {False} else 0)
    acks = []
    numbered = [index for index in range(begin, len(batch.flags)) if batch.flags[index] & FLAG_QOS_MASK]
    for index, packet_id in zip(numbered, packet_ids, strict=True):
        if index in exactly_once:
            acks.append(ack_bytes([packet_id], PUBREC))
        elif found and not router.matching_filters(batch.routes[index]).has_subscribers:
            acks.append(ack_bytes([packet_id], reason_code=ReasonCode.NO_MATCHING_SUBSCRIBERS))
        else:
            acks.append(ack_bytes([packet_id]))
    return b"".join(acks)


def durability_of(route: Route) -> Durability:
    """Return the durability that the acknowledgement of a repeated message must wait for."""
    return Durability.FAST if route.feed is None else route.feed.log.settings.durability


def queue_answer(client: Client, answer: AckPacket, stored: int = 0, durability: Durability = Durability.FAST) -> None:
    """Send PUBACK or PUBREC when the last `stored` messages are durable."""
    if answer.reason_code >= 0x80 and client.window is not None:
        client.window.released(answer.packet_ids)
    client.core.counters.control_sent += 1
    pubacks = int(isinstance(answer, PubackPacket))
    client.buffer.answer(client, answer.encode(client.version), stored, durability, pubacks=pubacks)


def refuse(client: Client, packet: PublishPacket, reason_code: int) -> None:
    """Answer a QoS 1 or 2 message that isn't accepted. In MQTT 3.1.1, the client takes it for accepted."""
    assert client.session is not None
    if packet.qos == 2:  # a device that lost its state may have used the packet id before
        client.session.forget_received(packet.packet_id)
    queue_answer(client, ACKNOWLEDGEMENTS[packet.qos]([packet.packet_id], reason_code))


def on_pubrel(client: Client, recipient: Recipient, packet: PubrelPacket) -> None:
    """Forget the packet ids of QoS 2 messages, and answer with PUBCOMP.

    3.1.1 [MQTT-4.3.3-2]; 5.0 [MQTT-4.3.3-11], [MQTT-4.3.3-12]
    """
    session, packet_ids = recipient.session, packet.packet_ids
    if client.window is not None:
        client.window.released(packet_ids)
    known = [packet_id for packet_id in packet_ids if session.received.pop(packet_id, None) is not None]
    if session in client.core.memory_budget:
        session.count_received()
    durability = Durability.FAST
    if session.persistent:
        # PUBCOMP must wait until the removal of the id is durable. If a power failure lost the removal, the broker
        # would take a new message with this id for a repetition, and acknowledge it without storing it. This also holds
        # if an earlier PUBREL removed the id, because that removal may not be durable yet.
        durability = Durability.SAFE
        client.buffer.released.update([(packet_key(b"q", session.client_id, packet_id), None) for packet_id in known])
    # Unknown ids are answered too. Otherwise a client that lost its state could not complete the exchange.
    client.answer(PubcompPacket(packet_ids).encode(client.version), durability, count=len(packet_ids))


def end_for_receive_maximum(client: Client) -> None:
    """Close the connection of a client that sent more than the receive maximum allows."""
    client.core.counters.limited["receive_maximum"] += 1
    client.end_because("the client exceeded the receive maximum", ReasonCode.RECEIVE_MAXIMUM_EXCEEDED)


def end_without_room(client: Client, what: str) -> None:
    """Close the connection of a client for whose `what` the broker has no room."""
    client.end_because(why_refused(what), ReasonCode.QUOTA_EXCEEDED)
