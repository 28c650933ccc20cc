"""The retained messages that a SUBSCRIBE asks for."""

from __future__ import annotations

from collections.abc import Container, Iterable

from highway.broker.logs.feed import NO_LIMIT, Feed
from highway.broker.logs.subscription import Subscription
from highway.broker.message import Message
from highway.broker.topic_tables import TopicMap

from .reader import SessionReader


class Snapshot:
    """The retained messages that a new subscription gets, read one at a time with their current values.

    `plan` says how they are sent: always with RETAIN 1. They come after the messages that the reader had missed when
    the SUBSCRIBE arrived. Retained messages that arrived later are left out, because the subscription gets them from the
    log. Otherwise a client could get an older value after a newer one.

    A snapshot outlives the connection. When the session resumes, it continues at its position; after a restart of the
    broker it starts again.
    """

    __slots__ = ("_starts", "_topic_names", "_unread", "order", "plan", "subscription")

    def __init__(self, subscription: Subscription, feeds: Iterable[Feed], order: int) -> None:
        """`order` is that of the SUBSCRIBE among the messages."""
        self.subscription = subscription
        self.order = order
        self._unread = list(feeds)  # logs of the subscription that may still have older messages for it
        self._starts = {feed.log.name: feed.accepted for feed in self._unread}
        # A message sent for the subscription itself keeps RETAIN: 3.1.1 [MQTT-3.3.1-8].
        self.plan = subscription.plan._replace(retain_as_published=True)
        self._topic_names: list[bytes] | None = None  # those left, in reverse; None before the first message

    def is_due(self, reader: SessionReader, stopped_logs: Container[Feed]) -> bool:
        """Return whether the ordinary reader has got all older messages. If not, it is woken when it can get them."""
        assert reader.online is not None
        behind = reader.online.behind
        if self._topic_names is None:
            if behind.has_moved:
                behind.retry()  # a cursor that was set aside may have waited for the one that has moved
            if behind.first_order() < self.order:
                return False
        while self._unread:
            feed = self._unread[-1]
            cursor = reader.cursors.get(feed)
            # With a full disk, accepted messages stay above the high watermark.
            end = min(self._starts[feed.log.name], feed.log.high_watermark)
            is_unread = cursor is not None and min(cursor.next_offset, feed.visible) < end and feed not in stopped_logs
            if cursor is not None and is_unread and not cursor.loader.is_stopped:
                feed.waiting.add(cursor)
                return False
            self._unread.pop()
        return True

    def next(self, store: TopicMap[Message]) -> Message | None:
        """Return the next message, or None after the last one. Call `advance` when it was handled."""
        if self._topic_names is None:
            self._topic_names = store.find(self.subscription.topic_filter)[::-1]
        while self._topic_names:
            message = store.get(self._topic_names[-1])
            if message is not None and message.offset < self._starts.get(message.log, NO_LIMIT):
                return message
            self.advance()
        return None

    def advance(self) -> None:
        if self._topic_names:
            self._topic_names.pop()
