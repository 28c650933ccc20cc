"""Find the few access rules that can overlap a topic or topic filter.

A customer with 500 devices has 500 rules, and may have as many subscriptions. Comparing all pairs takes a second.
"""

from collections.abc import Iterable
from itertools import chain

from highway.broker.topic_tables import TopicMap
from highway.foundations.matching import DOLLAR_TOPICS


class FilterIndex:
    """An index of a list of topic filters, in whose levels placeholders may stand for any text."""

    __slots__ = ("_places",)

    def __init__(self, topic_filters: Iterable[bytes]) -> None:
        self._places: TopicMap[list[int]] = TopicMap()
        for place, topic_filter in enumerate(topic_filters):
            widened = _without_placeholders(topic_filter)
            if widened not in self._places:
                self._places.set(widened, [])
            self._places[widened].append(place)

    def places_of(self, topic: bytes) -> list[int]:
        """Return the sorted places of all filters that overlap a topic or topic filter, and perhaps of a few others."""
        return sorted(chain.from_iterable(self._places.match(topic)))


def _without_placeholders(topic_filter: bytes) -> bytes:
    """Return a filter that matches all topics of `topic_filter`, whatever its placeholders stand for."""
    levels = topic_filter.split(b"/")
    if levels[0] == DOLLAR_TOPICS or (levels[0].startswith(b"$") and b"%" in levels[0]):
        return DOLLAR_TOPICS  # `+` doesn't match a first level that begins with `$`
    return b"/".join(b"+" if b"%" in level else level for level in levels)
