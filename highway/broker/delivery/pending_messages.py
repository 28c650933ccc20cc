"""Send what waits for a client: unacknowledged messages first, then missed messages, then retained messages.

Nothing here blocks. Sending stops when the receive window is full, the socket is congested, a read from disk is needed,
or the session's share of this turn is used. An acknowledgement, a drained socket, a finished read or the next turn
continues it.
"""

from highway.broker.arrival_order import LAST
from highway.broker.logs.loader import release_reads
from highway.broker.logs.subscription import UNDECIDED
from highway.broker.sessions.online_reader import online_part
from highway.broker.sessions.recipient import Recipient
from highway.broker.sessions.retained_snapshot import RetainedSnapshot
from highway.storage import Durability

from .groups.group import Group
from .missed_messages import Turn
from .outlet import Outlet, send_message
from .paused_subscriptions import settle_rights
from .redelivery import resend_unacknowledged

# Retained messages that are examined for one session in one turn. Those that the client can't get take time, but no
# bytes.
TURN_RETAINED = 512


def deliver_pending(target: Recipient | Group) -> bool:
    """Send what a session or group can get now; return True if more can be sent in the next turn."""
    loaded, has_more = target.loaded, False
    try:
        has_more = _send_what_can_go(target) if isinstance(target, Recipient) else target.deliver_pending()
    finally:
        if loaded:
            release_reads(target, loaded, keeps_unused=has_more)
    return has_more


def _send_what_can_go(recipient: Recipient) -> bool:
    if recipient.lost_rights is not None:
        settle_rights(recipient)
    if recipient.paused:
        return False
    if recipient.inflight.resend:
        if not resend_unacknowledged(recipient):
            return False
        recipient.wake_all()  # its groups may give it new messages from now on
    session = recipient.session
    if session.notices.messages:
        outlet = Outlet(recipient)
        outlet.add_notices()
        outlet.flush()
    snapshot = session.subscriptions.next_snapshot() if session.subscriptions.snapshots else None
    if snapshot is None:
        has_more = _catch_up(recipient, None)
        # Retained messages may have waited for what was just sent.
        return has_more or bool(session.subscriptions.snapshots and session.subscriptions.next_snapshot())
    has_more = not _is_due(recipient, snapshot) and _catch_up(recipient, snapshot)
    return _send_snapshots(recipient) if _is_due(recipient, snapshot) else has_more


def _catch_up(recipient: Recipient, snapshot: RetainedSnapshot | None) -> bool:
    """Give each reader that is due a turn, up to the retained messages that wait; return True if more can be sent."""
    core, due, stalled = recipient.core, recipient.due, recipient.stalled
    for count, online in enumerate(list(due)):
        if recipient.paused:
            return False
        if count and core.clock.monotonic() >= core.deliveries.turn_ends:
            return True
        before = LAST
        # Commit times of other nodes may be ahead, so that the order alone doesn't bring the reader far enough.
        if snapshot is not None and not online.reader.source and online.behind.first_order() < snapshot.order:
            before = snapshot.order
        del due[online]
        stalled[online] = None  # unless the turn wakes the connection
        has_more = Turn(online).run(before)
        if not online.behind:
            online.end_turns()
        elif has_more or before <= online.behind.first_order() < LAST:
            recipient.wake()
    return bool(due) and not recipient.paused


def _is_due(recipient: Recipient, snapshot: RetainedSnapshot) -> bool:
    return snapshot.is_due(recipient.session.subscriptions.ordinary, recipient.stopped_logs)


def _send_snapshots(recipient: Recipient) -> bool:
    """Send the retained messages that are due; return True if more can be sent in the next turn."""
    core, subscriptions, left = recipient.core, recipient.session.subscriptions, TURN_RETAINED
    while (snapshot := subscriptions.next_snapshot()) and _is_due(recipient, snapshot):
        # A retained message with QoS 0 would be lost if the connection ended while it waits behind other packets.
        if recipient.paused or not recipient.inflight.has_room or recipient.has_queued_packets:
            return False
        # A search that finds nothing may take as long as hundreds of messages.
        if not left or (left < TURN_RETAINED and core.clock.monotonic() >= core.deliveries.turn_ends):
            return True
        left -= 1
        if not _send_retained(recipient, snapshot):
            return False
    if recipient.due or recipient.stalled:
        recipient.wake()
    return False


def _send_retained(recipient: Recipient, snapshot: RetainedSnapshot) -> bool:
    """Send the next retained message for a new subscription, with its current value.

    Returns False if the decision about the client's right to it is pending.
    """
    message = snapshot.next(recipient.core.retained, recipient.session.subscriptions.ordinary)
    if message is None:
        if snapshot.is_complete:
            _end_snapshot(recipient, snapshot)
        return True
    # They need the right of an ordinary subscription, even if a replay has replaced that.
    online = online_part(recipient.session.subscriptions.ordinary)
    options = online.decide_options(message.topic_name, [snapshot.subscription])
    if options is UNDECIDED:
        return False
    if options.qos >= 0 and not send_message(recipient, message, snapshot.options):
        return False
    snapshot.advance()
    return True


def _end_snapshot(recipient: Recipient, snapshot: RetainedSnapshot) -> None:
    """Forget a snapshot whose messages were all sent. Those that the client hasn't acknowledged are stored."""
    session, name = recipient.session, snapshot.subscription.name
    del session.subscriptions.snapshots[name]
    if session.persistent:
        puts = [*recipient.inflight.puts(with_logged=False), *session.subscriptions.puts([name])]
        recipient.core.store(puts, Durability.FAST)
