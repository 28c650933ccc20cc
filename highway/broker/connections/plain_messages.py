"""Take the plain messages of a client: they are decoded together and need no checks. `mqtt/plain_messages.py` defines them.

`take_plain` takes those at the start of a read. `take_columns` takes those that follow another packet, and
`take_metered` those of a client with a rate limit.
"""

from collections.abc import Callable, Collection
from functools import partial
from itertools import compress

from highway.broker.access.authorisation import Right
from highway.broker.devices import is_sign_of_life
from highway.broker.logs.feed import Route
from highway.mqtt import PUBACK, PublishColumns, ReasonCode, ack_bytes
from highway.mqtt.publish import topic_name_in
from highway.storage import FLAG_QOS_MASK, FLAG_RETAIN

from .delivery_acks import take_puback
from .publish_acks import UNRELEASED, acknowledge, end_for_receive_maximum, end_without_room
from .registry import Client

_PUBLISH = Right.PUBLISH  # attributes of an enum are slow


def take_plain(client: Client, data: bytes) -> int:
    """Add the plain messages at the start of `data` to the batch; return the position after them.

    Call this only if no earlier bytes are unhandled. Most reads from most devices contain one such message or one
    PUBACK, and nothing else.
    """
    if len(data) == 4 and data.startswith(PUBACK):
        return take_puback(client, data[2] << 8 | data[3])
    publishes = client.protocol.publishes
    assert publishes is not None
    if not publishes.known_topics and data < PUBACK:
        _know_first_topic(client, data)
    single = publishes.read_single(data)
    if single is None:
        return take_columns(client, partial(publishes.read_plain, data, 0))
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


def _take_single(client: Client, route: Route, packet_id: bytes, payload: bytes) -> None:
    """Accept one plain QoS 1 message, in half the time of `take_columns`."""
    puback = PUBACK + packet_id
    if client.window is not None:
        if not client.window.take(1, ()):
            end_for_receive_maximum(client)
            return
        if not client.router.matching_filters(route).has_subscribers:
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


def take_metered(client: Client) -> None:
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

    take_columns(client, read)


def take_columns(client: Client, read: Callable[[PublishColumns, list[bytes]], int]) -> int:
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
            end_without_room(client, UNRELEASED)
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
    acknowledge(client, begin, packet_ids, exactly_once)
    return position


def _note_devices(client: Client, routes: Collection[Route]) -> None:
    """Note plain messages in the list of devices, and leave out the next ones on their topics for a moment."""
    core, devices = client.core, client.core.devices
    if not devices.just_noted:
        core.scheduler.call_later(devices.resolution_s, devices.just_noted.clear)
    devices.just_noted.update(routes)
    devices.note_messages(routes, client.client_id, core.clock.now_ms(), client.identity.owner)
