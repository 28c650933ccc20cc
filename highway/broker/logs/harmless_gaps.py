"""Record the deleted offset ranges in which no reader lost a message, because all undelivered messages were copied.

Backlogs have the same information, but only until a restart. Without these records, a whole fleet would get gap notices
after a restart. Each log's range is stored under `K/<log>`, as JSON. Forgetting a range is always safe: at worst, a
reader gets a notice for a gap that had no message for that reader.

A filter with a long backlog keeps its oldest messages, and loses the later ones. Its *spared* range before that loss is
stored in the same form under `K/<log> NUL <filter>`. Otherwise each kept message would come with a notice for the other
topics' offsets before it. A cluster has no spared ranges, because its nodes' ranges can only grow when they are merged.

Once the later messages are deleted, nothing shows that the backlog was long, which decides the order of eviction
(`copy_costs`). The range of such readers' positions is therefore stored too, under `K/<log> NUL NUL <filter>`.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from highway.broker.core import Puts
from highway.foundations.stored_keys import HARMLESS_GAP
from highway.storage import KeyValues

from .feed import Feed

MAX_FILTER_BYTES = 32 * 1024  # limit for the total length of the filters in one log's `_Range.exceptions`


def own_exception(client_id: str) -> bytes:
    """Return the key for a single session in `_Range.exceptions`. It starts with NUL, so it can't equal a filter."""
    return b"\0" + client_id.encode()


@dataclass(slots=True)
class _Range:
    start: int = 0
    end: int = 0
    # Filter -> the offset below which its readers may have lost messages.
    exceptions: dict[bytes, int] = field(default_factory=dict)


def _name_of_spared(log: str, topic_filter: bytes) -> str:
    return f"{log}\0{topic_filter.decode()}"


def _name_of_long(log: str, topic_filter: bytes) -> str:
    return f"{log}\0\0{topic_filter.decode()}"


def _begin_at(log: str, known: _Range, start: int) -> Puts:
    known.start = max(known.start, start)
    known.exceptions = {name: offset for name, offset in known.exceptions.items() if offset > known.start}
    exceptions = {name.decode(): offset for name, offset in known.exceptions.items()}
    return [(HARMLESS_GAP + log.encode(), json.dumps([known.start, known.end, exceptions]).encode())]


class HarmlessGaps:
    """For each log, the deleted range in which readers lost nothing.

    Methods that modify a range return the changes to store.
    """

    def __init__(self, meta: KeyValues) -> None:
        self._ranges: dict[str, _Range] = {}
        for key, value in meta.items(HARMLESS_GAP):
            self.merge(key, value)

    def merge(self, key: bytes, value: bytes) -> Puts:
        """Merge a stored range into the range in memory.

        Return a change to store if the result differs from `value`.
        """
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
        losers = (name for name in topic_filters if known.exceptions.get(name, 0) > start)
        return all(self._is_spared(feed, name, start, end) for name in losers)

    def _is_spared(self, feed: Feed, topic_filter: bytes, start: int, end: int) -> bool:
        spared = self._ranges.get(_name_of_spared(feed.log.name, topic_filter))
        return spared is not None and spared.start <= start and end <= spared.end and feed.core.storage.cluster is None

    def spare(self, feed: Feed, topic_filter: bytes, lowest: int, first_loss: int) -> Puts:
        """Record that a filter has lost nothing between its last loss and `first_loss`, which isn't excluded yet.

        `lowest` is the lowest position of its readers. An earlier range stays while that reader has not passed it.
        """
        name = _name_of_spared(feed.log.name, topic_filter)
        start = max(lowest, self._range_of(feed).exceptions.get(topic_filter, 0))
        is_in_use = name in self._ranges and lowest < self._ranges[name].end
        if is_in_use or start >= first_loss or feed.topic_name or feed.core.storage.cluster is not None:
            return []
        self._ranges[name] = _Range(start, first_loss)
        return _begin_at(name, self._ranges[name], start)

    def unspare(self, log: str, topic_filter: bytes) -> Puts:
        """Forget the spared range of a filter."""
        return self._forget(_name_of_spared(log, topic_filter))

    def long_until(self, feed: Feed, topic_filter: bytes) -> int:
        """Return the offset below which the readers of a filter were found to have a long backlog."""
        known = self._ranges.get(_name_of_long(feed.log.name, topic_filter))
        return 0 if known is None else known.end

    def note_long(self, feed: Feed, topic_filter: bytes, end: int) -> Puts:
        """Raise `long_until` to `end`."""
        if end <= self.long_until(feed, topic_filter):
            return []
        name = _name_of_long(feed.log.name, topic_filter)
        self._ranges[name] = _Range(0, end)
        return _begin_at(name, self._ranges[name], 0)

    def forget_filter(self, log: str, topic_filter: bytes) -> Puts:
        """Forget both ranges of a filter that has no copy left."""
        return self.unspare(log, topic_filter) + self._forget(_name_of_long(log, topic_filter))

    def _forget(self, name: str) -> Puts:
        return [] if self._ranges.pop(name, None) is None else [(HARMLESS_GAP + name.encode(), None)]

    def extend(self, feed: Feed, end: int, losers: Iterable[bytes]) -> Puts:
        """Record that only the filters `losers` lose messages when the start of a log moves to `end`."""
        known = self._range_of(feed)
        # Exclude any offsets that were deleted without a call of this method, because readers may have lost them.
        if known.end < feed.log.log_start_offset:
            known.start = max(known.start, feed.log.log_start_offset)
        known.end = end
        return self.exclude(feed, losers, end)

    def exclude(self, feed: Feed, topic_filters: Iterable[bytes], end: int) -> Puts:
        """Record that readers of some filters may lack messages below `end`."""
        return self._except(feed, dict.fromkeys(topic_filters, end))

    def exclude_each(self, feed: Feed, ends: Mapping[bytes, int]) -> Puts:
        """Like `exclude`, with a separate end for each filter. Return no changes if all ends are already recorded."""
        known = self._range_of(feed)
        is_new = any(end > known.exceptions.get(name, known.start) for name, end in ends.items())
        return self._except(feed, ends) if is_new else []

    def inherit(self, feeds: Mapping[str, Feed], topic_filter: bytes, heir: bytes) -> Puts:
        """Record that readers of the filter `heir` may lack the same messages as readers of `topic_filter`."""
        ends = {log: known.exceptions.get(topic_filter) for log, known in self._ranges.items() if log in feeds}
        puts: Puts = []
        for log, end in ends.items():
            if end:
                puts += self.unspare(log, heir) + self.exclude_each(feeds[log], {heir: end})
        return puts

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
        """Record that any reader may lack messages below `end`.

        Unlike `begin_at`, this creates the log's range if necessary.
        """
        return _begin_at(feed.log.name, self._range_of(feed), end)

    def _range_of(self, feed: Feed) -> _Range:
        # A single-topic log gets a throwaway range, because each of its messages matches all its readers.
        return _Range() if feed.topic_name else self._ranges.setdefault(feed.log.name, _Range())
