"""A nats-server, and nodes that use it."""

import pytest

from highway.jetstream.errors import error_of
from highway.jetstream.link import Link
from tests.harness.access import SiteBroker
from tests.jetstream.harness import JetStreamHarness
from tests.jetstream.nodes import Node
from tests.jetstream.processes import ENTRY, storage_of
from tests.jetstream.server import NatsServer


@pytest.fixture
def server():
    server = NatsServer()
    yield server
    server.end()


@pytest.fixture
def nodes(server):
    """Two nodes of one cluster, with the log "a"."""
    nodes = [JetStreamHarness(server) for _ in range(2)]
    for node in nodes:
        node.open(["a"])
    nodes[0].follow()  # the second one has asked it to copy the state, which must not happen during the test
    nodes[0].settle()
    yield nodes
    for node in nodes:
        node.end()


@pytest.fixture
def node(server):
    node = JetStreamHarness(server)
    node.open(["a"])
    yield node
    node.end()


@pytest.fixture
def pair(server):
    """Two brokers of one cluster."""
    nodes = Node(server), Node(server)
    yield nodes
    for node in nodes:
        node.engine.end()


@pytest.fixture
def new_node(server, tmp_path):
    made = []

    def new_node(**settings):
        directory = tmp_path / f"node-{len(made)}"
        directory.mkdir()
        made.append(SiteBroker(directory, **{"storage": storage_of(server), "topics": [ENTRY], **settings}))
        return made[-1]

    yield new_node
    for node in made:
        if node.process is not None:
            node.kill()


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
    monkeypatch.setattr("highway.jetstream.clients.ABSENT_S", 30)
    return prefixes
