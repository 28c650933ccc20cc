"""Listing the retained messages page by page takes one pass over them, and each page is up to date."""

import asyncio
import random

import pytest

from highway.server.http.lists.retained_pages import RetainedPages
from tests.broker.harness import BrokerHarness
from tests.harness import packets
from tests.harness.depth import seeds
from tests.harness.timing import calls_of


def retain(harness, topics, payload=b"on"):
    harness.connect("office").send(b"".join(packets.publish(topic, payload, retain=True) for topic in topics))


def page_of(pages, topic_filter, after, limit):
    messages, total = asyncio.run(pages.page(topic_filter.encode(), after.encode(), limit))
    return [message.topic_name.decode() for message in messages], total


def calls_of_a_listing(directory, count):
    harness, listed = BrokerHarness(directory), [""]
    topics, pages = [f"dev/{number}/state" for number in range(count)], RetainedPages(harness.broker.core)
    retain(harness, topics)

    async def list_all():
        while messages := (await pages.page(b"dev/+/state", listed[-1].encode(), 20))[0]:
            listed.extend(message.topic_name.decode() for message in messages)

    calls = calls_of(lambda: asyncio.run(list_all()))
    assert listed[1:] == sorted(topics)
    return calls


@pytest.mark.interpreted("counts calls")
@pytest.mark.slow
def test_listing_ten_times_the_messages_costs_ten_times_as_much(tmp_path):
    few, many = (calls_of_a_listing(tmp_path / str(count), count) for count in (200, 2000))
    assert many < 15 * few


@pytest.mark.parametrize("seed", seeds(3))
def test_each_page_shows_the_messages_that_are_retained_at_its_time(tmp_path, seed):
    chance, harness, present = random.Random(seed), BrokerHarness(tmp_path), set()
    pages, topics = RetainedPages(harness.broker.core), [f"{a}/{b}" for a in "abc" for b in range(8)]
    filters = {"#": "", "+/+": "", "a/#": "a/", "b/+": "b/", "+/3": "/3", "c/1": "c/1"}  # with the text that they match
    for _ in range(60):
        added, deleted = chance.sample(topics, 3), chance.sample(topics, 2)
        retain(harness, added)
        retain(harness, deleted, b"")
        present = present.union(added).difference(deleted)
        topic_filter, after = chance.choice(list(filters)), chance.choice(["", *topics])
        matching = sorted(topic for topic in present if filters[topic_filter] in topic)
        assert page_of(pages, topic_filter, after, 2) == ([one for one in matching if one > after][:2], len(matching))
    harness.advance(60)
    assert harness.broker.core.retained.watchers == []
