"""Pages of retained messages, in the order of their topics.

The first page sorts the matching topics. The following pages of the same filter reuse that list, and bring it up to
date, so listing all messages takes one pass over the table.
"""

import heapq
from bisect import bisect_left, bisect_right
from functools import partial

from highway.broker.core import Core
from highway.broker.message import Message
from highway.broker.turns import TimerHandle
from highway.foundations.turns import Turns, in_turns
from highway.mqtt.topics import has_wildcard, matches

_KEPT_S = 30  # for how long a list waits for the request of its next page
_MAX_LISTS = 4


async def retained_messages(core: Core, topic_filter: bytes) -> list[Message]:
    """Return the retained messages that match a filter and have not expired, in no order."""
    # A filter such as `state/#` may match most of the table, which is much quicker to copy than to walk in one turn.
    is_wide = any(map(has_wildcard, topic_filter.split(b"/")[:2]))
    nearby = core.retained if is_wide else core.retained.find(topic_filter, is_exact=False)
    found: list[Message] = []
    async for part in Turns().parts_of(nearby):
        found += filter(None, [_message_of(core, topic_filter, topic_name) for topic_name in part])
    return found


def _message_of(core: Core, topic_filter: bytes, topic_name: bytes) -> Message | None:
    message = core.retained.get(topic_name)
    if message is None or not matches(topic_filter, topic_name):
        return None
    return None if core.unexpired(message.properties, message.stored_ms) is None else message


class _SortedTopics:
    """The topics that match a filter, and have a retained message."""

    def __init__(self, core: Core, topic_filter: bytes) -> None:
        self._core = core
        self._topic_filter = topic_filter
        self._message_of = partial(_message_of, core, topic_filter)
        self._topics: list[bytes] = []
        self._changed: set[bytes] = set()
        core.retained.watchers.append(self._changed.add)

    def close(self) -> None:
        self._core.retained.watchers.remove(self._changed.add)

    async def sort(self) -> None:
        parts = Turns().parts_of(await retained_messages(self._core, self._topic_filter))
        runs = [sorted(message.topic_name for message in part) async for part in parts]
        self._topics = [topic_name async for topic_name in in_turns(heapq.merge(*runs))]

    async def page(self, after: bytes, limit: int) -> tuple[list[Message], int]:
        topics, turns = self._topics, Turns()
        for _ in range(len(self._changed)):
            await turns.give_way()
            self._update(self._changed.pop())
        found: list[Message] = []
        async for index in in_turns(range(bisect_right(topics, after), len(topics))):
            if len(found) == limit:
                break
            if (message := self._message_of(topics[index])) is not None:
                found.append(message)
        return found, len(topics)

    def _update(self, topic_name: bytes) -> None:
        at = bisect_left(self._topics, topic_name)
        was_listed = self._topics[at : at + 1] == [topic_name]
        self._topics[at : at + was_listed] = [] if self._message_of(topic_name) is None else [topic_name]


class RetainedPages:
    """Answers the requests for pages, and keeps the lists that may be asked for a further page."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._kept: dict[bytes, tuple[_SortedTopics, TimerHandle]] = {}  # by topic filter, the oldest first

    async def page(self, topic_filter: bytes, after: bytes, limit: int) -> tuple[list[Message], int]:
        """Return the first `limit` messages whose topics follow `after`, and the number of all that match the filter."""
        kept = self._take(topic_filter) if after else None
        topics = kept or _SortedTopics(self._core, topic_filter)
        has_more = False
        try:
            if kept is None:
                await topics.sort()
            messages, total = await topics.page(after, limit)
            has_more = bool(messages) and len(messages) < total
        finally:
            if has_more:
                self._keep(topic_filter, topics)
            else:
                topics.close()
        return messages, total

    def _take(self, topic_filter: bytes) -> _SortedTopics | None:
        """Return a kept list for the sole use of the caller, who must keep it again or close it."""
        if topic_filter not in self._kept:
            return None
        topics, timer = self._kept.pop(topic_filter)
        timer.cancel()
        return topics

    def _keep(self, topic_filter: bytes, topics: _SortedTopics) -> None:
        self._drop(topic_filter)
        if len(self._kept) == _MAX_LISTS:
            self._drop(next(iter(self._kept)))
        self._kept[topic_filter] = topics, self._core.scheduler.call_later(_KEPT_S, self._drop, topic_filter)

    def _drop(self, topic_filter: bytes) -> None:
        if (topics := self._take(topic_filter)) is not None:
            topics.close()
