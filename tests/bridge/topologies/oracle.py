"""Compute from the graph and the filters how often each broker must store a message, and compare."""

from functools import partial
from typing import NamedTuple

from tests.bridge.topologies import exceptions
from tests.bridge.topologies.graph import MOSQUITTO
from tests.bridge.topologies.ways import ways_from


class Expected(NamedTuple):
    topic: str | None  # None where no filter leads
    fewest: int
    most: int
    ways: list


def expectations(setting, batch):
    """Return what each broker must store of each message of a batch."""
    may_return = partial(exceptions.may_return_over_a_second_bridge, setting)
    ways = ways_from(setting.topology, batch.broker, batch.topic, may_return=may_return)
    repeating = _brokers_with_repeats(setting, ways)
    resent = exceptions.retained_again_by_mosquitto(setting, ways)
    expected = {}
    for broker, all_ways in ways.items():
        possible = [way for way in all_ways if resent[broker] > 1 or not _must_end(setting, way)]
        if not possible:
            expected[broker] = Expected(None, 0, 0, [])
            continue
        certain = [way for way in possible if not way.is_loop and not _may_end(setting, way)]
        # Even where repeats are allowed, a message may go round a loop only once more.
        most = (
            2 * len(possible) + 2 if broker in repeating else max(1, len(exceptions.separate_ways(setting, possible)))
        )
        most *= exceptions.resent_by_or_to_mosquitto(setting, possible) * resent[broker]
        expected[broker] = Expected(possible[0].topic, int(bool(certain)), most, certain or possible)
    return expected


def _steps(way):
    return [(way.arcs[:index], arc) for index, arc in enumerate(way.arcs)]


def _may_end(setting, way):
    return any(may_end(setting, *step) for step in _steps(way) for may_end in exceptions.MAY_END)


def _must_end(setting, way):
    """A written `max_hops` is a filter on which sites rely. A third party may drop the count."""
    if setting.has_on(way, MOSQUITTO):
        return False
    return any(exceptions.written_max_hops(setting, *step) for step in _steps(way))


def _brokers_with_repeats(setting, ways):
    """Return the brokers at which ways meet under an exception, and those behind them."""
    junctions = set()
    for broker, arriving in ways.items():
        last_arcs = {way.arcs[-1:] for way in arriving}
        if len(last_arcs) > 1 and any(may(setting, way) for way in arriving for may in exceptions.MAY_REPEAT):
            junctions.add(broker)
    behind = {broker for broker, arriving in ways.items() if any(junctions & {*way.brokers} for way in arriving)}
    # A copy that mosquitto has returned looks new, so it also goes back towards the broker of the original.
    for junction in junctions:
        for way in ways[junction]:
            if way.is_loop and setting.has_on(way, MOSQUITTO):
                onward = ways_from(setting.topology, junction, way.topic, came_by=way.arcs[-1].bridge)
                behind |= {broker for broker, arriving in onward.items() if arriving}
    return behind


def faults_of(batch, expected, stored):
    """Yield a line for each broker that has a batch wrong. `stored` counts copies by broker, payload and topic."""
    for broker, (topic, fewest, most, ways) in expected.items():
        for payload in batch.payloads:
            by_topic = stored[broker].get(payload, {})
            copies = by_topic.get(topic, 0)
            message = f"message {payload}, published at {batch.broker} on {batch.topic}"
            message += " (retained)" * batch.is_retained
            if strays := by_topic.keys() - {topic}:
                yield f"stray: {broker} has {message}, on {sorted(strays)}"
            elif copies < fewest:
                yield f"missing: {broker} lacks {message}; {_shown(ways)}"
            elif copies > most:
                yield f"repeated: {broker} has {copies} copies, not at most {most}, of {message}; {_shown(ways)}"
            else:
                continue
            break


def _shown(ways):
    paths = sorted((">".join(way.brokers) for way in ways), key=len)
    return f"ways: {', '.join(paths[:5])}" + ", ..." * (len(paths) > 5)
