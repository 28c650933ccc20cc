"""A reload has changed the topic entries at one node, and another one has not applied them yet."""

import asyncio
import json
from dataclasses import replace
from itertools import chain
from unittest.mock import AsyncMock, Mock

import pytest

from highway.broker.settings import TopicEntry
from highway.config import Source
from highway.errors import NodeExpelledError, StorageError
from highway.server.lifecycle import serving
from highway.storage import LogSettings
from tests.harness import packets
from tests.jetstream.nodes import add_log, post, run_until, take_over, work
from tests.jetstream.processes import storage_of


def remove_log(node):
    assert node.engine.complete(node.storage.cluster.change_settings(b"with the new log", b"without it"))
    node.broker.reconfigure(node.settings)
    node.settle()


def move_early(nodes, client_id, monkeypatch):
    """Connect a client to the second node, which gets the new entry only after many chances to accept the client."""
    other = nodes[1]
    attempt = Mock(wraps=other.storage.cluster.get_client)
    monkeypatch.setattr(other.storage.cluster, "get_client", attempt)
    monkeypatch.setattr("highway.jetstream.clients._RETRY_S", 0)
    client = other.unsettled(packets.connect(client_id, clean=False))
    run_until(nodes, lambda: client.link.written or attempt.call_count > 20)
    add_log(other)
    return client


def test_a_session_that_moves_gets_its_unacknowledged_message_of_a_new_log_once(pair, monkeypatch):
    node, _ = pair
    client = node.connect("s", clean=False).send(packets.subscribe(1, ("new/#", 2)))
    add_log(node)
    publisher = node.connect("p").send(packets.publish("new/1", b"0", qos=2, packet_id=1))
    assert [message.payload for message in client.drain()] == [b"0"]
    publisher.send(packets.publish("new/1", b"1", qos=2, packet_id=2))
    assert [message.payload for message in move_early(pair, "s", monkeypatch).drain()] == [b"1"]


def test_a_qos_2_message_in_a_new_log_is_stored_once_although_its_publisher_moves(pair, monkeypatch):
    node, other = pair
    add_log(node)
    node.connect("p", clean=False).send(packets.publish("new/1", b"0", qos=2, packet_id=1))
    move_early(pair, "p", monkeypatch).send(packets.publish("new/1", b"0", qos=2, packet_id=1, dup=True))
    assert other.engine.contents("new") == {0: b"0"}


def test_a_node_is_not_taken_over_before_its_new_log_is_fenced(pair):
    node, other = pair
    add_log(node)
    with pytest.raises(StorageError, match="topic entries"):
        other.engine.complete(other.storage._nodes.expel(node.storage.node, "it is silent"))
    assert other.storage.cluster.others() == [node.storage.node]
    add_log(other)
    other.engine.complete(other.storage._nodes.expel(node.storage.node, "it is silent"))
    node.engine.append("new", b"late")
    with pytest.raises(NodeExpelledError):
        node.settle()
    other.follow()
    assert other.engine.contents("new") == {}


def use_log_briefly(node, other):
    """Add a log and remove its entry again, before the other node has looked."""
    node.connect("s", clean=False).drop()
    add_log(node)
    node.connect("p").send(packets.publish("new/1", b"0", qos=1, packet_id=1))
    remove_log(node)
    other.engine.complete(other.storage.cluster.settings())


def test_a_node_joins_again_if_another_one_has_a_log_that_no_entry_names(pair):
    node, other = pair
    use_log_briefly(node, other)
    other.unsettled(packets.connect("c"))
    run_until(pair, lambda: isinstance(other.storage.fault, NodeExpelledError))
    other.kill()
    client = other.unsettled(packets.connect("s", clean=False))
    run_until(pair, lambda: client.link.written)
    assert client.take() == [(0x20, b"\1\0")]
    assert other.engine.contents("new") == {0: b"0"}


@pytest.mark.parametrize("dies", [False, True])
def test_sessions_move_although_only_one_node_knows_a_log_whose_stream_is_deleted(pair, dies):
    node, other = pair
    other.connect("t", clean=False).drop()
    use_log_briefly(node, other)
    node.engine.open_raw(lambda link: link.request("STREAM.DELETE.HW_log-new"))
    if dies:
        other.engine.kill()
        take_over(node, other)
        assert "t" in node.broker.sessions
    else:
        client = other.unsettled(packets.connect("s", clean=False))
        run_until(pair, lambda: client.link.written)
        assert client.take() == [(0x20, b"\1\0")]


def test_a_reload_stores_its_entries_before_a_new_log_can_get_messages(server, tmp_path):
    """Otherwise no other node would read that log if this one dies."""
    path, steps = tmp_path / "highway.yaml", Mock()
    source = Source(path, tmp_path / "data", listen="127.0.0.1:0", http="")

    async def reload():
        path.write_text(json.dumps({"storage": storage_of(server)}))
        async with serving(source.load(), source, steps.failed) as (reloader, _):
            storage = reloader.broker.core.storage
            storage.change_logs = steps.applied = Mock(wraps=storage.change_logs)
            storage.cluster.change_settings = steps.stored = AsyncMock(wraps=storage.cluster.change_settings)
            path.write_text(json.dumps({"storage": storage_of(server), "topics": [{"topic": "new/#", "log": "new"}]}))
            await reloader.reload()

    asyncio.run(reload())
    assert [name for name, _, _ in steps.mock_calls] == ["stored", "applied"]


@pytest.mark.sampled
@pytest.mark.parametrize("topic_filter", ["new/#", "$share/workers/new/#"])
@pytest.mark.parametrize("is_online", [True, False])
def test_a_subscriber_misses_nothing_when_its_topic_moves_to_a_log_that_exists(pair, topic_filter, is_online):
    node, other = pair
    publisher = node.connect("p")
    for one in pair:
        add_log(one)
    client = other.connect("s", clean=False).send(packets.subscribe(1, (topic_filter, 1)))
    if not is_online:
        client.drop()
    remove_log(node)
    publisher.send(packets.publish("new/1", b"0", qos=1, packet_id=1))
    other.engine.complete(other.storage.logs["all"].refresh())
    other.settle()
    remove_log(other)
    if not is_online:
        client = other.connect("s", clean=False)
    assert client.payloads() == [b"0"]


@pytest.mark.parametrize("is_online", [True, False])
def test_a_subscriber_gets_what_another_node_still_stores_in_the_former_log(pair, is_online):
    node, other = pair
    client = node.connect("s", clean=False).send(packets.subscribe(1, ("new/#", 1)))
    publisher = other.connect("p")
    if not is_online:
        client.drop()
    for one in pair:
        add_log(one)
    remove_log(node)
    publisher.send(packets.publish("new/1", b"0", qos=1, packet_id=1))
    node.follow()
    if not is_online:
        client = node.connect("s", clean=False)
    assert client.payloads() == [b"0"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("topic_filter", "then"),
    [
        ("new/#", "stays"),
        ("new/#", "changes"),
        ("new/#", "moves"),
        ("$replay/latest/new/#", "stays"),
        ("$replay/earliest/new/#", "restarts"),
        ("$share/workers/new/#", "stays"),
        ("$share/workers/new/#", "moves"),
    ],
)
def test_a_subscription_after_a_reload_gets_what_a_late_node_stores_in_an_empty_log(pair, topic_filter, then):
    node, late = pair
    publisher = late.connect("p")
    add_log(node)
    client = node.connect("s", clean=False).send(packets.subscribe(1, (topic_filter, 1)))
    if then == "changes":
        client.send(packets.subscribe(2, (topic_filter, 2), ("unused", 1))).send(packets.unsubscribe(3, "unused"))
    elif then != "stays":
        client.drop()
    post(publisher, b"0")
    add_log(late)
    post(publisher, b"1")
    if then == "restarts":
        node.logs, node.settings = [*node.logs, LogSettings("new")], node.broker.core.settings
        node.engine.close()
        node.start()
    if then in ("moves", "restarts"):
        client = late.connect("s", clean=False) if then == "moves" else node.connect("s", clean=False)
    assert (late.engine.contents("all"), work(pair, client)) == ({0: b"0"}, [[0, 1]])


def test_a_former_log_is_forgotten_only_when_a_late_node_has_no_message_left_there(pair):
    """Replays, bridges, sinks and the history all read the logs that `holding` returns."""
    node, late = pair
    publisher = late.connect("p")
    add_log(node)

    def logs_after_another_reload():
        settings = node.broker.core.settings
        entry = TopicEntry(b"other/%d" % len(settings.entries), "new")
        node.broker.reconfigure(replace(settings, entries=(entry, *settings.entries)))
        return {feed.log.name for feed in node.broker.logs.holding([b"new/#"])}

    assert logs_after_another_reload() == {"all", "new"}
    post(publisher, b"0")
    add_log(late)
    node.follow()
    node.clock.ahead_s += 3600
    assert logs_after_another_reload() == {"all", "new"}
    node.storage.trim("all", 1, lambda _: None)
    run_until(pair, lambda: node.storage.logs["all"].is_empty)
    assert logs_after_another_reload() == {"new"}


@pytest.mark.parametrize(("has_begun", "expected"), [(True, [0, 1]), (False, [1])])
def test_a_member_that_joins_before_a_late_node_knows_a_log_leaves_no_message_out(pair, has_begun, expected):
    node, late = pair
    subscribe = packets.subscribe(1, ("$share/workers/new/#", 1))
    members = [late.connect("a").send(subscribe)] if has_begun else []
    publisher, member = node.connect("p"), node.connect("b")
    add_log(node)
    post(publisher, b"0")
    members.append(member.send(subscribe))
    add_log(late)
    post(publisher, b"1")
    assert sorted(chain(*work(pair, *members))) == expected
