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
_REMEMBERED_DIGITS = 20  # a client could fill the cache with longer ones


def _key_of_number(digits: bytes) -> bytes:
    """Return bytes that sort as the number does, and among other characters as a digit does."""
    value = digits.lstrip(b"0")
    # A longer number is larger. The last part tells 07 from 7. Four hex digits hold the length of any topic.
    return b"0%04x%b%04x" % (len(value), value, len(digits))


_remembered_key = lru_cache(_REMEMBERED_NUMBERS)(_key_of_number)


def order_key(topic: bytes) -> bytes:
    """Return what to sort a topic by. No other topic has this key, and the key of `a/b` is that of `a`, `/` and that of `b`."""
    parts = _NUMBER.split(topic)
    for at in range(1, len(parts), 2):
        digits = parts[at]
        parts[at] = _remembered_key(digits) if len(digits) <= _REMEMBERED_DIGITS else _key_of_number(digits)
    return b"".join(parts)


def sortable(topic: bytes) -> bytes:
    """Return a topic behind its key. Unlike a pair, this is a single object, and compares as fast as the topic."""
    return order_key(topic) + b"\0" + topic


# The dashboard sorts the same topics every few seconds. A larger fleet would pay for that with too much memory.
_known_sortable = lru_cache(_MAX_KNOWN)(sortable)


def topic_of(entry: bytes) -> bytes:
    """Return the topic of what `sortable` has made."""
    return entry.partition(b"\0")[2]


async def in_order(topics: list[bytes], start: int = 0, stop: int | None = None) -> list[bytes]:
    """Return a slice of the sorted topics, and let live messages pass meanwhile."""
    starts = range(0, len(topics), _SORTED_AT_ONCE)
    entry_of = _known_sortable if len(topics) <= _MAX_KNOWN else sortable
    parts = [sorted(map(entry_of, topics[at : at + _SORTED_AT_ONCE]))[:stop] async for at in in_turns(starts)]
    first = [entry async for entry in in_turns(islice(heapq.merge(*parts), stop))]
    return list(map(topic_of, first[start:]))
