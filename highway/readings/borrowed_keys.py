"""Tell whether a history's blocks still have the right times, if its log borrows the time keys of other entries.

A rewrite leaves the old blocks behind, where they count towards `history_bytes`. So an edit must cause one only if it
concerns a topic that has blocks. Each mark therefore records which of the borrowed keys its blocks have used.
"""

import json
import zlib
from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import NamedTuple

from highway.broker.topic_tables import TopicMap
from highway.descriptions import Description

from .variants import FilterList


class BorrowedKeys(NamedTuple):
    """The successors of a log that may decide the time of a reading."""

    checksum: int = 0  # of all of them, even if `filters` has only some
    filters: tuple[tuple[str, int], ...] = ()  # each with a checksum of its time keys, or 0 for none; the first decides

    def used_by(self, topics: Iterable[bytes], before: BorrowedKeys) -> BorrowedKeys:
        """Return only the filters that match one of the topics, or that earlier blocks have used with the same keys."""
        index = FilterList(topic_filter for topic_filter, _ in self.filters)
        used = {self.filters[place] for topic in topics for place in index.matching(topic)}
        used.update(before.filters if before.checksum == self.checksum else ())
        return self._replace(filters=tuple(one for one in self.filters if one in used))

    def dates_alike(self, other: BorrowedKeys, topics: Collection[bytes]) -> bool:
        """Return whether each of the topics has the same time keys in both."""
        return _keys_of(self.filters, topics) == _keys_of(other.filters, topics)


def _keys_of(filters: tuple[tuple[str, int], ...], topics: Iterable[bytes]) -> list[int]:
    index = FilterList(topic_filter for topic_filter, _ in filters)
    return [next((filters[place][1] for place in index.matching(topic)), 0) for topic in topics]


def borrowed_keys(description: Description) -> BorrowedKeys:
    """Return all the time keys that a log borrows."""
    return _borrowed_keys(description) if description.borrows_time_keys else BorrowedKeys()


@lru_cache(64)
def _borrowed_keys(description: Description) -> BorrowedKeys:
    dated: TopicMap[None] = TopicMap()
    filters: list[tuple[str, int]] = []
    for topic_filter, _, present in reversed(description.successors):
        if any(present.time_keys):
            dated.set(topic_filter.encode(), None)
            filters.append((topic_filter, _checksum([present.time_keys, *(one.keys for one in present.earlier)])))
        elif dated.find(topic_filter.encode()):  # it takes topics from a later entry with time keys
            filters.append((topic_filter, 0))
    return BorrowedKeys(_checksum(filters), tuple(reversed(filters)))


def _checksum(value: object) -> int:
    return zlib.crc32(json.dumps(value).encode())
