"""Nodes of other versions, and streams whose settings someone else has changed."""

import asyncio

import pytest
from zstandard import compress

from highway.errors import NodeExpelledError, StorageError
from highway.jetstream import calls
from highway.jetstream.versions import FORMAT, SPARSE_FORMAT, format_of
from highway.storage import LogSettings
from tests.harness.timing import PATIENCE_S
from tests.jetstream.harness import JetStreamHarness

# The settings of this stream before format 3.
EARLIER_KEYS = {"name": "HW_keys", "subjects": ["hw.keys"], "storage": "file", "num_replicas": 1, "allow_direct": True}
LATER = ["hw.keys", f"hw.format.{SPARSE_FORMAT + 1}"]


@pytest.fixture
def newcomer(server):
    node = JetStreamHarness(server)
    yield node
    node.end()


def request(node, name, body=None):
    return node.complete(node.storage.link.request(name, body))


def config_of(node, stream):
    return request(node, f"STREAM.INFO.{stream}")["config"]


def change(node, stream, **changes):
    request(node, f"STREAM.UPDATE.{stream}", config_of(node, stream) | changes)


def look_and_restore(node, stream):
    node.complete(node.storage.link.describe(stream))
    node.complete(node.storage._restore_streams())


@pytest.mark.parametrize("answer", [compress(b'{"error": "unknown"}'), compress(b'{"result": %d}' % (FORMAT + 1))])
def test_a_node_that_answers_with_another_format_is_an_error(node, answer, monkeypatch):
    monkeypatch.setattr(calls, "PING_S", 15)

    async def respond(message):
        await message.respond(answer)

    node.complete(node.storage.link.connection.subscribe("hw.node.other", respond))
    assert node.complete(node.storage.cluster._calls.may_be_online(node.storage.node))
    with pytest.raises(StorageError, match="another version of Highway is running"):
        node.complete(node.storage.cluster._calls.may_be_online("other"))


def test_the_format_is_raised_only_when_no_node_may_run(node, newcomer, monkeypatch):
    request(node, "STREAM.DELETE.HW_keys")
    request(node, "STREAM.CREATE.HW_keys", EARLIER_KEYS)
    with pytest.raises(StorageError, match="stop all nodes first"):  # the node is silent, as if it were paused
        newcomer.open(["a"])
    assert format_of(config_of(node, "HW_keys")) == 0
    node.kill()
    monkeypatch.setattr(calls, "PING_S", 15)
    newcomer.open(["a"])
    assert format_of(config_of(newcomer, "HW_keys")) == FORMAT


def test_a_node_stops_at_a_later_format_and_changes_nothing(node, newcomer):
    change(node, "HW_keys", subjects=LATER)
    change(node, "HW_log-a", compression="s2")
    look_and_restore(node, "HW_log-a")
    assert isinstance(node.storage.fault, NodeExpelledError)
    assert "a later version of Highway" in str(node.storage.fault)
    with pytest.raises(StorageError, match="a later version of Highway"):
        newcomer.open(["a"])
    assert config_of(node, "HW_keys")["subjects"] == LATER
    assert config_of(node, "HW_log-a")["compression"] == "s2"


def test_a_node_restores_the_settings_of_a_stream_and_stores_what_has_waited(node, caplog):
    before = config_of(node, "HW_log-a")
    change(node, "HW_log-a", subjects=["hw.append.log-a"], republish=None, compression="s2", max_bytes=1 << 20)
    node.append("a", b"0")
    look_and_restore(node, "HW_log-a")
    node.complete(asyncio.wait_for(node.storage.settle(), PATIENCE_S))
    assert config_of(node, "HW_log-a") == before
    assert "are restored: compression, max_bytes, republish, subjects" in caplog.text


def test_a_longer_retention_is_not_undone_because_another_node_may_have_new_entries(node):
    node.storage.change_logs([LogSettings("a", retention_ms=3_600_000)])
    node.settle()
    change(node, "HW_log-a", max_age=0, compression="s2")
    look_and_restore(node, "HW_log-a")
    assert config_of(node, "HW_log-a").items() >= {"max_age": 0, "compression": "none"}.items()
