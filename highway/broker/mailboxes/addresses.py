"""Whose mailbox a topic belongs to. That isn't stored: it follows from the topic and the current topic entries."""

from collections.abc import Iterator
from typing import NamedTuple

from highway.broker.logs.topic_logs import Logs
from highway.broker.sessions.session import Session
from highway.broker.settings import BrokerSettings, MailboxPattern
from highway.mqtt.topics import intersection, matches, split_levels


class Address(NamedTuple):
    """The name of a mailbox's device."""

    is_user: bool  # otherwise `name` is a client id
    name: bytes

    def __str__(self) -> str:
        return f"{'user' if self.is_user else 'client id'} {self.name.decode()!r}"


NOBODY = Address(is_user=False, name=b"")  # has the commands whose topics have lost their `mailbox`


class Names(NamedTuple):
    """The two addresses that a client has. The id lacks any topic prefix, and a missing name is empty."""

    client_id: bytes
    user: bytes

    @classmethod
    def of(cls, settings: BrokerSettings, client_id: str, owner: str | None, user: str | None) -> Names:
        """`owner` is the authenticated user, and `user` the name that the client has sent."""
        name = owner if settings.checks_names else user or owner
        return cls(settings.rules.sent_id(client_id).encode(), (name or "").encode())

    @classmethod
    def of_session(cls, session: Session) -> Names:
        return cls.of(session.core.settings, session.client_id, session.owner, session.user)

    def address(self, *, is_user: bool) -> Address:
        return Address(is_user, self.user if is_user else self.client_id)

    @property
    def addresses(self) -> list[Address]:
        return [address for address in (self.address(is_user=False), self.address(is_user=True)) if address.name]

    def own(self, address: Address) -> bool:
        return bool(address.name) and address == self.address(is_user=address.is_user)

    def appear_in(self, topic_name: bytes) -> bool:
        return any(address.name in split_levels(topic_name) for address in self.addresses)


def pattern_of(logs: Logs, topic_name: bytes) -> MailboxPattern | None:
    """Return the `mailbox` of the entry that takes a topic, if that matches the topic."""
    entry = logs.expiring_entry(topic_name)
    pattern = None if entry is None else entry.mailbox
    return pattern if pattern is not None and matches(pattern.topic_filter, topic_name) else None


def address_in(pattern: MailboxPattern, topic: bytes) -> Address:
    """Return the level of a topic name or filter that names the device; an empty name if it has fewer levels."""
    return Address(pattern.is_user, b"".join(split_levels(topic)[pattern.level : pattern.level + 1]))


def subscribed_addresses(session: Session) -> Iterator[Address]:
    """Yield those of a session's own addresses in whose mailboxes it has an ordinary subscription."""
    names, reader = Names.of_session(session), session.subscriptions.ordinary
    for pattern in session.core.settings.mailboxes:
        address = names.address(is_user=pattern.is_user)
        own = pattern.filter_for(address.name)
        if own is not None and (own in reader.subscriptions or reader.overlapping(own)):
            yield address


def named_by(logs: Logs, pattern: MailboxPattern, topic_filter: bytes) -> Address | None:
    """Return the mailbox whose name a subscription spells out; None for a wildcard, and for topics of other entries."""
    common = intersection(topic_filter, pattern.topic_filter)
    if common is None or (address := address_in(pattern, common)).name == b"+":
        return None
    return address if pattern_of(logs, common.replace(b"#", b"+")) == pattern else None
