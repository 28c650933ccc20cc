"""Follow the filters from the broker at which a message is published."""

from typing import NamedTuple

from tests.bridge.topologies.graph import Arc


class Way(NamedTuple):
    """A path that visits no broker twice, except that its last step may close a loop."""

    brokers: tuple[str, ...]
    arcs: tuple[Arc, ...]
    topic: str  # the message's name at the end

    @property
    def end(self):
        return self.brokers[-1]

    @property
    def is_loop(self):
        return self.end in self.brokers[:-1]


def ways_from(topology, broker, topic, came_by=None, may_return=lambda _arc, _back: False):
    """Return all ways of a message, by the broker at their end. The first broker has a way without arcs."""
    ways = {name: [] for name in topology.kinds}
    waiting = [Way((broker,), (), topic)]
    while waiting:
        way = waiting.pop()
        ways[way.end].append(way)
        if way.is_loop:
            continue
        for arc, renamed in topology.leaving(way.end, way.topic):
            is_echo = not way.arcs and arc.bridge == came_by
            if not is_echo and not _turns_back(topology, way, arc, may_return):
                waiting.append(Way((*way.brokers, arc.target), (*way.arcs, arc), renamed))
    return ways


def has_shortcut(topology, way):
    """Return whether a broker on a way also passes the message directly to a later one than the next."""
    return way.is_loop or any(
        arc.target in way.brokers[index + 2 :]
        for index, broker in enumerate(way.brokers)
        for arc, _ in topology.leaving(broker, way.topic)
    )


def _turns_back(topology, way, arc, may_return):
    """A link is no loop, even if it has two bridges, unless its brokers can't tell that they belong together."""
    if not way.arcs or arc.target != way.arcs[-1].source:
        return False
    has_third_party = topology.is_third_party(arc.source) or topology.is_third_party(arc.target)
    return arc.bridge == way.arcs[-1].bridge or not (has_third_party or may_return(way.arcs[-1], arc))
