"""The lists of index entries from which `postings.py` builds the postings of a segment."""

from array import array
from bisect import bisect_left
from collections.abc import Collection


class _Entries:
    __slots__ = ("last", "numbers")

    def __init__(self, first: int) -> None:
        self.numbers = array("I", (first,))
        self.last = first  # reading it from the array would take twice as long as appending


class NameLists:
    """Maps each topic name to an ascending list of index entry numbers. One thread may write while others read."""

    __slots__ = ("_lists",)

    def __init__(self) -> None:
        self._lists: dict[bytes, _Entries] = {}

    def create(self, name: bytes, entry: int, /) -> None:
        """Create the list `[entry]` for a topic name, unless the name already has a list."""
        self._lists.setdefault(name, _Entries(entry))

    def append(self, names: Collection[bytes], entry: int, /) -> tuple[int, set[bytes]]:
        """Append `entry` to the list of each topic in `names`, unless that list already ends at or above `entry`.

        Return (number of lists that grew, names that have no list). `names` may contain duplicates.
        """
        grown = 0
        unknown = set()
        for name in names:
            entries = self._lists.get(name)
            if entries is None:
                unknown.add(name)
            elif entries.last < entry:
                entries.numbers.append(entry)
                entries.last = entry
                grown += 1
        return grown, unknown

    def entries_from(self, name: bytes, first: int, /) -> bytes:
        """Return a topic's entry numbers from `first` on, as the bytes of an `array("I")`; b"" for an unknown topic."""
        entries = self._lists.get(name)
        return b"" if entries is None else entries.numbers[bisect_left(entries.numbers, first) :].tobytes()

    def sorted_names(self) -> list[bytes]:
        """Return the names that have a list."""
        return sorted(self._lists)
