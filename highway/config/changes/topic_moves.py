"""Finds the topics that go to a different log after the topic entries are edited."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from highway.broker.topic_tables import TopicMap
from highway.config.topics.topic_entries import Coverage
from highway.mqtt.topics import intersection, levels_cover, split_levels


class Route(NamedTuple):
    """The filter and the log of a topic entry. A topic is stored in the log of the first route that matches it."""

    topic_filter: bytes
    log: str


class Move(NamedTuple):
    """Some or all topics that match the filter `topics` move from `old_log` to `new_log`."""

    topics: str
    old_log: str
    new_log: str


def moved_topics(old: Sequence[Route], new: Sequence[Route]) -> Iterator[Move]:
    """Yield the topics whose log differs between the `old` and `new` routes, in the order of the new routes."""
    if old == new:
        return
    places: TopicMap[int] = TopicMap()  # a lookup tree avoids comparing thousands of filters pairwise
    for place, route in enumerate(old):
        places.set(route.topic_filter, places.get(route.topic_filter, place))
    taken = Coverage()
    for route in new:
        for place in sorted(places.match(route.topic_filter)):
            before = old[place]
            shared = None if before.log == route.log else intersection(route.topic_filter, before.topic_filter)
            if shared is None or taken.find(shared.decode()) is not None:
                continue
            earlier = (old[other].topic_filter for other in places.match(shared) if other < place)
            if not any(levels_cover(split_levels(wide), split_levels(shared)) for wide in earlier):
                yield Move(shared.decode(), before.log, route.log)
        taken.add(route.topic_filter.decode())
