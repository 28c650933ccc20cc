"""The order in which people expect topics: `rack2` before `rack10`, and otherwise by their bytes."""

import heapq
import re
from functools import lru_cache
from itertools import islice

from highway.turns import in_turns

_MAX_KNOWN = 10_000
_NUMBER = re.compile(rb"([0-9]+)")
_SORTED_AT_ONCE = 500  # topics; that takes about a millisecond
_REMEMBERED_NUMBERS = 4096
_REMEMBERED_DIGITS = 20  # longer numbers aren't cached, so that clients can't inflate the cache


def _key_of_number(digits: bytes) -> bytes:
    """Return a key that sorts numbers by value, and sorts like a digit relative to other characters."""
    value = digits.lstrip(b"0")
    # The length without leading zeros comes first, because a longer number is larger. The original length comes last,
    # to distinguish 07 from 7. Four hex digits are enough for the length of any topic.
    return b"0%04x%b%04x" % (len(value), value, len(digits))


_remembered_key = lru_cache(_REMEMBERED_NUMBERS)(_key_of_number)


def order_key(topic: bytes) -> bytes:
    """Return a topic's unique sort key. The key of `a/b` is the keys of `a` and `b`, joined by a slash."""
    parts = _NUMBER.split(topic)
    for at in range(1, len(parts), 2):
        digits = parts[at]
        parts[at] = _remembered_key(digits) if len(digits) <= _REMEMBERED_DIGITS else _key_of_number(digits)
    return b"".join(parts)


def sortable(topic: bytes) -> bytes:
    """Return the sort key, a NUL and the topic as one bytes object, which is cheaper than a tuple."""
    return order_key(topic) + b"\0" + topic


# Cached because the dashboard sorts the same topics every few seconds. Lists of more than _MAX_KNOWN topics bypass the
# cache, to bound its memory.
_known_sortable = lru_cache(_MAX_KNOWN)(sortable)


def topic_of(entry: bytes) -> bytes:
    """Extract the topic from a result of `sortable`."""
    return entry.partition(b"\0")[2]


async def in_order(topics: list[bytes], start: int = 0, stop: int | None = None) -> list[bytes]:
    """Return a slice of the sorted topics, yielding to the event loop while sorting."""
    starts = range(0, len(topics), _SORTED_AT_ONCE)
    entry_of = _known_sortable if len(topics) <= _MAX_KNOWN else sortable
    parts = [sorted(map(entry_of, topics[at : at + _SORTED_AT_ONCE]))[:stop] async for at in in_turns(starts)]
    first = [entry async for entry in in_turns(islice(heapq.merge(*parts), stop))]
    return list(map(topic_of, first[start:]))
