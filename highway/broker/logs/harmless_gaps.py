"""The deleted offsets of each log in which waiting readers lost nothing, because all that they waited for was kept.

Backlogs show this too, but only until a restart. Without it, a whole fleet would then be told of a gap. It is stored
under `K/<log>`, as JSON. Less knowledge is always safe: a reader is told of a gap in which it had no message.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from highway.broker.core import Puts
from highway.storage import KeyValues
from highway.stored_keys import HARMLESS_GAP

from .feed import Feed

MAX_FILTER_BYTES = 32 * 1024  # of the exceptions of one log


def own_exception(client_id: str) -> bytes:
    """Return a name that stands for one session among the filters. No filter has a NUL."""
    return b"\0" + client_id.encode()


@dataclass(slots=True)
class _Range:
    start: int = 0
    end: int = 0
    exceptions: dict[bytes, int] = field(default_factory=dict)  # by filter: it may have lost messages below this


def _begin_at(log: str, known: _Range, start: int) -> Puts:
    known.start = max(known.start, start)
    known.exceptions = {name: offset for name, offset in known.exceptions.items() if offset > known.start}
    exceptions = {name.decode(): offset for name, offset in known.exceptions.items()}
    return [(HARMLESS_GAP + log.encode(), json.dumps([known.start, known.end, exceptions]).encode())]


class HarmlessGaps:
    """One such range for each log. The methods that change it return the changes to store."""

    def __init__(self, meta: KeyValues) -> None:
        self._ranges: dict[str, _Range] = {}
        for key, value in meta.items(HARMLESS_GAP):
            self.merge(key, value)

    def merge(self, key: bytes, value: bytes) -> Puts:
        """Take a stored range, and keep the exceptions that it lacks."""
        log, (start, end, exceptions) = key.removeprefix(HARMLESS_GAP).decode(), json.loads(value)
        stored = _Range(start, end, {name.encode(): offset for name, offset in exceptions.items()})
        known = self._ranges.setdefault(log, _Range())
        known.end = max(known.end, end)
        for name, offset in stored.exceptions.items():
            known.exceptions[name] = max(offset, known.exceptions.get(name, 0))
        puts = _begin_at(log, known, start)
        return [] if known == stored else puts

    def covers(self, feed: Feed, topic_filters: Iterable[bytes], start: int, end: int) -> bool:
        """Return whether a reader that was waiting at `start` has lost nothing to retention up to `end`."""
        known = self._ranges.get(feed.log.name)
        if known is None or start < known.start or min(end, feed.log.log_start_offset) > known.end:
            return False
        return all(known.exceptions.get(name, 0) <= start for name in topic_filters)

    def extend(self, feed: Feed, end: int, losers: Iterable[bytes]) -> Puts:
        """Record that only the filters `losers` lose messages when the start of a log moves to `end`."""
        known = self._range_of(feed)
        if known.end < feed.log.log_start_offset:  # something else has deleted messages since the last time
            known.start = max(known.start, feed.log.log_start_offset)
        known.end = end
        return self.exclude(feed, losers, end)

    def exclude(self, feed: Feed, topic_filters: Iterable[bytes], end: int) -> Puts:
        """Record that readers of some filters may lack messages below `end`."""
        return self._except(feed, dict.fromkeys(topic_filters, end))

    def exclude_each(self, feed: Feed, ends: Mapping[bytes, int]) -> Puts:
        """Like `exclude`, with an end for each filter. There is nothing to store if all that is known already."""
        known = self._range_of(feed)
        is_new = any(end > known.exceptions.get(name, known.start) for name, end in ends.items())
        return self._except(feed, ends) if is_new else []

    def inherit(self, feeds: Mapping[str, Feed], topic_filter: bytes, heir: bytes) -> Puts:
        """Record that the readers of the filter `heir` may lack what those of another one do."""
        ends = {log: known.exceptions.get(topic_filter) for log, known in self._ranges.items() if log in feeds}
        return [put for log, end in ends.items() if end for put in self.exclude_each(feeds[log], {heir: end})]

    def _except(self, feed: Feed, ends: Mapping[bytes, int]) -> Puts:
        known = self._range_of(feed)
        for name, end in ends.items():
            known.exceptions[name] = max(end, known.exceptions.get(name, 0))
        is_too_large = sum(map(len, known.exceptions)) > MAX_FILTER_BYTES
        return self.begin_at(feed, max(known.exceptions.values()) if is_too_large else known.start)

    def begin_at(self, feed: Feed, start: int) -> Puts:
        """Record that any reader may lack messages below `start`."""
        known = self._ranges.get(feed.log.name)
        return [] if known is None else _begin_at(feed.log.name, known, start)

    def exclude_all(self, feed: Feed, end: int) -> Puts:
        """Like `begin_at`, also for a range that only a later `extend` begins."""
        return _begin_at(feed.log.name, self._range_of(feed), end)

    def _range_of(self, feed: Feed) -> _Range:
        # The log of a single topic needs none, because its readers want all its messages.
        return _Range() if feed.topic_name else self._ranges.setdefault(feed.log.name, _Range())
