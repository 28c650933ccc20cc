"""Hand each packet of one network connection to its handler, in order and when it may be handled.

There are two ways for a PUBLISH: `plain_messages` takes most of them together, and `on_publish` passes each other one to
`checked_messages` or `bundles`. All add messages and their acknowledgements to the buffer of the current turn
(`publishing/append_buffer.py`).

A packet is handled only when the client's rates allow it (`access/rates.py`). One that may expand to many times its size
also waits while storage is behind, which pauses other publishers only after their read.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

from highway.broker.access.authorisation import Undecided
from highway.broker.sessions.recipient import Recipient
from highway.broker.settings import TOPIC_ALIAS_MAXIMUM
from highway.broker.topic_tables import MAX_NAME_BYTES
from highway.broker.turns import TURN_S
from highway.mqtt import (
    PINGRESP,
    AckPacket,
    ConnectPacket,
    DisconnectPacket,
    Packet,
    PingreqPacket,
    PubackPacket,
    PubcompPacket,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    SubscribePacket,
    UnsubscribePacket,
)
from highway.mqtt.publish import MAX_ALIASED_TOPIC_BYTES

from .bundles import is_bundle, on_bundle
from .checked_messages import count_new_topics, on_message
from .connect import on_connect
from .delivery_acks import on_completed, on_pubrec
from .plain_messages import take_columns, take_metered
from .publish_acks import end_for_receive_maximum, end_without_room, on_pubrel
from .registry import Client
from .subscribe import on_subscribe
from .unsubscribe import on_unsubscribe

_USUAL_ALIAS_BYTES = TOPIC_ALIAS_MAXIMUM * MAX_NAME_BYTES


def receive(client: Client, data: bytes) -> None:
    """Handle the packets in `data`, after those that are still unhandled."""
    client.protocol.receive_data(data)
    if client.is_waiting:
        client.link.pause_reading()  # further data stays in the network
    else:
        handle_received(client)


def handle_received(client: Client) -> None:
    """Handle received packets in order, and set `has_more` if some are left when the client's time is used up.

    One read may contain 130,000 of the smallest packets, and other clients must not wait until they are handled.
    """
    protocol, monotonic = client.protocol, client.core.clock.monotonic
    client.has_more, end = False, monotonic() + TURN_S
    is_metered = client.core.settings.is_metered and not client.identity.is_internal
    while protocol.undecoded_bytes:
        if protocol.is_at_plain() and client.session is not None and client.core.storage.fault is None:
            if is_metered:
                take_metered(client)
            else:
                take_columns(client, protocol.read_publishes)
        undecoded_bytes = protocol.undecoded_bytes
        event = protocol.next_event()
        if event is None:
            return
        kind = type(event)
        # A message whose acknowledgement has its offset must get the next one of its log.
        if kind not in _NEED_NO_FLUSH or client.ack_offsets:
            client.buffer.flush()  # this may disconnect the client, if its messages can't be stored
        if client.session is None and kind is not ConnectPacket:
            # The session was taken over, or the client was refused: 3.1.1 [MQTT-3.1.4-5], 5.0 [MQTT-3.1.4-6].
            protocol.receive_eof()
            return
        if is_metered and kind is not ConnectPacket:
            _handle_metered(client, event, undecoded_bytes - protocol.undecoded_bytes)
        else:
            _handle(client, event)
        if client.is_waiting:
            if protocol.undecoded_bytes:
                client.link.pause_reading()
            return
        if monotonic() >= end:
            client.has_more = protocol.undecoded_bytes > 0
            return


def handle_last_packets(client: Client) -> None:
    """Handle all packets that wait for a rate, because the broker stops or gives the client to another node."""
    while client.hurry():
        if client.has_more:
            handle_received(client)


def _handle(client: Client, event: Packet) -> None:
    count = len(event.packet_ids) if isinstance(event, AckPacket) else 1
    client.core.counters.messages_received += count
    try:
        HANDLERS[type(event)](client, client.recipient, event)
    except Undecided as undecided:
        client.core.counters.messages_received -= count  # the packet will be handled and counted again
        undecided.ask(client.wait(partial(_handle, client, event)))


def _handle_metered(client: Client, event: Packet, size: int) -> None:
    """Handle a packet of `size` bytes as soon as the rates allow it."""
    messages = 0
    if isinstance(event, PublishPacket):
        messages = int(not is_bundle(event))  # those of a bundle are counted when they are taken
        size = max(size, len(event.topic_name) + len(event.properties) + len(event.payload))  # with an alias
    if not client.waits_for_rates(partial(_handle_metered, client, event, size), is_message=bool(messages)):
        client.registry.rates.charge(client.rate_key, messages, size)
        _handle(client, event)


def on_publish(client: Client, recipient: Recipient, packet: PublishPacket) -> None:
    """Handle a PUBLISH that isn't plain. [MQTT-3.3.4-1]"""
    if is_bundle(packet):
        if client.window is not None and not client.window.take(1, ()):
            end_for_receive_maximum(client)
        else:
            on_bundle(client, packet, 0, {})
        return
    if len(packet.topic_name) > MAX_ALIASED_TOPIC_BYTES and not _admits_long_topic(client, packet):
        return
    known_topics = client.router.new_topics
    on_message(client, recipient, packet)
    if client.router.new_topics != known_topics:
        count_new_topics(client, client.router.new_topics - known_topics)
        _wait_for_new_topics(client)


def _admits_long_topic(client: Client, packet: PublishPacket) -> bool:
    """Return whether a message with a long topic name, which may have or set an alias, is handled now."""
    publishes = client.protocol.publishes
    assert publishes is not None
    if not client.core.memory_budget.take(client, client.identity.owner, publishes.alias_bytes - _USUAL_ALIAS_BYTES):
        end_without_room(client, "topic aliases of this length")
        return False
    if client.waits_for_storage(partial(_handle, client, packet)):
        client.core.counters.messages_received -= 1  # the packet will be handled and counted again
        return False
    return True


def _wait_for_new_topics(client: Client) -> None:
    """Handle no further packets while a client is above `new_topics`. Without other rates, no packet checks that."""
    if client.session is not None:
        client.waits_for_rates(partial(_wait_for_new_topics, client), is_message=False)


def on_pingreq(client: Client, _: Recipient, _packet: PingreqPacket) -> None:
    """Answer after the acknowledgements of earlier packets, because many clients rely on this order.

    [MQTT-3.12.4-1]
    """
    client.answer(PINGRESP)


def on_disconnect(client: Client, recipient: Recipient, packet: DisconnectPacket) -> None:
    """Close the connection at the client's request.

    This deletes the will: 3.1.1 [MQTT-3.1.2-10], [MQTT-3.14.4-3]. With MQTT 5, it does so only with reason code 0, so
    that the will is published when a client disconnects because of an error: 5.0 [MQTT-3.1.2-10], [MQTT-3.14.4-3].
    """
    if client.has_will and not packet.reason_code:
        client.has_will = False
        client.registry.wills.forget(client.client_id)
    session = recipient.session
    if session.notices.unconfirmed:
        session.notices.connection_ended(is_orderly=True)
    expiry_s = packet.properties.session_expiry_interval if packet.properties else None
    if expiry_s is not None:
        session.set_expiry(expiry_s, client.core.settings.session_expiry_ms)
    client.link.close()
    client.connection_lost()


# Packets whose handlers neither read a log nor depend on what earlier messages store. So the batch need not be appended
# before them.
_NEED_NO_FLUSH = frozenset({PublishPacket, PubackPacket, PubrecPacket, PubrelPacket, PubcompPacket, PingreqPacket})

HANDLERS: dict[type, Callable[[Client, Any, Any], None]] = {  # with its recipient, None before CONNECT
    ConnectPacket: on_connect,
    PublishPacket: on_publish,
    PubackPacket: on_completed,
    PubrecPacket: on_pubrec,
    PubrelPacket: on_pubrel,
    PubcompPacket: on_completed,
    SubscribePacket: on_subscribe,
    UnsubscribePacket: on_unsubscribe,
    PingreqPacket: on_pingreq,
    DisconnectPacket: on_disconnect,
}
