"""Recognise a SUBSCRIBE that changes nothing.

Most sensors subscribe after each CONNECT, although their session has the subscriptions. Unless a retained message has to
be sent again, the SUBACK is all that follows.
"""

from collections.abc import Iterable
from functools import partial

from highway.broker.core import Core
from highway.broker.logs.feed import Feed
from highway.broker.sessions.reader import SessionReader
from highway.broker.sessions.recipient import ANSWER, Recipient
from highway.errors import StorageError
from highway.mqtt import SubackPacket, SubscribePacket, Subscription as Request
from highway.storage import BALANCED, FAST

from .registry import Client

# Filters of the packet times logs of the session. With more, the check costs about as much as subscribing again.
MAX_CHECKS = 100
_NO_RETAINED_AGAIN = (1, 2)  # values of Retain Handling


def changes_nothing(client: Client, recipient: Recipient, packet: SubscribePacket) -> bool:
    """Return whether all filters of a SUBSCRIBE can be granted without any change to the session."""
    subscriptions = recipient.session.subscriptions
    reader = subscriptions.ordinary
    # After a fault, or during the look-ups of an earlier SUBSCRIBE, a subscription may exist only in memory.
    if client.core.storage.fault is not None or client.withdrawals:
        return False
    if client.unsent_answers or reader.paused or subscriptions.snapshots:
        return False
    if len(packet.subscriptions) * (len(reader.cursors) or 1) > MAX_CHECKS:
        return False
    identifier = 0
    if packet.properties:
        if packet.properties.user_properties:  # they may ask for a replay
            return False
        (identifier,) = packet.properties.subscription_identifiers
    for request in packet.subscriptions:  # noqa: SIM110  `all` would add a third to the time
        if not _is_repeated(recipient, reader, request, identifier):
            return False
    return True


def grant_again(client: Client, recipient: Recipient, packet: SubscribePacket) -> None:
    """Answer a SUBSCRIBE that changes nothing, as soon as the earlier one for its filters is stored."""
    recipient.pause(ANSWER)
    durability = BALANCED if recipient.session.persistent else FAST
    client.core.after(durability, client, partial(_answer, client, packet))


def _answer(client: Client, packet: SubscribePacket, _: StorageError | None) -> None:
    if client.recipient is not None:
        codes = [request.qos for request in packet.subscriptions]
        client.send_suback(packet, SubackPacket(packet.packet_id, codes))


def _is_repeated(recipient: Recipient, reader: SessionReader, request: Request, identifier: int) -> bool:
    name = request.topic_filter
    known = reader.subscriptions.get(name)
    options = request.qos, request.no_local, request.retain_as_published, identifier
    if known is None or options != (known.qos, known.no_local, known.retain_as_published, known.identifier):
        return False
    if known.with_offset or reader.router.exceeded_by(name) or not recipient.may(reader.right, name, selects=True):
        return False
    return request.retain_handling in _NO_RETAINED_AGAIN or not may_have_retained(recipient.core, name, reader.cursors)


def may_have_retained(core: Core, topic_filter: bytes, feeds: Iterable[Feed]) -> bool:
    """Return False if a filter matches no retained message, nor one that its logs have accepted but don't show yet."""
    if core.peers.may_publish or (core.retained and core.retained.may_match(topic_filter)):
        return True
    for feed in feeds:
        for batch in feed.invisible:
            if batch.retained_changes:
                return True
    return False
