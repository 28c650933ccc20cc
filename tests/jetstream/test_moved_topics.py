"""A publisher's messages keep their order while the nodes move its topic to another log, one after the other."""

import asyncio
from dataclasses import replace

import pytest

from highway.broker.settings import TopicEntry
from highway.jetstream.link import Link
from highway.storage import LogSettings
from tests.harness import packets
from tests.jetstream.nodes import SESSION, add_log, post, run_until

FILTERS = ["new/#", "$share/workers/new/#"]


def subscribe(node, topic_filter):
    client = node.connect5("s", receive_maximum=1, **SESSION)
    assert client.subscribe((topic_filter, 1)) == [1]
    return client


def numbers_of(nodes, client, count):
    found = []

    def has_all():
        found.extend(int(message.payload) for message in client.drain())
        return len(found) >= count

    run_until(nodes, has_all)
    return found


def move_at_once(node):
    """Like `add_log`, but without waiting for pending appends."""
    assert node.engine.complete(node.storage.cluster.change_settings(None, b"with the new log"))
    node.storage.change_logs([LogSettings("new")])
    node.broker.reconfigure(replace(node.settings, entries=(TopicEntry(b"new/#", "new"), *node.settings.entries)))


def send(node, publisher, number):
    publisher.feed(packets.publish("new/1", b"%d" % number))
    node.scheduler.run()


@pytest.mark.sampled
@pytest.mark.parametrize("topic_filter", FILTERS)
@pytest.mark.parametrize("then", ["returns", "moves", "restarts"])
@pytest.mark.parametrize("first", [0, 2])
def test_a_backlog_keeps_the_order_of_a_publisher_at_a_late_node(pair, topic_filter, then, first):
    node, late = pair
    publisher = late.connect("p")
    subscribe(node, topic_filter).drop()
    for number in range(12):
        if number == first:
            node.follow()
            add_log(node)
        if number == 8:
            add_log(late)
        post(publisher, b"%d" % number)
    if then == "restarts":
        node.logs, node.settings = [*node.logs, LogSettings("new")], node.broker.core.settings
        node.engine.close()
        node.start()
    node.follow()
    client = (late if then == "moves" else node).connect5("s", receive_maximum=1, **SESSION)
    assert numbers_of(pair, client, 12) == list(range(12))


@pytest.mark.parametrize("topic_filter", FILTERS)
def test_a_node_that_reads_the_new_log_first_waits_for_the_former_one(pair, topic_filter, monkeypatch):
    node, late = pair
    publisher, client = late.connect("p"), subscribe(node, topic_filter)
    add_log(node)
    with monkeypatch.context() as patch:
        patch.setattr(node.storage.logs["all"], "follow", lambda _: None)
        patch.setattr(node.storage.logs["all"], "maintain", lambda: asyncio.sleep(0))
        post(publisher, b"0")
        add_log(late)
        post(publisher, b"1")
        node.follow()
        assert client.drain() == []
    node.follow()
    assert numbers_of(pair, client, 2) == [0, 1]


@pytest.mark.parametrize("reader", [0, 1])
def test_a_message_in_the_new_log_does_not_overtake_one_that_is_being_stored(pair, reader, monkeypatch):
    node, other = pair
    publisher, client = node.connect("p"), subscribe(pair[reader], "new/#")
    add_log(other)
    is_released, store = asyncio.Event(), Link.store

    async def store_late(link, subject, *arguments, **options):
        if subject.startswith("hw.append.log-all"):
            await is_released.wait()
        return await store(link, subject, *arguments, **options)

    monkeypatch.setattr(Link, "store", store_late)
    send(node, publisher, 0)
    move_at_once(node)
    send(node, publisher, 1)
    node.engine.complete(node.storage._state_stored(node.storage.number))
    node.engine.follow()
    node.scheduler.run()
    is_released.set()
    assert numbers_of(pair, client, 2) == [0, 1]
    assert max(node.engine.contents("all")) < min(node.engine.contents("new"))


def test_a_topic_leaves_a_full_log_without_waiting_for_space(pair, refused):
    node, _ = pair
    publisher = node.connect("p")
    send(node, publisher, 0)
    refused.append("hw.append.log-all")
    move_at_once(node)
    send(node, publisher, 1)
    run_until([node], lambda: node.storage.logs["all"].fault and node.storage.logs["new"].totals().records)
    assert list(node.engine.contents("new").values()) == [b"1"]
