"""The table of all topic filters, with their subscribers and their backlogs."""

from collections.abc import Sequence

from highway.broker.topic_tables import TopicMap

from . import backlog as limits
from .backlog import Backlogs
from .batch import Batch
from .feed import Feed
from .subscribers import FEW_READERS, Subscribers


class Filters(TopicMap[Subscribers]):
    """The subscribers of all topic filters, and their backlogs."""

    def __init__(self) -> None:
        super().__init__()
        self.backlogs = Backlogs()

    def in_log(self, feed: Feed) -> list[Subscribers]:
        """Return the subscribers of all filters that may match messages in a log, and perhaps others."""
        return self.match(feed.topic_name) if feed.topic_name else list(self.values())

    def keep(self, subscribers: Subscribers, feed: Feed, batch: Batch, indexes: Sequence[int]) -> None:
        """Add a batch's messages at `indexes` to a filter's backlog, unless all its readers received them live."""
        backlog = self.backlogs.of(subscribers.topic_filter, feed)
        needed = subscribers.needed_from(feed, backlog)
        self.backlogs.trim(backlog, needed)
        if needed >= feed.visible_end:
            return
        if len(indexes) > limits.MAX_BACKLOG:
            self.backlogs.give_up(backlog, feed.visible_end)
        else:
            self.backlogs.add(backlog, batch.listed(indexes))

    def tidy(self, topic_filter: bytes, feed: Feed) -> None:
        """Free the backlog entries that all readers of a filter have received, unless the filter has many readers."""
        backlog, subscribers = self.backlogs.find(topic_filter, feed), self[topic_filter]
        if backlog is not None and backlog.entries and len(subscribers.online) <= FEW_READERS:
            self.backlogs.trim(backlog, subscribers.needed_from(feed, backlog))
