"""The state of a node, whose changes come through several streams and in any order."""

from contextlib import suppress

import pytest

from highway.jetstream import state_copy
from highway.jetstream.errors import UnavailableError


@pytest.mark.parametrize("renews", [False, True])
def test_a_deleted_packet_id_does_not_return_at_a_node_that_reads_its_message_late(nodes, monkeypatch, renews):
    """Otherwise the next QoS 2 message with that id would be acknowledged as a repetition, and not stored."""
    node, slow = nodes

    async def fail():
        raise UnavailableError("no leader")

    with monkeypatch.context() as patch:
        patch.setattr(slow.log("a"), "follow", lambda _: None)
        patch.setattr(slow.log("a"), "refresh", fail)
        patch.setattr(slow.storage.cluster, "others", list)  # a node that doesn't answer would keep the deletion, too
        if renews:
            patch.setattr(state_copy, "_SMALL_BYTES", -1 << 30)
        node.store("a", b"0", puts=[(b"q/id", b"1")])
        node.storage.put([(b"q/id", None)])
        node.storage.put([(b"later", None)])
        node.settle()
        slow.complete(slow.storage._streams["state"].refresh())
        for _ in range(3):
            with suppress(UnavailableError):
                slow.complete(slow.storage._checkpoints.make())
    node.kill()
    assert node.reopen().meta.get(b"q/id") is None
    slow.follow()
    assert slow.storage.meta.get(b"q/id") is None
    assert b"q/id" not in slow.storage.meta.uncopied


@pytest.mark.parametrize("restarts", [False, True])
def test_deleted_keys_are_forgotten_but_their_numbers_are_not_used_again(node, monkeypatch, restarts):
    """Another node may still know a deletion, and would ignore a new value with a lower number."""
    for number in range(50):
        node.storage.put([(b"i/%d" % number, None)])
    node.settle()
    last = node.storage.number
    node.complete(node.storage.copy_state())
    if restarts:
        node.kill()
        node.reopen()
    monkeypatch.setattr(state_copy, "_SMALL_BYTES", -1 << 30)
    for _ in range(2):
        node.complete(node.storage._checkpoints.make())
    assert len(node.storage.meta._values) <= 1
    node.kill()
    assert node.reopen().number >= last


def test_the_settings_of_a_cluster_stay_if_its_state_was_never_copied(node):
    """Otherwise a node with an old file would shorten the retention."""
    assert node.complete(node.storage.cluster.change_settings(None, b"7 days"))
    node.store("a", b"0")
    node.kill()
    assert node.complete(node.reopen().cluster.settings()) == b"7 days"
