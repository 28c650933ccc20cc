"""Clients still move between nodes while the NATS store is too full to record the node of each client."""

from __future__ import annotations

import pytest

from highway.broker.access.authentication import Login
from highway.errors import NodeExpelledError
from highway.jetstream.errors import error_of
from highway.jetstream.link import Link
from tests.harness import packets
from tests.jetstream.test_broker import join, publish, take_over, work
from tests.jetstream.test_owners import SESSION, claims_at, run_until

CLIENTS = "$KV.HW_clients."


@pytest.fixture
def refused(monkeypatch):
    """The beginnings of the subjects for which the servers have no space."""
    prefixes, store = [], Link.store

    async def store_or_refuse(link, subject, *arguments, **options):
        if subject.startswith(tuple(prefixes)):
            raise error_of(subject, {"err_code": 10002, "description": "resource limits exceeded for account"})
        return await store(link, subject, *arguments, **options)

    monkeypatch.setattr(Link, "store", store_or_refuse)
    monkeypatch.setattr("highway.jetstream.stream._REFUSED_RETRY_S", 0.01)
    monkeypatch.setattr("highway.jetstream.cluster.ABSENT_S", 30)
    return prefixes


def connect(nodes, node, *, clean=True):
    client = node.unsettled(packets.connect("c", clean=clean))
    run_until(nodes, lambda: client.link.written)
    assert not client.link.closed
    return client


def test_a_client_id_is_connected_to_one_node_while_its_key_cannot_be_stored(pair, refused):
    refused.append(CLIENTS)
    clients = [connect(pair, node) for node in (*pair, *pair)]
    assert [client.link.closed for client in clients] == [True, True, True, False]


@pytest.mark.parametrize("clean", [True, False])
def test_one_of_two_nodes_gets_a_client_that_connects_to_both_at_once(pair, refused, clean):
    refused.append(CLIENTS)
    clients = [node.unsettled(packets.connect("c", clean=clean)) for node in pair]

    def have_logins_ended():
        assert sum("c" in node.broker.sessions for node in pair) <= 1
        return not any(one.client.is_waiting for one in clients)

    run_until(pair, have_logins_ended)
    assert sorted(client.link.closed for client in clients) == [False, True]


@pytest.mark.parametrize("is_key_stored_first", [True, False])
def test_a_client_that_connected_to_a_full_store_is_taken_over_afterwards(pair, refused, is_key_stored_first):
    node, other = pair
    refused.append(CLIENTS)
    first = connect(pair, node)
    refused.clear()
    if is_key_stored_first:
        node.engine.complete(node.storage.cluster.store_refused_clients())
    second = other.connect("c")
    if not is_key_stored_first:
        node.engine.complete(node.storage.cluster.store_refused_clients())
    assert (first.link.closed, second.link.closed) == (True, False)


def test_a_node_with_a_refused_qos_2_message_gives_it_up_although_no_fence_can_be_stored(pair, refused, monkeypatch):
    monkeypatch.setattr("highway.jetstream.cluster.HAND_OVER_S", 0.1)
    node, other = pair
    publisher = connect(pair, node, clean=False)
    refused.append("")
    publisher.feed(packets.publish("plant/1", b"0", qos=2, packet_id=1))
    run_until([node], lambda: node.storage.logs["all"].fault)
    moved = other.unsettled(packets.connect("c", clean=False))
    run_until(pair, lambda: moved.link.written)
    assert not moved.link.closed
    run_until([node], lambda: isinstance(node.storage.fault, NodeExpelledError))
    node.engine.kill()
    assert node.engine.open().logs["all"].is_empty, "it can start again while the store is full"


def test_a_refused_put_does_not_outlive_its_deletion(pair, refused):
    """Otherwise the next QoS 2 message with that id would be acknowledged as a repetition, and not stored."""
    node, other = pair
    # The second node has asked it for a copy at its start. Of two nodes that copy at once, one gives up.
    node.engine.complete(node.storage._copying.acquire())
    other.engine.complete(other.storage.copy_state())
    refused.append("hw.append.log-all")
    node.engine.append("all", b"0", puts=[(b"q/id", b"1")])
    for key in (b"q/id", b"later", b"last"):
        node.storage.put([(key, None)])
    node.engine.complete(node.storage._state_stored(node.storage.number))
    other.follow()
    copying = other.engine.loop.create_task(other.storage._copy_and_shorten())
    run_until(pair, copying.done)
    copying.result()
    assert b"later" not in dict(other.storage.meta.values()), "other deletions don't pile up meanwhile"
    refused.clear()
    node.storage._copying.release()
    node.settle()
    other.follow()
    assert other.engine.contents("all") == {0: b"0"}
    assert other.storage.meta.get(b"q/id") is None


@pytest.mark.parametrize("has_old_position", [False, True])
def test_a_message_that_a_node_has_settled_and_claimed_again_is_free_when_it_dies(pair, refused, has_old_position):
    node, other = pair
    if has_old_position:
        join(other, "absent", **SESSION).drop()
    join(node, "slow", window=1)
    publisher = node.connect("p")
    publish(publisher, b"0")  # the node holds this one all the time
    member = node.connect5("a", **SESSION)
    member.subscribe(("$share/workers/plant/#", 2))

    # The member moves while the packet id of its message can't be stored, so its new node gives the message back.
    refused.append(f"hw.append.state.{node.storage.node}")
    publisher.feed(packets.publish("plant/1", b"1", qos=2, packet_id=2))
    run_until([node], lambda: node.storage.fault and list(node.storage.meta.items(b"o/")))
    other.engine.follow()
    other.broker.core.peers._handover.take(Login("a", clean_start=False), (), lambda _: None)
    other.settle()
    assert member.payloads() == []
    refused.clear()
    run_until([node], lambda: node.storage.fault is None)
    work(pair)
    assert claims_at(node)[0].free == [1]

    assert join(node, "b").payloads() == [b"1"]
    node.engine.kill()
    take_over(other, node)
    assert work([other], join(other, "c")) == [[0, 1]]
