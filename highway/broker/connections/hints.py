"""Name the client settings that lose messages, each with its remedy.

MQTT allows these settings, and a client may have chosen them on purpose. So a hint is never a warning or a health
problem. It is an event of the session, and only the first hint of each kind in a run is logged at INFO.
"""

import logging

from highway.broker.delivery.groups.member import Member
from highway.broker.sessions.reader import SessionReader
from highway.broker.sessions.recipient import Recipient
from highway.broker.sessions.session import Session

_MAY_BE_LOST = "the connection ended without DISCONNECT, so messages sent with QoS 0 may be lost: "
_PUBLISHED_WITH_QOS_0 = _MAY_BE_LOST + "publish with QoS 1, or set `min_qos: 1` in their topic entry"
_SUBSCRIBED_WITH_QOS_0 = _MAY_BE_LOST + "subscribe with QoS 1, and set `min_qos: 1` for topics published with QoS 0"
_NO_EXPIRY = (
    "Clean Start is off, but the session still ends with its connection: to get missed messages, also set a Session "
    "Expiry Interval"
)
# The prefixes that have a special meaning in EMQX, each with what to do instead.
_EMQX_PREFIXES = {
    b"$queue/": "to share a topic's messages among workers, subscribe to $share/GROUP/TOPIC",
    b"$exclusive/": "to give each message to only one subscriber, subscribe to $share/GROUP/TOPIC",
    b"$stream/": "to read stored messages, subscribe to $replay/earliest/TOPIC",
    b"$delayed/": "to delay messages, publish on the topic itself, and set `delay` in its topic entry",
}
_FOREIGN_PREFIX = "%s is a prefix of EMQX, and only an ordinary part of the topic here: %s"


def hint_at_lost_qos_0(recipient: Recipient) -> None:
    """Give a hint if a connection that ends without DISCONNECT was sent QoS 0 messages that had been kept for it."""
    session = recipient.session
    for reader in session.subscriptions.readers if session.persistent else ():
        if reader.online is not None and reader.online.has_sent_qos_0:
            _name_remedy(recipient, reader)
            return
    for member in session.subscriptions.groups.values():
        assert isinstance(member, Member)
        if session.persistent and member.online is not None and member.online.has_sent_qos_0:
            _name_remedy(recipient, member)
            return


def _name_remedy(recipient: Recipient, reader: SessionReader) -> None:
    if recipient.bridge.is_highway:
        return  # `min_qos` doesn't apply to it
    has_asked_for_more = all(subscription.qos for subscription in reader.subscriptions.values())
    text = _PUBLISHED_WITH_QOS_0 if has_asked_for_more else _SUBSCRIBED_WITH_QOS_0
    recipient.session.note(_level(recipient.session, _MAY_BE_LOST), text)


def hint_at_missing_expiry(session: Session) -> None:
    """Give the hint for an MQTT 5 client that turns off Clean Start, but sets no Session Expiry Interval."""
    session.note(_level(session, _NO_EXPIRY), _NO_EXPIRY)


def hint_at_foreign_prefix(session: Session, topic: bytes) -> None:
    """Give a hint if a topic name or filter starts with a prefix of another broker."""
    prefix = topic[: topic.find(b"/") + 1]
    if remedy := _EMQX_PREFIXES.get(prefix):
        session.note(_level(session, remedy), _FOREIGN_PREFIX, prefix.decode(), remedy)


def _level(session: Session, kind: str) -> int:
    return logging.INFO if session.core.is_first(kind) else logging.DEBUG
