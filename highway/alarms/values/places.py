"""Which logs and topics the rules apply to. Owner: the event loop."""

from collections.abc import Sequence
from typing import NamedTuple

from highway.broker import Broker
from highway.broker.logs.feed import Feed
from highway.descriptions import entry_of

from .epochs import Epoch, Epochs
from .rules import EntryRules


class Place(NamedTuple):
    """Where the messages of a topic go."""

    log: str  # the log name of the topic entry
    entry: EntryRules
    feed: Feed | None  # None if the topic's `per_topic` log doesn't exist yet


class Places:
    """Finds the log and the alarm rules that apply to a topic."""

    def __init__(self, broker: Broker, epochs: Epochs) -> None:
        self._broker = broker
        self._epochs = epochs
        self._feeds: dict[bytes, list[Feed]] = {}  # by the key of an epoch
        self._feeds_found_for: object = None

    def are_of(self, epochs: Sequence[Epoch]) -> bool:
        """Return whether `epochs` is still current. A later reload may have moved topics to other logs."""
        return self._epochs.all is epochs

    def of(self, topic_name: bytes) -> Place | None:
        """Return where the next message of a topic goes; None if no rule applies there."""
        found = self._broker.logs.find(topic_name)
        if found is None:
            return None
        log = entry_of(found.log.name if isinstance(found, Feed) else found.name)
        entry = self._epochs.entries.get(log)
        if entry is None:
            return None
        return Place(log, entry.of_topic(topic_name), found if isinstance(found, Feed) else None)

    def entry_of(self, topic_name: bytes) -> EntryRules | None:
        place = self.of(topic_name)
        return None if place is None else place.entry

    def feeds_of(self, epoch: Epoch) -> list[Feed]:
        """Return the logs that have rules in an epoch. The result is cached, because there may be 100,000 logs."""
        logs = self._broker.logs
        if self._feeds_found_for != (version := (logs.begun, len(logs.feeds), self._epochs.all)):
            self._feeds_found_for = version
            self._feeds = {}
        if epoch.key not in self._feeds:
            self._feeds[epoch.key] = [feed for name, feed in logs.feeds.items() if entry_of(name) in epoch.entries]
        return self._feeds[epoch.key]
