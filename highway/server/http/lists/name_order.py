"""Sort long lists without delaying clients, and names as people expect: `rack2` before `rack10`, else by their bytes."""

import heapq
import re
from collections.abc import Iterator, Sequence
from functools import lru_cache, partial
from itertools import islice

from highway.foundations.turns import in_turns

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
    parts[1::2] = [
        _remembered_key(digits) if len(digits) <= _REMEMBERED_DIGITS else _key_of_number(digits)
        for digits in parts[1::2]
    ]
    return b"".join(parts)


def sortable(topic: bytes) -> bytes:
    """Return the sort key, a NUL and the topic as one bytes object, which is cheaper than a tuple."""
    return order_key(topic) + b"\0" + topic


# Cached because the dashboard sorts the same topics every few seconds. Lists of more than _MAX_KNOWN topics bypass the
# cache, to bound its memory.
_known_sortable = lru_cache(_MAX_KNOWN)(sortable)


def _sortables(topics: list[bytes]) -> Iterator[bytes]:
    """Return the `sortable` of each topic. One pass over all of them is faster than a call for each."""
    keys = order_key(b"\0".join(topics)).split(b"\0")
    return map(b"\0".join, zip(keys, topics, strict=True))


def topic_of(entry: bytes) -> bytes:
    """Extract the topic from a result of `sortable`."""
    return entry.partition(b"\0")[2]


def name_key(name: str) -> str:
    """Like `order_key`, for a text such as a client id."""
    return order_key(name.encode()).decode()


async def ordered(topics: list[bytes], *, is_reversed: bool = False) -> Iterator[bytes]:
    """Return the topics in order. Each step of the iterator does some of the sorting, so use it with `in_turns`."""
    starts = range(0, len(topics), _SORTED_AT_ONCE)
    entries_of = partial(map, _known_sortable) if len(topics) <= _MAX_KNOWN else _sortables
    parts = [
        sorted(entries_of(topics[at : at + _SORTED_AT_ONCE]), reverse=is_reversed) async for at in in_turns(starts)
    ]
    return map(topic_of, heapq.merge(*parts, reverse=is_reversed))


async def in_order(
    topics: list[bytes], start: int = 0, stop: int | None = None, *, is_reversed: bool = False
) -> list[bytes]:
    """Return a slice of the sorted topics, yielding to the event loop while sorting."""
    first = islice(await ordered(topics, is_reversed=is_reversed), _at_most(stop, topics))
    return [topic async for topic in in_turns(first)][start:]


def _at_most(count: int | None, rows: Sequence[object]) -> int:
    """Limit a count from a request, which may be too large for `islice` on a 32-bit system."""
    return len(rows) if count is None else min(count, len(rows))
