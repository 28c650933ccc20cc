"""Use a segment's topic postings to find the index entries that match a reader's topic filters.

A reader passes the same frozenset of filters for every batch that it loads. Results are cached for the lifetime of that
frozenset, so each segment is normally searched only once. Any thread may use this module.
"""

import threading
import weakref
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Sequence
from itertools import chain

from highway.foundations.matching import FilterSet

from .postings import Postings, StoredPostings, TopicPostings

# A search caches its results for this many segments, plus one per filter, because each filter may read a different log.
_KEPT_SEGMENTS = 8
# If a search has merged the entry lists of `_MANY_LISTS` topics, and they cover `_NEARLY_ALL` of the index entries, the
# search selects all entries. Merging the remaining lists would cost more time than it could save.
_MANY_LISTS = 64
_NEARLY_ALL = 7 / 8

# The cached searches, keyed by the `id` of their frozenset of filters. Comparing two sets of 100,000 filters by value
# would take milliseconds.
_searches: dict[int, Search] = {}


def search_for(topic_filters: Collection[bytes]) -> Search | None:
    """Return the cached `Search` for these filters, creating it if necessary.

    Return None if no frame can be skipped.
    """
    if not topic_filters or b"#" in topic_filters:
        return None
    key = frozenset(topic_filters)  # an existing frozenset isn't copied, so its `id` stays the same
    search = _searches.get(id(key))
    if search is None:
        search = _searches.setdefault(id(key), Search(FilterSet(key)))
        weakref.finalize(key, _searches.pop, id(key), None)
    return search


class _Found:
    """The index entries of one segment that may match a reader's filters."""

    __slots__ = ("entries", "names", "progress", "searched")

    def __init__(self, entries: Iterable[int] = ()) -> None:
        self.entries = array("I", entries)  # index entry numbers, in ascending order
        # Used only while the segment is growing: the topic names matched so far, and where the last `update` stopped.
        self.names: list[bytes] = []
        self.progress = (0, -1)
        self.searched = 0

    def update(self, postings: TopicPostings, filters: FilterSet) -> None:
        """Search what was added to the postings since the last call."""
        # Read this before searching, so that the next call catches frames that the writer adds meanwhile.
        progress = postings.progress
        if progress == self.progress:
            return
        names, self.searched = postings.names_for(filters, self.searched)
        self.names += names
        # Search the previous call's last index entry again, because more frames may have been added to that entry.
        first, last = max(self.progress[1], 0), progress[1]
        unlisted = postings.unlisted[bisect_left(postings.unlisted, first) :]
        grown = chain([unlisted], postings.lists_of(self.names, first))
        added = (one[: bisect_right(one, last)] for one in grown)
        del self.entries[bisect_left(self.entries, first) :]
        self.entries.extend(_union(added, range(first, last + 1)))
        self.progress = progress


class Search:
    """Finds the index entries that may match a reader's filters, and caches them for recently read segments.

    The methods raise CorruptionError or OSError if stored postings can't be read.
    """

    def __init__(self, filters: FilterSet) -> None:
        self.filters = filters
        self._found: weakref.WeakKeyDictionary[Postings, _Found] = weakref.WeakKeyDictionary()
        self._lock = threading.Lock()

    def is_quick(self, postings: Postings | None) -> bool:
        """Return whether searching `postings` is certainly faster than reading one frame."""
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
    """Return the sorted union of `lists`.

    If many lists cover nearly all entries, stop early and return `everything`.
    """
    entries: set[int] = set()
    for count, listed in enumerate(lists):
        entries.update(listed)
        if count >= _MANY_LISTS and len(entries) >= _NEARLY_ALL * len(everything):
            return everything
    return sorted(entries)
