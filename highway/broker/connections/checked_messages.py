"""Check a message that isn't plain, and add it to the batch of the current turn or refuse it."""

from highway.broker.access.authorisation import Right, Rights, is_brokers_own
from highway.broker.extensions.bridge_properties import RESTORING, split_identity
from highway.broker.logs.feed import Route
from highway.broker.publishing.denials import Denial, note_denied
from highway.broker.publishing.dispatcher import check_writable
from highway.broker.publishing.requests import NO_REQUESTS, Requests, requests_of
from highway.broker.sessions.recipient import Recipient
from highway.errors import ProtocolError, StorageError, UnknownSequenceError
from highway.mqtt import V5, PublishPacket, PubrecPacket, ReasonCode
from highway.storage import Durability

from .publish_acks import (
    ACKNOWLEDGEMENTS,
    UNRELEASED,
    acknowledge,
    durability_of,
    end_for_receive_maximum,
    end_without_room,
    queue_answer,
    refuse,
)
from .registry import Client


def on_message(client: Client, recipient: Recipient, packet: PublishPacket) -> None:
    """Check one message, and accept or refuse it. Raises Undecided if a plugin has to be asked first."""
    # Check this first: it may raise Undecided, and then the packet is handled again from the start.
    allowed = recipient.rights is None or _may_publish(client, recipient.rights, packet)
    client.has_published = True
    counters = client.core.counters
    counters.publish_received += 1
    counters.publish_bytes_received += len(packet.payload)
    exactly_once = [packet.packet_id] if packet.qos == 2 else []
    window = client.window
    if packet.qos and window is not None and not window.take(packet.qos == 1, exactly_once):
        end_for_receive_maximum(client)
        return
    if exactly_once and not recipient.session.may_receive(exactly_once):
        end_without_room(client, UNRELEASED)
        return
    try:
        requests = _take_requests(client, packet)
        if packet.qos == 2 and packet.dup and packet.packet_id in recipient.session.received:
            check_writable(client.router.route(packet.topic_name).feed)
            durability = max(durability_of(client.router.route(packet.topic_name)), requests.durability)
            queue_answer(client, PubrecPacket([packet.packet_id]), durability=durability)
            return
        if not allowed:
            _refuse_denied(client, packet)
            return
        if client.bridge and requests.producer == RESTORING:
            requests = requests._replace(producer="")
            retained = client.core.retained.get(packet.topic_name)
            if packet.payload == (b"" if retained is None else retained.payload):  # nothing was lost
                if packet.qos:
                    queue_answer(client, ACKNOWLEDGEMENTS[packet.qos]([packet.packet_id]))
                return
        dispatcher = client.registry.dispatcher
        if not packet.payload and packet.retain and dispatcher.is_stranded(packet.topic_name):
            dispatcher.delete_retained(packet.topic_name)
            if packet.qos:
                queue_answer(client, ACKNOWLEDGEMENTS[packet.qos]([packet.packet_id]), durability=Durability.BALANCED)
            return
        route = dispatcher.route(packet.topic_name, packet.properties)
        if route is None:
            _on_message_without_log(client, recipient, packet)
        else:
            _add_checked(client, recipient, packet, route, requests.by(recipient.session.owner))
    except StorageError as error:
        _refuse_unstored(client, packet, error)
    except ProtocolError as error:
        client.end_because(error, error.reason_code, packet.topic_name)


def _may_publish(client: Client, rights: Rights, packet: PublishPacket) -> bool:
    if packet.topic_name.startswith(b"$fetch/"):
        return client.registry.dispatcher.fetcher.may_fetch(packet, rights)
    return rights.may(Right.PUBLISH, packet.topic_name)


def _take_requests(client: Client, packet: PublishPacket) -> Requests:
    """Return the requests of a message, and remove those that a bridge has added. Raises ProtocolError or StorageError."""
    if not client.bridge:
        requests = requests_of(packet.properties) if packet.properties else NO_REQUESTS
        if requests.durability == Durability.SAFE:
            client.core.peers.check_safe()
        return requests
    # The other properties are the publisher's, and were meant for the first broker.
    packet.properties, identity = split_identity(packet.properties)
    # A bridge forgets what is acknowledged, so the message must be synced, whatever the durability of its log.
    return requests_of(identity)._replace(durability=Durability.SAFE if packet.qos else Durability.FAST)


def _add_checked(client: Client, recipient: Recipient, packet: PublishPacket, route: Route, requests: Requests) -> None:
    """Add a checked message to the batch, and queue its acknowledgement."""
    is_added = client.registry.dispatcher.add(packet, route, recipient, requests)
    assert route.feed is not None
    log = route.feed.log
    durability = max(log.acknowledge_at, requests.durability)
    if not is_added:
        if packet.qos:
            queue_answer(client, ACKNOWLEDGEMENTS[packet.qos]([packet.packet_id]), durability=durability)
        return
    client.router.resolve_early(route)
    with_offset = b""
    if client.ack_offsets and packet.qos:
        answer = ACKNOWLEDGEMENTS[packet.qos]([packet.packet_id])
        if not client.core.peers.may_publish:
            answer.properties.add_user_property("offset", str(log.log_end_offset))
        answer.properties.add_user_property("durability", durability.name)
        with_offset = answer.encode(client.version)
    index = len(client.buffer.batch.payloads) - 1
    acknowledge(
        client,
        index,
        [packet.packet_id.to_bytes(2, "big")] if packet.qos else [],
        {index: packet.packet_id} if packet.qos == 2 else {},
        durability=requests.durability,
        answer=with_offset,
    )
    client.know_topic(route)


def _on_message_without_log(client: Client, recipient: Recipient, packet: PublishPacket) -> None:
    """Handle a PUBLISH that no log stores: answer a `$fetch` request, and refuse any other."""
    topic_name = packet.topic_name
    if topic_name.startswith(b"$fetch/") and _take_fetch(client, recipient, packet):
        return
    note_denied(client.core, Denial.UNMATCHED, topic_name, recipient.name)
    client.note_refusal(Denial.UNMATCHED, topic_name)
    if packet.qos and client.version != V5 and not is_brokers_own(topic_name):
        # The message is not stored, so it must not be acknowledged. MQTT 3.1.1 can only refuse it by closing the
        # connection. 3.1.1 [MQTT-3.3.5-2]
        client.end_because("no topic entry matches", ReasonCode.NOT_AUTHORIZED, topic_name)
    elif packet.qos:
        refuse(client, packet, ReasonCode.NOT_AUTHORIZED)


def _take_fetch(client: Client, recipient: Recipient, packet: PublishPacket) -> bool:
    """Answer and acknowledge a `$fetch` request, with QoS 2 once; return False if it is not valid."""
    session, packet_id, durability = recipient.session, packet.packet_id, Durability.FAST
    if packet.qos < 2 or session.receive(packet_id, packet.topic_name, packet.payload):
        # Earlier messages of this turn can then be fetched, and the id of an earlier QoS 2 message is deleted first.
        client.buffer.flush()
        if not client.registry.dispatcher.fetcher.answer(packet, recipient):
            return False
        if packet.qos == 2 and session.persistent:
            client.core.store([session.received_put(packet_id)])
            durability = Durability.BALANCED
    if packet.qos:
        is_unheard = (
            packet.qos == 1
            and not client.router.matching_filters(client.router.route(packet.topic_name)).has_subscribers
        )
        reason_code = ReasonCode.NO_MATCHING_SUBSCRIBERS if is_unheard else 0
        queue_answer(client, ACKNOWLEDGEMENTS[packet.qos]([packet_id], reason_code), durability=durability)
    return True


def _refuse_denied(client: Client, packet: PublishPacket) -> None:
    """Refuse a publish that the client has no right to. 3.1.1 [MQTT-3.3.5-2]

    MQTT 3.1.1 has no refusal: the message is acknowledged and dropped, or the connection is closed.
    """
    note_denied(client.core, Denial.RULES, packet.topic_name, client.client_id, client.identity.user)
    client.note_refusal(Denial.RULES, packet.topic_name)
    if client.version != V5 and client.core.settings.acl_denied_closes:
        client.end(ReasonCode.NOT_AUTHORIZED)
    elif packet.qos:
        refuse(client, packet, ReasonCode.NOT_AUTHORIZED)


def _refuse_unstored(client: Client, packet: PublishPacket, error: StorageError) -> None:
    """Refuse a message that can't be stored. MQTT 3.1.1 clients are disconnected, because PUBACK can't say that.

    3.1.1 [MQTT-4.8.0-2]
    """
    if client.version != V5 or not packet.qos:
        client.end_unstored(error)
        return
    client.registry.dispatcher.log_refused("publish refused", client.client_id, error)
    client.note_refusal(f"publish refused: {error}")
    code = ReasonCode.QUOTA_EXCEEDED
    if isinstance(error, UnknownSequenceError):  # the broker would refuse another attempt too
        code = ReasonCode.IMPLEMENTATION_SPECIFIC_ERROR
    refuse(client, packet, code)


def count_new_topics(client: Client, count: int) -> None:
    """Count topics that the client has brought into use towards its rate `new_topics`."""
    if not client.identity.is_internal:
        client.registry.rates.charge_topics(client.rate_key, count)
