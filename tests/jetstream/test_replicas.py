"""A node that starts with a higher `storage.replicas` raises it for a topic index too.

One server can't hold three replicas, so these tests stand in for its answers to the changed settings.
"""

import asyncio

import pytest

from highway.errors import StorageError
from highway.jetstream.link import Link
from tests.harness.timing import PATIENCE_S

INDEX = "HW_index-log-a"


@pytest.fixture
def open_with_three_replicas(node, monkeypatch):
    """Return a function that opens the log again, and returns the (stream, replicas) that the node asks for."""
    node.store("a", b"0")

    def open_with_three_replicas(answer_for_index=None):
        asked = []

        async def create_stream(link, config, _first=1):
            asked.append((config["name"], config["num_replicas"]))
            if config["name"] == INDEX and answer_for_index is not None:
                await answer_for_index()
            return await link.describe(config["name"])

        monkeypatch.setattr(Link, "create_stream", create_stream)
        monkeypatch.setattr(node.storage, "replicas", 3)
        node.complete(asyncio.wait_for(node.log("a").open(), PATIENCE_S))
        return asked

    return open_with_three_replicas


def create_index(node):
    assert not node.complete(node.log("a")._index.add_block()), "the log is too short for a block"


@pytest.mark.parametrize("has_index", [True, False])
def test_an_index_gets_the_new_replicas_only_if_it_exists(node, open_with_three_replicas, has_index):
    if has_index:
        create_index(node)
    asked = open_with_three_replicas()
    node.settle()
    assert asked == [("HW_log-a", 3), *[(INDEX, 3)] * has_index]


@pytest.mark.parametrize("answer_s", [0, 10 * PATIENCE_S])
def test_an_index_whose_replicas_are_refused_or_not_answered_does_not_stop_its_log(
    node, open_with_three_replicas, answer_s
):
    async def refuse():
        await asyncio.sleep(answer_s)
        raise StorageError("no server has space")

    create_index(node)
    asked = open_with_three_replicas(refuse)
    node.ignore_tasks()
    node.run_until(lambda: (INDEX, 3) in asked)
    assert node.store("a", b"1") == 1
