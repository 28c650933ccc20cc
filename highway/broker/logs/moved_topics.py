"""Keep the order of topics that have moved to a log, without holding up the log's other topics.

A message on a moved topic must be delivered after the topic's older messages in its former log (see `former_logs`).
While the reader makes progress in the former log, its cursor in the new log simply waits. If the former log is delayed
or has failed, the reader postpones the topic instead: it skips the topic's messages, and rewinds once it has finished
the former log. Topics that are postponed in the former log are postponed in the new log too.

Two logs never wait for each other, because a message waits only for lower offsets.
"""

from collections.abc import Container, Iterable

from highway.mqtt.topics import intersection, matches

from .cursor import Cursor
from .feed import NO_LIMIT, Feed
from .former_log_lists import FormerLog

WAIT = b""  # returned by `MovedTopics.examine` if the cursor must stop before the message


class MovedTopics:
    """Decides which messages at a cursor must wait for older messages in their topic's former log."""

    def __init__(self, cursor: Cursor, stopped: Container[Feed] = ()) -> None:
        """Examine `cursor`. `stopped` has the logs that its reader can't read now."""
        self._cursor = cursor
        self._stopped = stopped
        self._former_logs = cursor.feed.former_logs

    def _unsent(self, former: FormerLog, topic_filter: bytes) -> list[bytes]:
        """Return filters for those topics of `topic_filter` that may still have unsent messages in a former log."""
        other = self._cursor.reader.cursors.get(former.feed)
        return [] if other is None else other.unsent_below(former.end, topic_filter)

    def _is_unread(self, former: FormerLog) -> bool:
        return bool(self._unsent(former, former.topic_filter))

    def _to_postpone(self, former: FormerLog) -> list[bytes]:
        """Return the filters to postpone until the reader has finished a former log."""
        return self._unsent(former, self._former_logs.filter_of(former))

    def _awaited(self, topic_name: bytes, offset: int) -> list[FormerLog]:
        """Return the former logs with unsent messages that must precede the topic's message at `offset`."""
        unread = filter(self._is_unread, self._former_logs.before(topic_name, offset))
        older = self._cursor.reader.logs.narrowed(unread, topic_name)
        return [former for former in older if self._unsent(former, topic_name)]

    def may_concern(self, topic_names: Iterable[bytes]) -> bool:
        """Return whether messages on these topics may have to wait. If not, the caller can skip `examine`."""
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
        """Return whether the reader can't make progress in a former log now, so that waiting for it would stall."""
        other = self._cursor.reader.cursors[former.feed]
        is_at_end = other.next_offset >= min(former.end, former.feed.visible_end)
        return is_at_end or other.has_failed or other.is_full or former.feed in self._stopped

    def released(self) -> list[bytes]:
        """Return the postponed filters in which at least some topics no longer have to wait.

        For each other filter, arrange to wake the cursor when the former log advances.
        """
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
        """Return whether all topics of a filter must still wait for a former log."""
        if not intersection(former.topic_filter, topic_filter):
            return False
        return any(intersection(name, topic_filter) == topic_filter for name in self._to_postpone(former))
