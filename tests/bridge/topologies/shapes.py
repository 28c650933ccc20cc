"""Draw a random topology."""

from dataclasses import replace
from itertools import combinations, pairwise

from tests.bridge.topologies.exceptions import has_hidden_loop
from tests.bridge.topologies.graph import CURRENT, MOSQUITTO, RELEASE, Bridge, Topology
from tests.bridge.topologies.old_loops import is_endless_with_release

LEVELS = ("readings", "commands", "shared")
TREES = ("chain", "star", "tree")
SHAPES = (*TREES, "tree", "one-way ring", "two-way ring", "full mesh", "full mesh", "random graph", "closed chain")
# The members that don't run the current code. Processes are slow, so most seeds have none.
GUESTS = [[]] * 9 + [[MOSQUITTO]] * 2 + [[RELEASE]] * 2 + [[MOSQUITTO] * 2, [RELEASE] * 2, [MOSQUITTO, RELEASE]]


def topics_of(topology):
    """Return a topic for each filter of the bridges, as each end names it, and one that no bridge carries."""
    topics = {"private/x"}
    for bridge in topology.bridges:
        for prefix in (bridge.local_prefix, bridge.remote_prefix):
            topics |= {f"{prefix}{level}/x" for level in bridge.sends + bridge.fetches}
    return sorted(topics)


def draw_topology(chance):
    shape, guests = chance.choice(SHAPES), chance.choice(GUESTS)
    while True:
        topology = _closed_chain(chance) if shape == "closed chain" else _draw(chance, shape, guests)
        topics = topics_of(topology)
        if not is_endless_with_release(topology, topics) and not has_hidden_loop(topology, topics):
            return topology


def _draw(chance, shape, guests):
    fewest = 2 if shape in ("chain", "one-way ring") else 3
    names = "abcdef"[: chance.randint(max(fewest, len(guests) + 1), 6)]
    members = [*guests, *[CURRENT] * (len(names) - len(guests))]
    kinds = dict(zip(names, chance.sample(members, len(members)), strict=True))
    pairs = _pairs(chance, shape, names)
    if shape in TREES and chance.random() < 0.3:
        bridges = _renaming_bridges(chance, kinds, pairs)
    else:
        draw_levels = _level_drawer(chance, shape)
        bridges = [bridge for pair in pairs for bridge in _link(chance, kinds, *pair, *draw_levels())]
    if shape in TREES and chance.random() < (0.6 if guests else 0.2):
        bridges = _with_hop_limits(chance, kinds, bridges)
    return Topology(shape, kinds, _merged(bridges))


def _pairs(chance, shape, names):
    """Return the linked brokers. In a tree, each pair is a child and its parent, and parents come first."""
    if shape == "chain":
        return [(child, parent) for parent, child in pairwise(names)]
    if shape == "star":
        return [(child, names[0]) for child in names[1:]]
    if shape == "full mesh":
        return list(combinations(names, 2))
    if shape.endswith("ring"):
        return list(pairwise(names + names[0]))
    tree = [(child, chance.choice(names[:index])) for index, child in enumerate(names) if index]
    if shape == "tree":
        return tree
    others = [(second, first) for first, second in combinations(names, 2) if (second, first) not in tree]
    return tree + chance.sample(others, chance.randint(1, min(4, len(others))))


def _some(chance, levels):
    return tuple(level for level in levels if chance.random() < 0.7)


def _level_drawer(chance, shape):
    """Return a function that draws the levels that a link carries up, and those that it carries down."""
    if shape == "one-way ring":
        return lambda: (("shared", *_some(chance, LEVELS[:2])), ())
    if shape in ("two-way ring", "full mesh"):
        return lambda: (("shared", *_some(chance, LEVELS[:1])), ("shared", *_some(chance, LEVELS[:1])))
    if chance.random() < 0.5:
        return lambda: (("readings", *_some(chance, LEVELS[2:])), _some(chance, LEVELS[1:]))
    return lambda: (_some(chance, LEVELS) or LEVELS, _some(chance, LEVELS))


def _link(chance, kinds, lower, upper, up, down, prefix=""):
    """Return the one or two bridges of a link. The upper broker's names have the `prefix`."""
    of_lower = Bridge(lower, upper, remote_prefix=prefix)
    of_upper = Bridge(upper, lower, local_prefix=prefix)
    by_lower = [replace(of_lower, sends=up, fetches=down)]
    by_upper = [replace(of_upper, sends=down, fetches=up)]
    both_send = [replace(of_lower, sends=up), replace(of_upper, sends=down)]
    both_fetch = [replace(of_lower, fetches=down), replace(of_upper, fetches=up)]
    bridges = chance.choice([by_lower, by_lower, by_upper, by_upper, both_send, both_fetch])
    return [
        replace(bridge, is_mqtt_3=kinds[bridge.owner] == MOSQUITTO and chance.random() < 0.5)
        for bridge in bridges
        if bridge.arcs
    ]


def _merged(bridges):
    """Join the bridges that one broker has to the same remote broker, as in a ring of two."""
    by_name = {}
    for bridge in bridges:
        first = by_name.setdefault(bridge.name, bridge)
        if first is not bridge:
            sends, fetches = first.sends + bridge.sends, first.fetches + bridge.fetches
            by_name[bridge.name] = replace(first, sends=sends, fetches=fetches)
    return list(by_name.values())


def _renaming_bridges(chance, kinds, pairs):
    """Return the bridges of a tree in which most links put the child's topics below a prefix."""
    bridges = []
    below = {name: [] for name in kinds}  # the first levels that a broker has from its children's prefixes
    for child, parent in reversed(pairs):
        has_prefix = chance.random() < 0.7
        up = ("readings", *_some(chance, LEVELS[2:]), *below[child])
        down = (*_some(chance, LEVELS[1:]), *below[child])
        bridges += _link(chance, kinds, child, parent, up, down, f"site-{child}/" if has_prefix else "")
        below[parent] += [f"site-{child}"] if has_prefix else below[child]
    return bridges


def _with_hop_limits(chance, kinds, bridges):
    """Write `max_hops` as an upgraded site has it: 1 as a filter, or 2 on a regional broker."""
    names = {bridge.name for bridge in bridges}
    limited = []
    for bridge in bridges:
        # A limit only counts, so with 2, a message would return over a link's second bridge.
        has_second = f"{bridge.remote}-{bridge.owner}" in names
        limit = chance.choice([None, None, 1] if has_second else [None, 1, 2, 2])
        limited.append(bridge if kinds[bridge.owner] == MOSQUITTO else replace(bridge, max_hops=limit))
    return limited


def _closed_chain(chance):
    """Return a one-way chain of Highways, whose ends a mosquitto joins with at least one bridge of its own."""
    names = "abcde"[: chance.randint(2, 4)]
    kinds = dict.fromkeys(names, CURRENT) | {"m": MOSQUITTO}
    bridges = [bridge for pair in pairwise(names) for bridge in _link(chance, kinds, *pair, ("shared",), ())]
    is_mqtt_3 = chance.random() < 0.75
    its_fetch = Bridge("m", names[-1], fetches=("shared",), is_mqtt_3=is_mqtt_3)
    its_send = Bridge("m", names[0], sends=("shared",), is_mqtt_3=is_mqtt_3)
    to_it = Bridge(names[-1], "m", sends=("shared",))
    from_it = Bridge(names[0], "m", fetches=("shared",))
    closing = chance.choice([[its_fetch, its_send], [to_it, its_send], [its_fetch, from_it]])
    return Topology("closed chain", kinds, bridges + closing)
