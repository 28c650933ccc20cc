"""Find the few rules that can overlap a topic filter, by the literal text with which each filter begins.

A customer with 500 devices has 500 rules, and may have as many subscriptions. Comparing all pairs takes a second.
"""

from bisect import bisect_left
from collections.abc import Iterable

_AFTER_ALL = b"\xff"  # sorts after every byte of UTF-8


class PrefixIndex:
    """An index of a list of prefixes."""

    __slots__ = ("_lengths", "_places", "_sorted")

    def __init__(self, prefixes: Iterable[bytes]) -> None:
        self._places: dict[bytes, list[int]] = {}
        for place, prefix in enumerate(prefixes):
            self._places.setdefault(prefix, []).append(place)
        self._sorted = sorted(self._places)
        self._lengths = set(map(len, self._places))

    def places_of(self, text: bytes) -> list[int]:
        """Return the sorted places of the prefixes with which `text` begins, or which begin with `text`."""
        shorter = [text[:length] for length in self._lengths if length < len(text)]
        longer = self._sorted[bisect_left(self._sorted, text) : bisect_left(self._sorted, text + _AFTER_ALL)]
        return sorted([place for prefix in shorter + longer for place in self._places.get(prefix, ())])
