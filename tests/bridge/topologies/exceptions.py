"""Every exception to the oracle's rule, that a message is stored exactly once wherever its filters lead."""

from collections import Counter
from itertools import product
from math import prod
from typing import NamedTuple

from tests.bridge.topologies.graph import MOSQUITTO, RELEASE, Bridge, Topology
from tests.bridge.topologies.ways import has_shortcut, ways_from


class Setting(NamedTuple):
    """The circumstances of a message."""

    topology: Topology
    is_retained: bool
    late: tuple[Bridge, ...]  # the bridges that had never connected when it was published
    interruptions: dict[Bridge, int]  # the outages and restarts while it was under way or retained

    def has_on(self, way, kind):
        return any(self.topology.kinds[broker] == kind for broker in way.brokers)

    def counted_hops(self, arcs):
        """Return the most hops that a message can have after some arcs. Only Highway's bridges count."""
        return sum(not self.topology.is_third_party(arc.bridge.owner) for arc in arcs)


def has_hidden_loop(topology, topics):
    """Return whether a message can circulate where no broker of the current code can tell; seeds leave that out.

    MQTT 3 drops the trail on the loop, and a third party then returns the message to a broker of 0.17.0. That broker
    passes it on exactly as a plain gateway passes on a new reading. To end the loop would therefore also end a chain.
    """
    for broker, topic in product(topology.kinds, topics):
        for way in ways_from(topology, broker, topic)[broker]:
            drops_trail = any(arc.bridge.is_mqtt_3 for arc in way.arcs)
            returns = [arc for arc in way.arcs if topology.is_third_party(arc.source)]
            if drops_trail and any(topology.kinds[arc.target] == RELEASE for arc in returns):
                return True
    return False


# Where a message may end early. Each function gets the arcs that the message has crossed, and the next arc.


def _limit(before, arc, limit):
    """Return a bridge's hop limit. A fetching bridge inherits the limit of one that has just fetched the message."""
    if arc.is_fetched and before and before[-1].is_fetched:
        return max(limit, before[-1].bridge.max_hops or 1)
    return limit


def written_max_hops(setting, before, arc):
    limit = arc.bridge.max_hops
    return limit is not None and setting.counted_hops(before) >= _limit(before, arc, limit)


def one_hop_of_the_release(setting, before, arc):
    has_default = setting.topology.kinds[arc.bridge.owner] == RELEASE and arc.bridge.max_hops is None
    return has_default and setting.counted_hops(before) >= _limit(before, arc, 1)


def third_party_to_third_party(setting, before, arc):
    """That still needs `max_hops: 2` if it takes two of Highway's bridges."""
    is_third_party = setting.topology.is_third_party
    if not is_third_party(arc.target) or not any(is_third_party(one.source) for one in before):
        return False
    if not is_third_party(arc.bridge.owner):
        return arc.bridge.max_hops is None and setting.counted_hops(before) > 0
    # A third party's own bridge could hide a loop too, so it isn't sent what has crossed two of Highway's bridges.
    return not is_third_party(arc.source) and setting.counted_hops(before) > 1


def before_the_first_subscription(setting, _before, arc):
    """An incoming filter starts when the other broker accepts it. Only retained messages are fetched from before."""
    return arc.is_fetched and arc.bridge in setting.late and not setting.is_retained


def outage_of_mosquittos_mqtt_5_bridge(setting, _before, arc):
    """That bridge asks for no Session Expiry Interval, so no broker queues messages for it."""
    bridge = arc.bridge
    has_no_session = setting.topology.is_third_party(bridge.owner) and not bridge.is_mqtt_3
    return has_no_session and arc.is_fetched and setting.interruptions[bridge] > 0 and not setting.is_retained


MAY_END = [
    written_max_hops,
    one_hop_of_the_release,
    third_party_to_third_party,
    before_the_first_subscription,
    outage_of_mosquittos_mqtt_5_bridge,
]


# Where ways that meet may each bring copies. Each function gets one of these ways.


def ring_with_the_release(setting, way):
    return setting.has_on(way, RELEASE)


def ring_before_all_links_had_connected(setting, _way):
    return bool(setting.late)


def may_return_over_a_second_bridge(setting, arc, back):
    """Two brokers with a bridge each are a mesh of two, so the first two exceptions above apply to them too."""
    has_release = RELEASE in (setting.topology.kinds[arc.source], setting.topology.kinds[arc.target])
    return has_release or arc.bridge in setting.late or back.bridge in setting.late


def ring_with_mosquitto(setting, way):
    """mosquitto passes on whatever it gets, and tells nobody where to."""
    return setting.has_on(way, MOSQUITTO)


MAY_REPEAT = [ring_with_the_release, ring_before_all_links_had_connected, ring_with_mosquitto]


# How many copies there may be otherwise.


def separate_ways(setting, ways):
    """Of all ways to one broker, return those that may each bring a copy, such as both halves of a two-way ring.

    No broker on such a way has a direct link to a later one, so none can know that the message takes another way too.
    """
    return [way for way in ways if not has_shortcut(setting.topology, way)]


def resent_by_or_to_mosquitto(setting, ways):
    """Return the factor for ways with links that deliver at least once: each interruption can repeat a message."""
    links = {arc.bridge for way in ways for arc in way.arcs}
    is_third_party = setting.topology.is_third_party
    unsure = [one for one in links if is_third_party(one.owner) or is_third_party(one.remote)]
    return prod(1 + setting.interruptions[one] for one in unsure)


def retained_again_by_mosquitto(setting, ways):
    """Return a factor by broker. `ways` has all ways of a message, by broker.

    At each connection, mosquitto's bridge fetches every retained message, and sends every one twice, even back to
    where it came from.
    """
    topology, factors = setting.topology, Counter()
    holders = {(way.end, way.topic) for arriving in ways.values() for way in arriving}
    for holder, topic in holders if setting.is_retained else ():
        for arc, renamed in topology.leaving(holder, topic):
            if topology.is_third_party(arc.bridge.owner) and setting.interruptions[arc.bridge]:
                onward = ways_from(topology, arc.target, renamed, came_by=arc.bridge)
                factors.update({name: 2 * setting.interruptions[arc.bridge] * len(onward[name]) for name in onward})
    return {name: 1 + factors[name] for name in ways}
