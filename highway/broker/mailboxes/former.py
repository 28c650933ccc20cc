"""The mailboxes that a broker has had. Their logs may still have withdrawn commands, which no device must get.

8/<filter, with %u or %c>    exists once an entry has had this `mailbox`
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress

from highway.broker.core import Core
from highway.broker.settings import MailboxPattern
from highway.errors import StorageError
from highway.foundations.stored_keys import KNOWN_MAILBOX
from highway.mqtt.topics import matches
from highway.storage import Durability, Engine

from .addresses import Address, Names, address_in


class FormerMailboxes:
    """The stored mailboxes that no topic entry has any more."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._patterns: list[MailboxPattern] = []

    def update(self) -> None:
        """Call this whenever the topic entries have changed."""
        core, current = self._core, self._core.settings.mailboxes
        stored = (key.removeprefix(KNOWN_MAILBOX).decode() for key, _ in core.storage.meta.items(KNOWN_MAILBOX))
        known = list(map(MailboxPattern.parse, stored))
        core.store([(KNOWN_MAILBOX + _text_of(pattern), b"1") for pattern in current if pattern not in known])
        self._patterns = [pattern for pattern in known if pattern not in current]

    def belonged_to(self, topic_name: bytes, names: Names) -> bool:
        """Return whether a topic was in a former mailbox of the client with these names."""
        return any(map(names.own, self.addresses_of(topic_name)))

    def addresses_of(self, topic_name: bytes) -> Iterator[Address]:
        """Yield the former mailboxes that a topic was in."""
        return (address_in(one, topic_name) for one in self._patterns if matches(one.topic_filter, topic_name))


def remember_mailboxes(storage: Engine, filters: Iterable[str]) -> None:
    """Store the mailboxes of a last run that hasn't stored them itself. Call this before the broker is made."""
    if puts := [(KNOWN_MAILBOX + one.encode(), b"1") for one in filters]:
        with suppress(StorageError):  # a broker must be able to start with a full store
            storage.put(puts, Durability.BALANCED)


def _text_of(pattern: MailboxPattern) -> bytes:
    text = pattern.filter_for(b"%u" if pattern.is_user else b"%c")
    assert text is not None
    return text
