"""Clients that spell out a device's name in a subscription, but have another name themselves.

Such a client may be that device with a wrong name, and would run each command again once the name is repaired. So it
gets no commands, and this module makes that loud.
"""

import logging
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from highway.broker.devices import MAX_TOPICS
from highway.broker.logs.topic_logs import Logs
from highway.broker.sessions.session import Session
from highway.foundations.log_lines import about
from highway.mqtt.topics import intersection

from .addresses import Address, Names, named_by
from .table import CommandTable

logger = logging.getLogger("highway.broker")

_MAX_NAMES = MAX_TOPICS  # of each kind, because clients can invent any number of names
_WARNING = (
    "a subscription gets no commands, because only the %s has this mailbox: correct the device's name, or put a topic "
    "for several devices in an earlier entry"
)


class Withheld(NamedTuple):
    """A mailbox whose commands a client with another name has asked for."""

    address: Address
    client_id: str
    commands: int


class WithheldSubscribers:
    """Warns of the subscriptions from which commands are withheld, and lists their mailboxes for the health check."""

    def __init__(self, logs: Logs, table: CommandTable) -> None:
        self._logs = logs
        self._table = table
        self._seen: tuple[set[bytes], set[bytes]] = set(), set()  # the client ids and the users of this run

    def connected(self, session: Session) -> None:
        """Remember a client's names, so that another client that subscribes to their commands causes no warning."""
        names = Names.of_session(session)
        for pattern in session.core.settings.mailboxes:
            seen = self._seen[pattern.is_user]
            if len(seen) >= _MAX_NAMES:
                seen.clear()
            seen.add(names.address(is_user=pattern.is_user).name)

    def subscribed(self, session: Session, topic_filters: Iterable[bytes]) -> None:
        names = Names.of_session(session)
        for topic_filter in topic_filters:
            for pattern in session.core.settings.mailboxes:
                address = named_by(self._logs, pattern, topic_filter)
                if address is None or names.own(address):
                    continue
                # An app's filter also has the device's other topics, so it is suspect only while commands wait.
                is_only_for_commands = intersection(topic_filter, pattern.topic_filter) == topic_filter
                if not self.withheld(session, address, topic_filter) and is_only_for_commands:
                    _warn(session, address, topic_filter)

    def withheld(self, session: Session, address: Address, topic: bytes) -> bool:
        """Note that a client has asked for another name's commands; return whether that was logged."""
        mailbox = self._table.mailboxes.get(address)
        if mailbox is None or self.has_seen(address):
            return False
        self._table.asked_for[mailbox] = session.client_id
        _warn(session, address, topic)
        return True

    def has_seen(self, address: Address) -> bool:
        """Return whether a client with this name has connected to this broker since its start."""
        return address.name in self._seen[address.is_user]

    def __iter__(self) -> Iterator[Withheld]:
        """Yield the mailboxes that other clients have asked for, and whose name no client has had in this run.

        The caller may wait in between.
        """
        for mailbox in list(self._table.asked_for):
            if mailbox.commands and not self.has_seen(mailbox.address):
                yield Withheld(mailbox.address, self._table.asked_for.get(mailbox, ""), len(mailbox.commands))


def _warn(session: Session, address: Address, topic: bytes) -> None:
    logger.warning(_WARNING, str(address), extra=about(client=session.client_id, topic=topic))
