"""The broker's own topics that a topic entry turns on, and the words that warnings use for them."""

from collections.abc import Iterable
from typing import NamedTuple

from highway.broker.special_topics import CONNECTIONS, RECEIPTS
from highway.mqtt.topics import intersection


class OptionalTopics(NamedTuple):
    """The topics below one prefix. While they are on, only the broker publishes there."""

    prefix: bytes
    levels: bytes  # a filter of what follows the prefix
    name: str
    reveals: str
    occasion: str  # what causes a message

    @property
    def topic_filter(self) -> bytes:
        return self.prefix + self.levels

    @property
    def all_topics(self) -> str:
        """The filter that operators write."""
        return f"{self.prefix.decode()}#"

    def is_named_by(self, topic_filter: str) -> bool:
        return topic_filter.encode().startswith(self.prefix)

    def is_implied_by(self, topic_filter: bytes) -> bool:
        """Return whether a filter matches these topics without naming them, as `$highway/#` does."""
        return not topic_filter.startswith(self.prefix) and intersection(topic_filter, self.topic_filter) is not None


OPTIONAL_TOPICS = (
    OptionalTopics(CONNECTIONS, b"+", "connection events", "the addresses of clients", "connect and disconnect"),
    OptionalTopics(RECEIPTS, b"+/#", "receipts", "the payloads of commands", "command's outcome"),
)


def turned_on_by(entry_filters: Iterable[str]) -> list[OptionalTopics]:
    """Return the optional topics that the broker stores if its topic entries have these filters."""
    own_filters = [text for text in entry_filters if text.startswith("$")]
    return [optional for optional in OPTIONAL_TOPICS if any(map(optional.is_named_by, own_filters))]
