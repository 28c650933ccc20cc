"""Keep the order of topics that have moved to a log, without holding up its other topics.

A message on such a topic follows the older ones in its former log (see `former_logs`). While the reader advances there, it
waits for that, because these messages are older than all others too. But the former log may have a delay, or a fault.
Then the reader holds the topic: it passes over its messages, and comes back to them when it has read the former log.

No two logs wait for each other, because a message only waits for lower offsets.
"""

from collections.abc import Container, Iterable

from highway.mqtt.topics import intersection, matches

from .cursor import Cursor
from .feed import NO_LIMIT, Feed, Former

WAIT = b""  # in place of the filter to hold


class MovedTopics:
    """The topics for which a cursor has to wait at this moment."""

    def __init__(self, cursor: Cursor, stopped: Container[Feed] = ()) -> None:
        """The reader can't read the logs `stopped`."""
        self._cursor = cursor
        self._stopped = stopped
        self._formers = cursor.feed.read_first

    def _is_unread(self, former: Former) -> bool:
        other = self._cursor.reader.cursors.get(former.feed)
        return other is not None and not other.has_passed_on(former)

    def _awaited(self, topic_name: bytes, offset: int) -> list[Former]:
        """Return the former logs with older messages of a topic than that at an offset, which the reader hasn't got."""
        unread = filter(self._is_unread, self._formers.before(topic_name, offset))
        older = self._cursor.reader.logs.narrowed(unread, topic_name)
        return list(filter(self._is_unread, older))

    def may_concern(self, topic_names: Iterable[bytes]) -> bool:
        """Return False if all messages on some topics may be sent without `examine`."""
        if self._cursor.held:
            return True
        has_formers = bool(self._formers.by_name) or any(map(self._is_unread, self._formers.with_wildcards))
        return has_formers and any(self._awaited(topic_name, NO_LIMIT) for topic_name in set(topic_names))

    def examine(self, topic_name: bytes, offset: int) -> bytes | None:
        """Return None if a message may be sent, WAIT if the cursor stops before it, and else the filter to hold."""
        for topic_filter, start in self._cursor.held.items():
            if start <= offset and matches(topic_filter, topic_name):
                return topic_filter
        awaited = self._awaited(topic_name, offset)
        if not awaited or not self._cursor.reader.filters_of(topic_name):
            return None
        stuck = next(filter(self._is_stuck, awaited), None)
        if stuck is None:
            return WAIT
        stuck.feed.waiting.add(self._cursor)
        return self._filter_for(stuck)

    def _is_stuck(self, former: Former) -> bool:
        """Return whether reading on in a former log would not bring the reader to its last moved message."""
        other = self._cursor.reader.cursors[former.feed]
        is_at_end = other.next_offset >= min(former.end, former.feed.visible)
        return is_at_end or other.has_failed or former.feed in self._stopped

    def _filter_for(self, former: Former) -> bytes:
        """Return the filter to hold for a former log. All logs of a `per_topic` entry get one, and so one step back."""
        head, slash, _ = former.feed.log.name.partition("/")
        if not slash:
            return former.topic_filter
        return _common_filter(one.topic_filter for one in self._formers if one.feed.log.name.startswith(head + slash))

    def released(self) -> list[bytes]:
        """Return the held filters whose first message doesn't have to wait any more. The others wake the cursor."""
        found = []
        for topic_filter, start in self._cursor.held.items():
            unread = (one for one in self._formers if one.end <= start and self._is_unread(one))
            former = next((one for one in unread if intersection(one.topic_filter, topic_filter)), None)
            if former is None:
                found.append(topic_filter)
            else:
                former.feed.waiting.add(self._cursor)
        return found


def _common_filter(topic_names: Iterable[bytes]) -> bytes:
    """Return the narrowest filter that matches some topics of one entry."""
    names = [topic_name.split(b"/") for topic_name in topic_names]
    levels = [column[0] if len(set(column)) == 1 else b"+" for column in zip(*names, strict=False)]
    return b"/".join([*levels, b"#"] if len(set(map(len, names))) > 1 else levels)
