"""Compare a bridge's incoming filters with each other.

A bridge may have hundreds of filters, so the functions first compare the levels before the first wildcard.
"""

from collections.abc import Iterable

from highway.mqtt.topics import intersection


def overlap(one: str, other: str) -> bool:
    """Return whether two filters have topics in common."""
    return intersection(one.encode(), other.encode()) is not None


def covers(wide: str, narrow: str) -> bool:
    """Return whether `wide` matches all topics of `narrow`."""
    return narrow.startswith(_fixed_start(wide)) and intersection(wide.encode(), narrow.encode()) == narrow.encode()


def find_overlap(topic_filters: Iterable[str]) -> tuple[str, str] | None:
    """Return two filters that have topics in common, or None if there is no such pair."""
    ordered = sorted(topic_filters, key=_fixed_start)
    for index, one in enumerate(ordered):
        start = _fixed_start(one)
        for other in ordered[index + 1 :]:
            if not other.startswith(start):
                break  # because of the order, no later filter has this start either
            if overlap(one, other):
                return one, other
    return None


def _fixed_start(topic_filter: str) -> str:
    """Return the levels before the first wildcard."""
    return topic_filter.partition("+")[0].removesuffix("#").removesuffix("/")
