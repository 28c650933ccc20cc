"""Attach a session to a connection, and detach it when the connection has ended."""

from highway.broker.core import Puts
from highway.broker.delivery.groups.group import Member
from highway.broker.logs.next_messages import go_live_if_nothing_waits
from highway.broker.logs.subscription import MANY_SUBSCRIPTIONS
from highway.broker.sessions.online_reader import OnlineReader
from highway.broker.sessions.reader import SessionReader
from highway.broker.sessions.recipient import Recipient
from highway.mqtt import V5


def attach(recipient: Recipient, now_ms: int) -> None:
    """Let a connection get the messages of its session, as soon as its pause for the CONNACK has ended."""
    session = recipient.session
    session.connection = recipient
    session.version = recipient.version
    session.since_ms = now_ms
    if session.notices.gaps and recipient.version != V5:
        session.notices.drop(session.notices.gaps)  # they are user properties, which only MQTT 5 has
    subscriptions = session.subscriptions
    subscriptions.enter_logs()
    for reader in subscriptions.readers:
        attach_reader(reader, recipient)
    for member in subscriptions.groups.values():
        assert isinstance(member, Member)
        member.group.came_online(member, recipient)


def attach_reader(reader: SessionReader, recipient: Recipient) -> None:
    """Let a reader continue at its positions."""
    reader.online = OnlineReader(reader, recipient)
    router = reader.router
    for subscription in reader.subscriptions.values():
        router.filters[subscription.topic_filter].set(reader, subscription, is_online=not subscription.is_paused)
    # Most sensors have missed nothing, and need no turn to find that out.
    is_small = len(reader.subscriptions) * len(reader.cursors) <= MANY_SUBSCRIPTIONS
    needs_turn = not is_small or reader.source or reader.paused or reader.offsets.postponed or recipient.inflight.resend
    for feed, cursor in reader.cursors.items():
        if needs_turn or not go_live_if_nothing_waits(cursor, router):
            reader.place(feed, cursor.next_offset)
    if reader.paused:
        recipient.recheck()  # the client may have its rights again


def detach(recipient: Recipient, now_ms: int) -> Puts:
    """Stop all deliveries to a connection that has ended; return the changes to store."""
    session = recipient.session
    subscriptions = session.subscriptions
    session.connection = None
    for reader in subscriptions.readers:
        _detach_reader(reader)
    for member in subscriptions.groups.values():
        assert isinstance(member, Member)
        member.group.went_offline(member)
    session.disconnected(now_ms)
    recipient.close()
    if not session.persistent:
        return []
    puts = [session.put(), *session.progress_puts()]
    for member in subscriptions.groups.values():
        puts += member.suspend_puts()
    return puts


def _detach_reader(reader: SessionReader) -> None:
    reader.online = None
    filters = reader.router.filters
    for subscription in reader.subscriptions.values():
        filters[subscription.topic_filter].set(reader, subscription, is_online=False)
    for feed, cursor in reader.cursors.items():
        cursor.suspend()
        feed.cursors.discard(cursor)
