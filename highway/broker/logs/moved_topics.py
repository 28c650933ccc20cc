"""Keep the order of topics that have moved to a log, without holding up its other topics.

A message on such a topic follows the older ones in its former log (see `former_logs`). While the reader advances there, it
waits for that, because these messages are older than all others too. But the former log may have a delay, or a fault.
Then the reader postpones the topic: it passes over its messages, and comes back to them when it has read the former log.
If it has read that log and only postpones some topics there, it postpones just these here too.

No two logs wait for each other, because a message only waits for lower offsets.
"""

from collections.abc import Container, Iterable

from highway.mqtt.topics import intersection, matches

from .cursor import Cursor
from .feed import NO_LIMIT, Feed, FormerLog

WAIT = b""  # in place of the filter to postpone


class MovedTopics:
    """The topics for which a cursor has to wait at this moment."""

    def __init__(self, cursor: Cursor, stopped: Container[Feed] = ()) -> None:
        """The reader can't read the logs `stopped`."""
        self._cursor = cursor
        self._stopped = stopped
        self._former_logs = cursor.feed.former_logs

    def _unsent(self, former: FormerLog, topic_filter: bytes) -> list[bytes]:
        """Return the parts of a filter of which the reader may not have got all messages in a former log."""
        other = self._cursor.reader.cursors.get(former.feed)
        return [] if other is None else other.unsent_below(former.end, topic_filter)

    def _is_unread(self, former: FormerLog) -> bool:
        return bool(self._unsent(former, former.topic_filter))

    def _to_postpone(self, former: FormerLog) -> list[bytes]:
        """Return the filters that are postponed for a former log."""
        return self._unsent(former, self._former_logs.filter_of(former))

    def _awaited(self, topic_name: bytes, offset: int) -> list[FormerLog]:
        """Return the former logs with older messages of a topic than that at an offset, which the reader hasn't got."""
        unread = filter(self._is_unread, self._former_logs.before(topic_name, offset))
        older = self._cursor.reader.logs.narrowed(unread, topic_name)
        return [former for former in older if self._unsent(former, topic_name)]

    def may_concern(self, topic_names: Iterable[bytes]) -> bool:
        """Return False if all messages on some topics may be sent without `examine`."""
        if self._cursor.postponed:
            return True
        has_former_logs = bool(self._former_logs.by_name) or any(map(self._is_unread, self._former_logs.with_wildcards))
        return has_former_logs and any(self._awaited(topic_name, NO_LIMIT) for topic_name in set(topic_names))

    def examine(self, topic_name: bytes, offset: int) -> bytes | None:
        """Return None if a message may be sent, WAIT if the cursor stops before it, and else the filter to postpone."""
        for topic_filter, start in self._cursor.postponed.items():
            if start <= offset and matches(topic_filter, topic_name):
                return topic_filter
        awaited = self._awaited(topic_name, offset)
        if not awaited or not self._cursor.reader.filters_of(topic_name):
            return None
        stuck = next(filter(self._is_stuck, awaited), None)
        if stuck is None:
            return WAIT
        stuck.feed.wake_on_advance(self._cursor)
        return next(name for name in self._to_postpone(stuck) if matches(name, topic_name))

    def _is_stuck(self, former: FormerLog) -> bool:
        """Return whether reading on in a former log would not bring the reader to its last moved message."""
        other = self._cursor.reader.cursors[former.feed]
        is_at_end = other.next_offset >= min(former.end, former.feed.visible_end)
        return is_at_end or other.has_failed or former.feed in self._stopped

    def released(self) -> list[bytes]:
        """Return the postponed filters of which some topics don't have to wait any more. The others wake the cursor."""
        found = []
        for topic_filter, start in self._cursor.postponed.items():
            unread = (one for one in self._former_logs if one.end <= start and self._is_unread(one))
            former = next((one for one in unread if self._postpones_all(one, topic_filter)), None)
            if former is None:
                found.append(topic_filter)
            else:
                former.feed.wake_on_advance(self._cursor)
        return found

    def _postpones_all(self, former: FormerLog, topic_filter: bytes) -> bool:
        """Return whether a former log is a reason to postpone a whole filter."""
        if not intersection(former.topic_filter, topic_filter):
            return False
        return any(intersection(name, topic_filter) == topic_filter for name in self._to_postpone(former))
