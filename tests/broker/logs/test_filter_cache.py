"""The filters of a fleet differ only in a name, so their logs are looked up once."""

import random
from dataclasses import replace
from itertools import product

import pytest

from highway.broker.logs.topic_logs import Logs
from highway.broker.operations.lag import session_lag
from highway.broker.settings import TopicEntry
from highway.storage import Durability
from tests.broker.flood_protection.awaited_messages import command, sleep
from tests.broker.harness import BrokerHarness

ENTRIES = [
    (topic_filter, log, Durability.FAST)
    for topic_filter, log in [(b"a/+", "own"), (b"+/b", "x"), (b"b/#", "y"), (b"/c", "z"), (b"#", "other")]
]


def test_a_reload_and_a_list_do_not_search_the_entries_for_each_sensor(tmp_path, monkeypatch):
    harness = BrokerHarness(tmp_path, ENTRIES)
    for number in range(30):
        sleep(harness, f"s{number}", f"fleet/{number}/#")
    searches, matching = [], Logs._matching
    monkeypatch.setattr(Logs, "_matching", lambda logs, name: searches.append(name) or matching(logs, name))
    entries = (TopicEntry(b"fleet/+/cmd", "x"), *harness.settings.entries)
    harness.broker.reconfigure(replace(harness.settings, entries=entries))
    command(harness, b"1", topic="fleet/7/cmd")
    assert sum(session_lag(session).messages for session in harness.broker.sessions.values()) == 1
    assert len(searches) < 15


@pytest.mark.slow
def test_remembered_logs_are_those_that_a_search_finds(tmp_path):
    harness = BrokerHarness(tmp_path, ENTRIES, per_topic={"own": 2})
    logs, chance = harness.broker.logs, random.Random(1)
    *entries, other = harness.settings.entries
    levels = [b"a", b"b", b"c", b"d", b"", b"$d", b"+"]
    filters = [b"/".join(pair) + end for pair in product(levels, repeat=2) for end in (b"", b"/#", b"/d")]
    for topic in ["a/d", "/c", "b/d", "a/c", "d/b", "a/a", "d/d"] * 3:
        harness.broker.reconfigure(replace(harness.settings, entries=(*chance.sample(entries, 2), other)))
        for _ in range(2):
            for name in filters:
                assert logs.holding([name]) == logs.feeds_of([name]) | {one.feed for one in logs._former_logs.of(name)}
            command(harness, b"1", topic=topic)
