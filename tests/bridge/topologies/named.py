"""Topologies that every run of the tests tries, whatever the seeds draw."""

from itertools import combinations, pairwise

from tests.bridge.topologies.graph import CURRENT, MOSQUITTO, RELEASE, Bridge, Topology

SHARED, READINGS, COMMANDS = ("shared",), ("readings",), ("commands",)


def _of(shape, *bridges, **kinds):
    names = sorted({name for bridge in bridges for name in (bridge.owner, bridge.remote)})
    return Topology(shape, dict.fromkeys(names, CURRENT) | kinds, list(bridges))


def _two_way(pairs):
    return [Bridge(*pair, SHARED, SHARED) for pair in pairs]


def _sending(names):
    return [Bridge(*pair, SHARED) for pair in pairwise(names)]


def _tiers(max_hops=None):
    """Return the bridges of a gateway (g), a regional broker (r) and a centre (c)."""
    return [Bridge("g", "r", READINGS, COMMANDS), Bridge("r", "c", READINGS, COMMANDS, max_hops=max_hops)]


_FETCHING_PAIR = [Bridge("a", "b", fetches=SHARED), Bridge("b", "a", fetches=SHARED)]
_MOSQUITTO_SENDS = Bridge("m", "a", sends=SHARED, is_mqtt_3=True)
_MOSQUITTO_FETCHES = Bridge("m", "c", fetches=SHARED, is_mqtt_3=True)

_ALL = [
    _of("three tiers", *_tiers()),
    _of("three tiers with an old gateway", *_tiers(max_hops=2), g=RELEASE),
    _of("pair that sends", *_sending("aba")),
    _of("pair that fetches", *_FETCHING_PAIR),
    _of("pair with an old member that fetches", *_FETCHING_PAIR, b=RELEASE),
    _of("one-way ring of three", *_sending("abca")),
    _of("two-way ring of four", *_two_way(pairwise("abcda"))),
    _of("full mesh of four", *_two_way(combinations("abcd", 2))),
    _of("full mesh with an old member", *_two_way(combinations("abc", 2)), b=RELEASE),
    _of("chain through mosquitto", *_two_way(["am", "bm", "bc"]), m=MOSQUITTO),
    _of("loop that mosquitto sends into", *_sending("abm"), _MOSQUITTO_SENDS, m=MOSQUITTO),
    _of(
        "loop that mosquitto fetches from",
        *_sending("ac"),
        _MOSQUITTO_FETCHES,
        Bridge("a", "m", fetches=SHARED),
        m=MOSQUITTO,
    ),
    _of(
        "pair with mosquitto that fetches",
        Bridge("a", "m", fetches=SHARED),
        Bridge("m", "a", fetches=SHARED),
        m=MOSQUITTO,
    ),
    _of(
        "loop with MQTT 5 bridges of mosquitto",
        *_sending("abc"),
        Bridge("m", "c", fetches=SHARED),
        Bridge("m", "a", sends=SHARED),
        m=MOSQUITTO,
    ),
    _of("loop with both protocols", *_sending("abc"), _MOSQUITTO_FETCHES, Bridge("m", "a", sends=SHARED), m=MOSQUITTO),
    # With only two Highways, this loop is endless with 0.17.0 too.
    _of("loop with two bridges of mosquitto", *_sending("abc"), _MOSQUITTO_FETCHES, _MOSQUITTO_SENDS, m=MOSQUITTO),
]
NAMED = {topology.shape: topology for topology in _ALL}
