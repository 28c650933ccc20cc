"""Pause the subscriptions that a client has lost the right to, and resume those that it has the right to again.

An access rule may be wrong for a minute, or a plugin may fail. This must not cost a session its messages:

    a message is denied    `plan_of` finds that the client may not subscribe to the filter any more. The message waits in
                           the log, and the subscription is added to `Recipient.lost_rights`
    the next delivery      the position of the subscription in each log is stored, and the router does not know it any
                           more. The other subscriptions of the reader continue
    the rights change      the reader moves back to that position. Messages that the other subscriptions already got are
                           not sent to them again (`Subscription.since`)

It is a different case if a rule denies only some topics of a subscription: the client may subscribe to `a/#`, but not
read `a/secret`. Such messages are skipped for good, counted and logged (`Recipient.skip`).
"""

from highway.broker.access.authorisation import Rights
from highway.broker.sessions.online_reader import online_part
from highway.broker.sessions.recipient import Recipient

from .resending import resend_withheld


def change_rights(recipient: Recipient, rights: Rights | None) -> None:
    """Apply other rights to a connection."""
    subscriptions = recipient.session.subscriptions
    recipient.use_rights(rights)
    for reader in (*subscriptions.readers, *subscriptions.groups.values()):
        reader.changed()
    resend_withheld(recipient)
    recipient.recheck()
    if subscriptions.ordinary.paused:
        # Resume at once. Otherwise an overlapping subscription may get a live message, and the resumed one gets it again.
        settle_rights(recipient)


def settle_rights(recipient: Recipient) -> None:
    """Pause the subscriptions in `lost_rights`, and resume all that are allowed again."""
    lost, recipient.lost_rights = recipient.lost_rights, None
    session, subscriptions = recipient.session, recipient.session.subscriptions
    changed: dict[bytes, None] = {}
    for name in lost or ():
        reader = subscriptions.reader_of(name)
        if reader is None or reader.online is None:
            continue
        subscription = reader.subscriptions[name]
        if not subscription.is_paused and not online_part(reader).has_right(subscription):
            reader.pause(subscription)
            changed[name] = None
    for reader in subscriptions.readers:
        for subscription in list(reader.paused):
            if online_part(reader).has_right(subscription):
                subscriptions.place_missing()
                changed.update(dict.fromkeys(reader.resume(subscription)))
    if changed and session.persistent:
        # After a crash, a subscription gets no message below its start again, unless it is stored as in flight.
        progress = session.progress_puts()
        recipient.core.store([*subscriptions.puts(changed), *progress])
