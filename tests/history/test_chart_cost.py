"""A chart of held values or of counters reads only what its period and its sensors need."""

import asyncio
import random
from collections import Counter
from contextlib import aclosing

import pytest

from highway.history import search
from highway.readings.runs import RunMaker
from highway.storage.segment.postings import MAX_NAME_BYTES
from tests.history.answers import chart
from tests.history.held_site import running_site
from tests.history.simulated_site import DAY_S, LOG

DAYS = 40


@pytest.fixture
def work(monkeypatch):
    """Count the records that charts read from a log, and the messages that they parse."""
    counts, scan, add = Counter(), search.scan, RunMaker.add

    async def counted_scan(*arguments):
        async with aclosing(scan(*arguments)) as batches:
            async for batch, unread in batches:
                counts["read"] += batch.count
                yield batch, unread

    def counted_add(maker, readings):
        counts["parsed"] += len(readings.offsets)
        add(maker, readings)

    monkeypatch.setattr(search, "scan", counted_scan)
    monkeypatch.setattr(RunMaker, "add", counted_add)
    return counts


def report(fill, history=None, **query):
    """Return each topic's mean in the last hour."""

    async def run():
        async with running_site(history, only_changes=True, time_field=None) as site:
            site.log_keys["retention_ms"] = None
            site.reload()
            await fill(site)
            asked = {"topic": "hall/+", "field": "v", "from": "1h", "aggregate": "mean", "hold": "true"}
            return await chart(site, **asked | query)

    return {one["topic"]: one["points"][0]["value"] for one in asyncio.run(run())["series"]}


def old_hall(idle_topic=b"hall/idle"):
    """Return a function that stores one old value of an idle machine, and then 100 values a day of a busy machine."""

    async def fill(site):
        site.store(LOG, b'{"v": 7}', topic=idle_topic)
        for day in range(DAYS):
            site.clock.advance(DAY_S)
            site.store(LOG, *[b'{"v": %d, "pad": "%040d"}' % (day, row) for row in range(100)], topic=b"hall/busy")
            site.checkpoint()
        site.clock.advance(7200)

    return fill


@pytest.mark.parametrize("topic", ["hall/+", "hall/a"])
def test_an_hour_does_not_parse_the_day_before(work, topic):
    async def fill(site):
        site.store(LOG, *[b'{"v": 1}'] * 500, topic=b"hall/a")
        site.clock.advance(3.5 * 3600)
        site.store(LOG, b'{"v": 2}', topic=b"hall/a")
        site.clock.advance(1.5 * 3600)

    assert report(fill, topic=topic) == {"hall/a": 2}
    assert work["parsed"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["hall/+", "#"])
def test_a_wildcard_reads_old_messages_only_for_the_topics_that_need_them(work, topic):
    assert report(old_hall(), topic=topic) == {"hall/busy": DAYS - 1, "hall/idle": 7}
    assert work["read"] <= 5 * 100


@pytest.mark.slow
def test_a_wildcard_reads_old_blocks_only_for_the_topics_that_need_them(work):
    rng = random.Random(0)

    async def fill(site):
        site.store(LOG, b'{"v": 7}', topic=b"hall/idle")
        for day in range(12):
            for machine in range(10):
                noise = rng.randbytes(4000).hex().encode()  # so that each span gets its own entry in the index
                site.store(LOG, b'{"v": %d, "noise": "%s"}' % (day, noise), topic=b"hall/%d" % machine)
            await site.write_all()
            site.pass_time(3 * DAY_S)

    assert report(fill, "1y") == {"hall/idle": 7} | {f"hall/{machine}": 11 for machine in range(10)}
    assert work["read"] <= 6 * 11


def test_a_topic_that_the_index_does_not_list_is_found():
    name = "hall/" + "x" * MAX_NAME_BYTES
    assert report(old_hall(name.encode())) == {"hall/busy": DAYS - 1, name: 7}


def test_more_topics_than_can_be_listed_give_the_same_answer(monkeypatch):
    monkeypatch.setattr(search, "_MAX_LISTED_TOPICS", 1)
    assert report(old_hall()) == {"hall/busy": DAYS - 1, "hall/idle": 7}


def test_a_value_from_a_clock_that_is_ahead_is_found_behind_a_later_message():
    async def run():
        async with running_site(only_changes=True) as site:
            now_ms = site.clock.now_ms()
            site.store(LOG, b'{"ts": %d, "v": 1}' % (now_ms + 23 * 3_600_000), topic=b"hall/a")
            site.clock.advance(20 * 3600)
            site.store(LOG, b'{"ts": %d, "v": 2}' % site.clock.now_ms(), topic=b"hall/a")
            site.clock.advance(20 * 3600)
            return await chart(site, topic="hall/+", aggregate="max", hold="true", **{"from": "1h"})

    assert asyncio.run(run())["series"][0]["points"][0]["value"] == 1


def increases():
    """Return the last hour's growth at a site with a dead, a busy, a new and a returning counter."""

    async def run():
        async with running_site(None, only_changes=False, time_field=None) as site:
            site.log_keys["retention_ms"] = None
            site.reload()
            site.store(LOG, b'{"v": 40}', topic=b"hall/back")
            for day in range(10):
                for topic in b"hall/dead", b"hall/busy":
                    site.store(LOG, *[b'{"v": %d}' % day] * 100, topic=topic)
                site.checkpoint()
                site.clock.advance(DAY_S)
            site.clock.advance(2 * DAY_S)
            site.store(LOG, b'{"v": 20}', topic=b"hall/busy")
            site.clock.advance(7200)
            for topic, values in {b"hall/busy": [21], b"hall/new": [5, 7], b"hall/back": [100]}.items():
                site.store(LOG, *[b'{"v": %d}' % value for value in values], topic=topic)
            site.clock.advance(60)
            return await chart(site, topic="hall/+", field="v", aggregate="increase", **{"from": "1h"})

    return {one["topic"]: one["points"][0]["value"] for one in asyncio.run(run())["series"]}


@pytest.mark.slow
@pytest.mark.parametrize("lists_topics", [True, False])
def test_only_the_counters_without_an_earlier_reading_are_parsed_further_back(work, monkeypatch, lists_topics):
    if not lists_topics:
        monkeypatch.setattr(search, "_MAX_LISTED_TOPICS", 1)
    assert increases() == {"hall/back": 60, "hall/busy": 1, "hall/new": 2}
    assert work["parsed"] < 20
