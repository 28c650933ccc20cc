"""Handle the packets of one network connection.

There are two ways for a PUBLISH. Plain messages (`mqtt/plain.py` defines them) are decoded together and need no
checks. `take_plain` handles those at the start of a read, and `handle_received` those that follow another packet, or
whose client has a rate limit. `on_publish` checks any other PUBLISH. Both ways add messages and their acknowledgements
to the buffer of the current turn (`publishing/append_buffer.py`). Every other packet has a handler.

A packet is handled only when the client's rates allow it (`access/rates.py`). One that may expand to many times its size
also waits while storage is behind, which pauses other publishers only after their read.
"""

import logging
from collections.abc import Callable, Collection
from functools import partial
from itertools import compress
from typing import Any

from highway.broker.access.authorisation import Right, Rights, Undecided, is_brokers_own
from highway.broker.core import Puts, serve
from highway.broker.devices import is_sign_of_life
from highway.broker.extensions.bridging import RESTORING, split_identity
from highway.broker.extensions.bundle import BUNDLE_TOPIC, Bundle, BundleTooLargeError, decode_bundle
from highway.broker.holdings import why_refused
from highway.broker.logs.feed import Route
from highway.broker.publishing.denials import Denial, note_denied, note_refused_in_bundle
from highway.broker.publishing.dispatcher import check_writable
from highway.broker.publishing.requests import NO_REQUESTS, Requests, requests_of
from highway.broker.scheduling import TURN_S
from highway.broker.sessions.inflight import RELEASED, SENT_1
from highway.broker.sessions.recipient import Recipient
from highway.broker.sessions.stored import packet_key
from highway.broker.settings import TOPIC_ALIAS_MAXIMUM
from highway.broker.topic_tables import MAX_NAME_BYTES
from highway.errors import ProtocolError, StorageError, UnknownSequenceError
from highway.log_lines import about
from highway.mqtt import (
    PINGRESP,
    PUBACK,
    PUBREC,
    V5,
    AckPacket,
    ConnectPacket,
    DisconnectPacket,
    Packet,
    PingreqPacket,
    PubackPacket,
    PubcompPacket,
    PublishColumns,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    ReasonCode,
    SubscribePacket,
    UnsubscribePacket,
    ack_bytes,
)
from highway.mqtt.publish import MAX_ALIASED_TOPIC_BYTES, topic_name_in
from highway.storage import FLAG_QOS_MASK, FLAG_RETAIN, Durability

from .connecting import on_connect
from .registry import Client
from .subscribing import on_subscribe
from .unsubscribing import on_unsubscribe

logger = logging.getLogger("highway.broker")

_PUBLISH = Right.PUBLISH  # attributes of an enum are slow
_ACKNOWLEDGEMENTS: dict[int, type[AckPacket]] = {1: PubackPacket, 2: PubrecPacket}  # by QoS
_USUAL_ALIAS_BYTES = TOPIC_ALIAS_MAXIMUM * MAX_NAME_BYTES
_TURN_NEW_TOPICS = 100  # of a bundle in one turn, 40 us each
_UNRELEASED = "more QoS 2 messages without PUBREL"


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
                _take_metered(client)
            else:
                _take_plain(client, protocol.read_publishes)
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
        messages = int(not _is_bundle(event))  # those of a bundle are counted when they are taken
        size = max(size, len(event.topic_name) + len(event.properties) + len(event.payload))  # with an alias
    if not client.waits_for_rates(partial(_handle_metered, client, event, size), is_message=bool(messages)):
        client.registry.rates.charge(client.rate_key, messages, size)
        _handle(client, event)


def _take_metered(client: Client) -> None:
    """Take as many of the next plain messages as the rates allow."""
    protocol, rates, batch = client.protocol, client.registry.rates, client.buffer.batch
    count, size = rates.allowance(client.rate_key)
    if count <= 0 or size <= 0:
        return
    undecoded_bytes, begin = protocol.undecoded_bytes, len(batch.payloads)

    def read(columns: PublishColumns, packet_ids: list[bytes]) -> int:
        position = protocol.read_few_publishes(count, size, columns, packet_ids)
        payloads = batch.payloads[begin:]
        expanded = sum(len(route.topic_name) for route in batch.routes[begin:]) + sum(map(len, payloads))
        rates.charge(client.rate_key, len(payloads), max(expanded, undecoded_bytes - protocol.undecoded_bytes))
        return position

    _take_plain(client, read)


def take_plain(client: Client, data: bytes) -> int:
    """Add the plain messages at the start of `data` to the batch; return the position after them.

    Call this only if no earlier bytes are unhandled. Most reads from most devices contain one such message or one
    PUBACK, and nothing else.
    """
    if len(data) == 4 and data.startswith(PUBACK):
        return _take_puback(client, data[2] << 8 | data[3])
    publishes = client.protocol.publishes
    assert publishes is not None
    if not publishes.known_topics and data < PUBACK:
        _know_first_topic(client, data)
    single = publishes.read_single(data)
    if single is None:
        return _take_plain(client, partial(publishes.read_plain, data, 0))
    _take_single(client, *single)
    return len(data)


def _know_first_topic(client: Client, data: bytes) -> None:
    """Let the first message of a connection be plain if only the client's right to its topic has to be checked.

    It is the only message of most sensors, and earlier ones have brought the topic through all other checks.
    """
    recipient, route = client.recipient, client.router.checked_route(topic_name_in(data))
    if recipient is None or route is None:
        return
    if recipient.rights is None or recipient.rights.verdict(_PUBLISH, route.topic_name):
        client.know_topic(route)


def _take_puback(client: Client, packet_id: int) -> int:
    """Handle a PUBACK, and return its size; 0 if it breaks a rule, which the full check of packets then names."""
    recipient = client.recipient
    if not packet_id or recipient is None or not recipient.inflight.complete((packet_id,)):
        return 0
    client.core.counters.messages_received += 1
    recipient.acknowledged()
    return 4


def _take_single(client: Client, route: Route, packet_id: bytes, payload: bytes) -> None:
    """Accept one plain QoS 1 message, in half the time of `_take_plain`."""
    puback = PUBACK + packet_id
    if client.window is not None:
        if not client.window.take(1, ()):
            end_for_receive_maximum(client)
            return
        if not client.router.audience(route).has_subscribers:
            puback = ack_bytes([packet_id], reason_code=ReasonCode.NO_MATCHING_SUBSCRIBERS)
    client.buffer.batch.append(route, 1, b"", payload)
    client.buffer.answer(client, puback, 1, pubacks=1)
    client.has_published = True
    core = client.core
    if route not in core.devices.just_noted:
        _note_devices(client, (route,))
    counters = core.counters
    counters.messages_received += 1
    counters.publish_received += 1
    counters.publish_bytes_received += len(payload)
    counters.control_sent += 1


def _take_plain(client: Client, read: Callable[[PublishColumns, list[bytes]], int]) -> int:
    """Let `read` add plain messages to the batch, and queue their acknowledgements; return the position after them."""
    batch, counters, window = client.buffer.batch, client.core.counters, client.window
    begin = len(batch.payloads)
    packet_ids: list[bytes] = []
    position = read(batch, packet_ids)
    if len(batch.payloads) == begin:
        return position
    flags, payloads = batch.flags[begin:], batch.payloads[begin:]
    exactly_once: dict[int, int] = {}  # packet ids of the QoS 2 messages, by index
    if max(flags) > 1:
        unused = iter(packet_ids)
        for index, flag in enumerate(flags, begin):
            packet_id = next(unused) if flag & FLAG_QOS_MASK else b""
            if flag & FLAG_QOS_MASK == 2:
                exactly_once[index] = int.from_bytes(packet_id, "big")
            if flag & FLAG_RETAIN:
                batch.retained_by[index] = client.client_id
        if exactly_once and client.session is not None and not client.session.may_receive(exactly_once.values()):
            client.buffer.batch = batch.select(range(begin))
            _end_without_room(client, _UNRELEASED)
            return position
    if window is not None and packet_ids:
        pubacks = len(packet_ids) - len(exactly_once)
        if not window.take(pubacks, exactly_once.values()):
            client.buffer.batch = batch.select(range(begin))
            end_for_receive_maximum(client)
            return position
    client.has_published = True
    routes, just_noted = batch.routes[begin:], client.core.devices.just_noted
    if not just_noted.issuperset(routes):
        if not all(payloads):
            routes = list(compress(routes, map(is_sign_of_life, flags, payloads)))
        if unnoted := set(routes) - just_noted:
            _note_devices(client, unnoted)
    count = len(payloads)
    counters.messages_received += count
    counters.publish_received += count
    counters.publish_bytes_received += sum(map(len, payloads))
    _acknowledge(client, begin, packet_ids, exactly_once)
    return position


def _note_devices(client: Client, routes: Collection[Route]) -> None:
    """Note plain messages in the list of devices, and leave out the next ones on their topics for a moment."""
    core, devices = client.core, client.core.devices
    if not devices.just_noted:
        core.scheduler.call_later(devices.resolution_s, devices.just_noted.clear)
    devices.just_noted.update(routes)
    devices.note_messages(routes, client.client_id, core.clock.now_ms(), client.identity.owner)


def on_publish(client: Client, recipient: Recipient, packet: PublishPacket) -> None:
    """Handle a PUBLISH that isn't plain. [MQTT-3.3.4-1]"""
    if _is_bundle(packet):
        if client.window is not None and not client.window.take(1, ()):
            end_for_receive_maximum(client)
        else:
            _on_bundle(client, packet, 0, {})
        return
    if len(packet.topic_name) > MAX_ALIASED_TOPIC_BYTES and not _admits_long_topic(client, packet):
        return
    known_topics = client.router.new_topics
    _on_message(client, recipient, packet)
    if client.router.new_topics != known_topics:
        _count_new_topics(client, client.router.new_topics - known_topics)
        _wait_for_new_topics(client)


def _admits_long_topic(client: Client, packet: PublishPacket) -> bool:
    """Return whether a message with a long topic name, which may have or set an alias, is handled now."""
    publishes = client.protocol.publishes
    assert publishes is not None
    if not client.core.holdings.take(client, client.identity.owner, publishes.alias_bytes - _USUAL_ALIAS_BYTES):
        _end_without_room(client, "topic aliases of this length")
        return False
    if client.waits_for_storage(partial(_handle, client, packet)):
        client.core.counters.messages_received -= 1  # the packet will be handled and counted again
        return False
    return True


def _end_without_room(client: Client, what: str) -> None:
    client.end_because(why_refused(what), ReasonCode.QUOTA_EXCEEDED)


def _is_bundle(packet: PublishPacket) -> bool:
    return packet.topic_name == BUNDLE_TOPIC and packet.qos == 1


def _count_new_topics(client: Client, count: int) -> None:
    if not client.identity.is_internal:
        client.registry.rates.charge_topics(client.rate_key, count)


def _wait_for_new_topics(client: Client) -> None:
    """Handle no further packets while a client is above `new_topics`. Without other rates, no packet checks that."""
    if client.session is not None:
        client.waits_for_rates(partial(_wait_for_new_topics, client), is_message=False)


def _on_message(client: Client, recipient: Recipient, packet: PublishPacket) -> None:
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
        _end_without_room(client, _UNRELEASED)
        return
    try:
        requests = _take_requests(client, packet)
        if packet.qos == 2 and packet.dup and packet.packet_id in recipient.session.received:
            check_writable(client.router.route(packet.topic_name).feed)
            durability = max(_durability_of(client.router.route(packet.topic_name)), requests.durability)
            _answer(client, PubrecPacket([packet.packet_id]), durability=durability)
            return
        if not allowed:
            _refuse_denied(client, packet)
            return
        if client.bridge and requests.producer == RESTORING:
            requests = requests._replace(producer="")
            retained = client.core.retained.get(packet.topic_name)
            if packet.payload == (b"" if retained is None else retained.payload):  # nothing was lost
                if packet.qos:
                    _answer(client, _ACKNOWLEDGEMENTS[packet.qos]([packet.packet_id]))
                return
        dispatcher = client.registry.dispatcher
        if not packet.payload and packet.retain and dispatcher.is_stranded(packet.topic_name):
            dispatcher.delete_retained(packet.topic_name)
            if packet.qos:
                _answer(client, _ACKNOWLEDGEMENTS[packet.qos]([packet.packet_id]), durability=Durability.BALANCED)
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
            _answer(client, _ACKNOWLEDGEMENTS[packet.qos]([packet.packet_id]), durability=durability)
        return
    client.router.resolve_early(route)
    with_offset = b""
    if client.ack_offsets and packet.qos:
        answer = _ACKNOWLEDGEMENTS[packet.qos]([packet.packet_id])
        if not client.core.peers.may_publish:
            answer.properties.add_user_property("offset", str(log.log_end_offset))
        answer.properties.add_user_property("durability", durability.name)
        with_offset = answer.encode(client.version)
    index = len(client.buffer.batch.payloads) - 1
    _acknowledge(
        client,
        index,
        [packet.packet_id.to_bytes(2, "big")] if packet.qos else [],
        {index: packet.packet_id} if packet.qos == 2 else {},
        durability=requests.durability,
        answer=with_offset,
    )
    client.know_topic(route)


def _acknowledge(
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
            durability = max(durability, _durability_of(route))
        elif session.persistent:
            put = session.received_put(packet_id)
            buffer.released.pop(put[0], None)  # the new value replaces that of the earlier message
            buffer.put(route.feed, [put])
    if repeated:
        buffer.batch = batch.select([index for index in range(len(batch.payloads)) if index not in repeated])
    return count - len(repeated), durability


def _acknowledgements(client: Client, begin: int, packet_ids: list[bytes], exactly_once: dict[int, int]) -> bytes:
    """Return the PUBACKs and PUBRECs for `_acknowledge`. In MQTT 5, a PUBACK says whether the topic has subscribers."""
    if len(exactly_once) == len(packet_ids):
        return ack_bytes(packet_ids, PUBREC)
    batch, router = client.buffer.batch, client.router
    audiences = router.audiences(batch.routes[begin:]) if client.version == V5 else None
    found = {audience.has_subscribers for audience in audiences or ()}
    if len(found) < 2 and not exactly_once:
        return ack_bytes(packet_ids, reason_code=ReasonCode.NO_MATCHING_SUBSCRIBERS if found == {False} else 0)
    acks = []
    numbered = [index for index in range(begin, len(batch.flags)) if batch.flags[index] & FLAG_QOS_MASK]
    for index, packet_id in zip(numbered, packet_ids, strict=True):
        if index in exactly_once:
            acks.append(ack_bytes([packet_id], PUBREC))
        elif found and not router.audience(batch.routes[index]).has_subscribers:
            acks.append(ack_bytes([packet_id], reason_code=ReasonCode.NO_MATCHING_SUBSCRIBERS))
        else:
            acks.append(ack_bytes([packet_id]))
    return b"".join(acks)


def _durability_of(route: Route) -> Durability:
    """Return the durability that the acknowledgement of a repeated message must wait for."""
    return Durability.FAST if route.feed is None else route.feed.log.settings.durability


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
        _refuse(client, packet, ReasonCode.NOT_AUTHORIZED)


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
            packet.qos == 1 and not client.router.audience(client.router.route(packet.topic_name)).has_subscribers
        )
        reason_code = ReasonCode.NO_MATCHING_SUBSCRIBERS if is_unheard else 0
        _answer(client, _ACKNOWLEDGEMENTS[packet.qos]([packet_id], reason_code), durability=durability)
    return True


def _on_bundle(client: Client, packet: PublishPacket, start: int, refused: dict[int, int]) -> None:
    """Store the messages of a bundle from the index `start` on, in parts if a turn or the rates don't allow all.

    `refused` has the reason codes of earlier parts. A bundle that waits is decoded again, so that it takes no more memory
    than its packet.
    """
    recipient, again = client.recipient, partial(_on_bundle, client, packet, start, refused)
    if recipient is None or client.waits_for_storage(again) or client.waits_for_rates(again):
        return
    rates, known_topics = client.registry.rates, client.router.new_topics
    try:
        whole = decode_bundle(packet.payload)
        requests = requests_of(packet.properties).by(recipient.session.owner)
        if not requests.producer:
            raise ProtocolError("a bundle needs a producer", ReasonCode.PAYLOAD_FORMAT_INVALID)
        count = len(whole.payloads)
        allowed = whole.topic_names[start : min(count, start + max(1, rates.allowance(client.rate_key)[0]))]
        end = start + client.router.count_with_few_new(allowed, _TURN_NEW_TOPICS)
        bundle = whole if end - start == count else whole.select(range(start, end))
        stored, _, newly_refused = client.registry.dispatcher.publish_bundle(bundle, recipient, requests)
    except ProtocolError as error:
        logger.warning("publish refused: %s", error.detail, extra=about(client=client.client_id, topic=BUNDLE_TOPIC))
        client.core.counters.limited["max_packet"] += isinstance(error, BundleTooLargeError)
        client.note_refusal(f"publish refused: {error.detail}", BUNDLE_TOPIC)
        rates.charge(client.rate_key, 1, 0)
        _answer(client, PubackPacket([packet.packet_id], error.reason_code))
        return
    except StorageError as error:
        client.end_unstored(error)  # a later bundle must not be stored before this one
        return
    except Undecided as undecided:
        undecided.ask(client.wait(again))
        return
    finally:
        _count_new_topics(client, client.router.new_topics - known_topics)
    counters = client.core.counters
    client.has_published = True
    counters.publish_received += len(bundle.payloads)
    counters.publish_bytes_received += sum(map(len, bundle.payloads))
    if client.core.settings.is_metered:
        counted = 0 if start else len(packet.payload)
        # Repeated messages don't count, or a bundle that is resent after a time-out would never get further.
        taken = max(end == count, stored + len(newly_refused))
        rates.charge(client.rate_key, taken, max(0, bundle.size * taken // len(bundle.payloads) - counted))
    if newly_refused:
        note_refused_in_bundle(bundle, newly_refused, recipient)
    if end < count:
        client.buffer.end_unless_stored(client, stored)
        if client.session is not None:
            rest = partial(_on_bundle, client, packet, end, refused | newly_refused)
            client.core.scheduler.call_soon(serve, client, client.wait(rest))
    else:
        _answer_bundle(client, packet, whole, stored, refused | newly_refused)


def _answer_bundle(client: Client, packet: PublishPacket, bundle: Bundle, stored: int, refused: dict[int, int]) -> None:
    """Acknowledge a bundle when its last `stored` messages are synced, and name those that are refused."""
    # One code stands for all. Those after which the bridge tries them again come first.
    correctable = {ReasonCode.NOT_AUTHORIZED, ReasonCode.QUOTA_EXCEEDED}.intersection(refused.values())
    code = min(correctable, default=next(iter(refused.values()), 0))
    answer = PubackPacket([packet.packet_id], code)
    if refused:
        sequence, reason_code = next(iter(refused.items()))
        reason = ReasonCode(reason_code).name.lower().replace("_", " ")
        client.note_refusal(f"publish refused: {reason}", bundle.topic_names[bundle.sequences.index(sequence)])
        answer.properties.add_user_property("refused", ",".join(map(str, refused)))
    _answer(client, answer, stored, Durability.SAFE)  # also for repetitions, which may not be synced yet


def _may_publish(client: Client, rights: Rights, packet: PublishPacket) -> bool:
    if packet.topic_name.startswith(b"$fetch/"):
        return client.registry.dispatcher.fetcher.may_fetch(packet, rights)
    return rights.may(Right.PUBLISH, packet.topic_name)


def _answer(client: Client, answer: AckPacket, stored: int = 0, durability: Durability = Durability.FAST) -> None:
    """Send PUBACK or PUBREC when the last `stored` messages are durable."""
    if answer.reason_code >= 0x80 and client.window is not None:
        client.window.released(answer.packet_ids)
    client.core.counters.control_sent += 1
    pubacks = int(isinstance(answer, PubackPacket))
    client.buffer.answer(client, answer.encode(client.version), stored, durability, pubacks=pubacks)


def _refuse_denied(client: Client, packet: PublishPacket) -> None:
    """Refuse a publish that the client has no right to. 3.1.1 [MQTT-3.3.5-2]

    MQTT 3.1.1 has no refusal: the message is acknowledged and dropped, or the connection is closed.
    """
    note_denied(client.core, Denial.RULES, packet.topic_name, client.client_id, client.identity.user)
    client.note_refusal(Denial.RULES, packet.topic_name)
    if client.version != V5 and client.core.settings.acl_denied_closes:
        client.end(ReasonCode.NOT_AUTHORIZED)
    elif packet.qos:
        _refuse(client, packet, ReasonCode.NOT_AUTHORIZED)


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
    _refuse(client, packet, code)


def _refuse(client: Client, packet: PublishPacket, reason_code: int) -> None:
    """Answer a QoS 1 or 2 message that isn't accepted. In MQTT 3.1.1, the client takes it for accepted."""
    assert client.session is not None
    if packet.qos == 2:  # a device that lost its state may have used the packet id before
        client.session.forget_received(packet.packet_id)
    _answer(client, _ACKNOWLEDGEMENTS[packet.qos]([packet.packet_id], reason_code))


def end_for_receive_maximum(client: Client) -> None:
    """Close the connection of a client that sent more than the receive maximum allows."""
    client.core.counters.limited["receive_maximum"] += 1
    client.end_because("the client exceeded the receive maximum", ReasonCode.RECEIVE_MAXIMUM_EXCEEDED)


def on_pubrel(client: Client, recipient: Recipient, packet: PubrelPacket) -> None:
    """Forget the packet ids of QoS 2 messages, and answer with PUBCOMP.

    3.1.1 [MQTT-4.3.3-2]; 5.0 [MQTT-4.3.3-11], [MQTT-4.3.3-12]
    """
    session, packet_ids = recipient.session, packet.packet_ids
    if client.window is not None:
        client.window.released(packet_ids)
    known = [packet_id for packet_id in packet_ids if session.received.pop(packet_id, None) is not None]
    if session in client.core.holdings:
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
