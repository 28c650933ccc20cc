"""Finds the topics that go to a different log after the topic entries are edited."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from highway.broker.topic_tables import TopicMap
from highway.config.topics.topic_entries import Coverage
from highway.foundations.matching import DOLLAR_TOPICS
from highway.mqtt.topics import intersection, levels_cover, split_levels

NO_LOG = ""  # stands for the log of topics that are rejected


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
    places = _places(old)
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


def left_topics(old: Sequence[Route], new: Sequence[Route]) -> list[Move]:
    """Like `moved_topics`, but with the moves to NO_LOG, and without those of all `$` topics together."""
    moves = () if old == new else moved_topics(old, [*new, Route(b"#", NO_LOG), Route(DOLLAR_TOPICS, NO_LOG)])
    return [move for move in moves if move.topics.encode() != DOLLAR_TOPICS]


def by_new_log(names: Iterable[bytes], routes: Sequence[Route]) -> dict[str, list[bytes]]:
    """Group topic names by the log to which `routes` assign them."""
    places = _places(routes)
    grouped: dict[str, list[bytes]] = {}
    for name in names:
        matching = places.match(name)
        grouped.setdefault(routes[min(matching)].log if matching else NO_LOG, []).append(name)
    return grouped


def _places(routes: Sequence[Route]) -> TopicMap[int]:
    places: TopicMap[int] = TopicMap()  # a lookup tree avoids comparing thousands of filters pairwise
    for place, route in enumerate(routes):
        places.set(route.topic_filter, places.get(route.topic_filter, place))
    return places
