"""Find the loops that are endless with 0.17.0 too, so that the seeds can leave them out.

This is a model of that release's hop count. It chooses topologies, and has no part in the oracle.
"""

from graphlib import CycleError, TopologicalSorter
from typing import NamedTuple

from tests.bridge.topologies.graph import Bridge

MOST_HOPS = 3  # more than any `max_hops` of a seed, so higher counts behave alike


class Copy(NamedTuple):
    broker: str
    came_by: Bridge | None = None
    hops: int = 0
    is_reversed: bool = False  # a Highway's bridge has sent the hop count to a third party


def _after(topology, copy, arc, topic):
    """Return the copy that an arc makes; None if 0.17.0 stops it."""
    bridge = arc.bridge
    if bridge == copy.came_by:
        return None
    if topology.is_third_party(bridge.owner):
        # A Highway takes a hop count in the usual order for a client's copy of a property, and begins again.
        is_copied = not copy.is_reversed and not topology.is_third_party(arc.target)
        if bridge.is_mqtt_3 or is_copied:
            return Copy(arc.target, bridge)
        return Copy(arc.target, bridge, copy.hops, copy.is_reversed)
    is_sent_on = any(not one.is_fetched for one, _ in topology.leaving(arc.target, topic))
    may_be_new = topology.is_third_party(arc.source) and copy.is_reversed and not is_sent_on
    if copy.hops >= (bridge.max_hops or 1) and not may_be_new:
        return None
    return Copy(arc.target, bridge, min(copy.hops + 1, MOST_HOPS), topology.is_third_party(arc.target))


def is_endless_with_release(topology, topics):
    """Return whether a message on one of the topics would circulate for ever if every Highway ran 0.17.0."""
    successors = {}
    waiting = [(Copy(broker), topic) for broker in topology.kinds for topic in topics]
    while waiting:
        copy, topic = state = waiting.pop()
        if state not in successors:
            leaving = topology.leaving(copy.broker, topic)
            copies = [(_after(topology, copy, arc, renamed), renamed) for arc, renamed in leaving]
            successors[state] = [one for one in copies if one[0] is not None]
            waiting += successors[state]
    try:
        TopologicalSorter(successors).prepare()
    except CycleError:
        return True
    return False
