"""While the NATS store is full, a node serves its own clients and new ones, and refuses the moves that aren't safe."""

import pytest

from tests.harness import packets
from tests.jetstream.nodes import Node, publish, run_until

UNAVAILABLE = [(0x20, b"\x00\x03")]


def connect(nodes, node, client_id="c", *, clean=True):
    client = node.unsettled(packets.connect(client_id, clean=clean))
    run_until(nodes, lambda: client.link.written)
    return client


def fill(nodes, refused):
    """Refuse everything, and let some nodes notice that."""
    refused.append("")
    for node in nodes:
        node.storage.put([(b"k", b"1")])
    run_until(nodes, lambda: all(node.storage.fault for node in nodes))


def test_a_client_without_a_session_moves_and_is_connected_to_one_node(pair, refused):
    fill(pair, refused)
    clients = [connect(pair, node) for node in (*pair, *pair)]
    assert [client.link.closed for client in clients] == [True, True, True, False]


@pytest.mark.parametrize("full", [0, 1])
def test_a_session_stays_at_its_node_until_there_is_space(pair, refused, full):
    node, other = pair
    node.connect("c", clean=False).send(packets.subscribe(1, ("plant/#", 1))).drop()
    publish(node.connect("p"), b"1")
    fill([pair[full]], refused)
    assert connect(pair, other, clean=False).take() == UNAVAILABLE
    assert connect(pair, node, clean=False).take()[0] == (0x20, b"\x01\x00")
    refused.clear()
    run_until(pair, lambda: not any(one.storage.fault for one in pair))
    assert other.connect("c", clean=False).payloads() == [b"1"]


@pytest.mark.parametrize("clean", [True, False])
def test_the_sender_of_a_refused_message_does_not_move_until_that_is_stored(pair, refused, clean):
    node, other = pair
    publisher = connect(pair, node, clean=clean)
    refused.append("hw.append.log-all")
    publisher.feed(packets.publish("plant/1", b"0", qos=2, packet_id=1))
    run_until([node], lambda: node.storage.logs["all"].fault)
    assert connect(pair, other, clean=clean).take() == UNAVAILABLE
    assert not connect(pair, other, "new").link.closed
    refused.clear()
    run_until(pair, lambda: not node.storage.logs["all"].fault)
    assert not connect(pair, other, clean=clean).link.closed


def test_the_clients_of_a_node_that_cannot_be_fenced_are_refused(pair, refused, monkeypatch):
    monkeypatch.setattr("highway.jetstream.clients.HAND_OVER_S", 0.1)
    node, other = pair
    node.connect("c", clean=False)
    refused.append("")
    assert connect([other], other, clean=False).take() == UNAVAILABLE
    assert not other.storage.is_gone(node.storage.node)


def test_a_node_starts_while_the_store_is_full_and_serves_when_there_is_space(node, refused):
    node.storage.put([(b"s/c", b"session")])
    node.settle()
    node.kill()
    refused.append("")
    assert node.open().cluster.nodes.view() == 0
    refused.clear()
    node.complete(node.storage._nodes.check())
    node.complete(node.storage._nodes.expel(*node.storage.cluster.others(), "its lease has expired"))
    node.run_until(node.storage.cluster.nodes.view)
    assert node.storage.meta.get(b"s/c") == b"session"


def test_a_node_that_cannot_join_takes_no_session(pair, server, refused):
    """The others wouldn't ask it, and so would take the session back."""
    pair[0].connect("c", clean=False).drop()
    refused.append("")
    late = Node(server)
    answer = connect([*pair, late], late, clean=False).take()
    late.engine.end()
    assert answer == UNAVAILABLE


def test_a_refused_put_does_not_outlive_its_deletion(pair, refused):
    """Otherwise the next message with that sequence would be acknowledged as a repetition, and not stored."""
    node, other = pair
    # The second node has asked it for a copy at its start. Of two nodes that copy at once, one gives up.
    node.engine.complete(node.storage._checkpoints._copying.acquire())
    other.engine.complete(other.storage.copy_state())
    refused.append("hw.append.log-all")
    node.engine.append("all", b"0", puts=[(b"key", b"1")])
    for key in (b"key", b"later", b"last"):
        node.storage.put([(key, None)])
    node.engine.complete(node.storage._state_stored(node.storage.number))
    other.follow()
    copying = other.engine.loop.create_task(other.storage._checkpoints.make())
    run_until(pair, copying.done)
    copying.result()
    assert b"later" not in dict(other.storage.meta.values()), "other deletions don't pile up meanwhile"
    refused.clear()
    node.storage._checkpoints._copying.release()
    node.settle()
    other.follow()
    assert other.engine.contents("all") == {0: b"0"}
    assert other.storage.meta.get(b"key") is None
