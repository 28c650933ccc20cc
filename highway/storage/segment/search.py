"""The search of a reader's topic filters in the postings of segments.

A reader loads one batch after the other with the same frozenset of filters. What was found for it is kept as long as
that object exists, so the filters are resolved once for each segment. Any thread may use this module.
"""

from __future__ import annotations

import threading
import weakref
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Sequence
from itertools import chain

from highway.matching import FilterSet

from .postings import Postings, StoredPostings, TopicPostings

# A search remembers this many segments, and one more for each filter: the filters may be for different logs.
_KEPT_SEGMENTS = 8
# After this many lists, a search that has found this share of the entries takes all. The other lists cost more time than
# they could save.
_MANY_LISTS = 64
_NEARLY_ALL = 7 / 8

# By the identity of the frozenset, because comparing two sets of 100,000 filters takes milliseconds.
_searches: dict[int, Search] = {}


def search_for(topic_filters: Collection[bytes]) -> Search | None:
    """Return the search for these filters; None if the reader needs every frame."""
    if not topic_filters or b"#" in topic_filters:
        return None
    key = frozenset(topic_filters)  # the same object, if it is a frozenset already
    search = _searches.get(id(key))
    if search is None:
        search = _searches.setdefault(id(key), Search(FilterSet(key)))
        weakref.finalize(key, _searches.pop, id(key), None)
    return search


class _Found:
    """The entries of one segment that a search has found."""

    __slots__ = ("entries", "names", "progress", "searched")

    def __init__(self, entries: Iterable[int] = ()) -> None:
        self.entries = array("I", entries)  # ascending
        # For growing postings: the matching names, and how far the postings were when they were searched.
        self.names: list[bytes] = []
        self.progress = (0, -1)
        self.searched = 0

    def update(self, postings: TopicPostings, filters: FilterSet) -> None:
        """Search what was added to the postings since the last call."""
        progress = postings.progress  # first, because the writer goes on
        if progress == self.progress:
            return
        names, self.searched = postings.names_for(filters, self.searched)
        self.names += names
        # The last entry of the last call is searched again, because more frames may share it now.
        first, last = max(self.progress[1], 0), progress[1]
        unlisted = postings.unlisted[bisect_left(postings.unlisted, first) :]
        grown = chain([unlisted], postings.lists_of(self.names, first))
        added = (one[: bisect_right(one, last)] for one in grown)
        del self.entries[bisect_left(self.entries, first) :]
        self.entries.extend(_union(added, range(first, last + 1)))
        self.progress = progress


class Search:
    """The filters of a reader, and their entries in the segments that it has read last.

    The methods raise CorruptionError or OSError if stored postings can't be read.
    """

    def __init__(self, filters: FilterSet) -> None:
        self.filters = filters
        self._found: weakref.WeakKeyDictionary[Postings, _Found] = weakref.WeakKeyDictionary()
        self._lock = threading.Lock()

    def is_quick(self, postings: Postings | None) -> bool:
        """Return whether finding an entry certainly takes less time than reading a frame."""
        if postings is None:
            return False
        return postings in self._found or (not self.filters.has_wildcards and len(self.filters) <= FilterSet.FEW)

    def at_or_after(self, postings: Postings, entry: int) -> int | None:
        """Return the first entry from `entry` on that may have a matching record."""
        with self._lock:
            found = self._found_in(postings)
            entries = found.entries
            if isinstance(postings, TopicPostings) and (not entries or entries[-1] < entry):
                found.update(postings, self.filters)
            index = bisect_left(entries, entry)
            return entries[index] if index < len(entries) else None

    def at_or_before(self, postings: Postings, entry: int) -> int | None:
        """Return the last entry up to `entry` that may have a matching record."""
        with self._lock:
            found = self._found_in(postings)
            if isinstance(postings, TopicPostings) and entry >= found.progress[1]:
                found.update(postings, self.filters)
            index = bisect_right(found.entries, entry)
            return found.entries[index - 1] if index else None

    def _found_in(self, postings: Postings) -> _Found:
        found = self._found.get(postings)
        if found is None:
            if isinstance(postings, StoredPostings):
                found = _Found(_union(postings.lists_of(self.filters), range(postings.entries)))
            else:
                found = _Found()
            if len(self._found) >= _KEPT_SEGMENTS + len(self.filters):
                self._found.clear()
            self._found[postings] = found
        return found


def _union(lists: Iterable[Iterable[int]], everything: range) -> Sequence[int]:
    """Return the entries of all lists, ascending, or `everything` if that is hardly more."""
    entries: set[int] = set()
    for count, listed in enumerate(lists):
        entries.update(listed)
        if count >= _MANY_LISTS and len(entries) >= _NEARLY_ALL * len(everything):
            return everything
    return sorted(entries)
