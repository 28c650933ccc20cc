"""A built-in limit waits for the readers of every node, as far as the NATS servers have room."""

import random
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from highway.broker.flood_protection import copy_costs
from highway.jetstream import backlogs, retention
from highway.server.cluster.shared_topics import _ends_sparing
from highway.storage_access.callbacks import result_of
from tests.broker.flood_protection.awaited_messages import wake
from tests.jetstream.floods import LIMIT, command, flood, limit, sleep
from tests.jetstream.nodes import run_until

COMMANDS = [b"%d" % number for number in range(10)]


@pytest.fixture(autouse=True)
def _only_ordered_rounds(monkeypatch):
    monkeypatch.setattr(retention, "_CHECK_S", 120.0)
    monkeypatch.setattr(retention, "_RETRY_S", 0.01)
    monkeypatch.setattr(backlogs, "_REST_S", 0.0)


@pytest.fixture
def nodes(pair, monkeypatch):
    monkeypatch.setattr(copy_costs, "MAX_WAITING", 2)
    limit(pair, retention_bytes=LIMIT, size_is_built_in=True)
    return pair


def look(nodes):
    """Let the oldest node run one round of retention, and return the start of the log."""
    for node in nodes:
        node.follow()
    reaper = nodes[0].storage._reaper

    async def check():
        reaper.check()

    nodes[0].engine.complete(check())
    run_until(nodes, lambda: not reaper._reaping)
    for node in nodes:
        node.follow()
    return nodes[0].storage.logs["all"].log_start_offset


def preview(node, *, only_new, **keys):
    plan = partial(node.storage.plan_retention, [replace(node.logs[0], **keys)], only_new=only_new)
    return node.engine.complete(result_of(plan)).get("all")


@pytest.mark.parametrize("asleep_at", [0, 1])
@pytest.mark.parametrize("topic_filter", ["door/#", "$share/g/door/#"])
def test_a_backlog_at_any_node_stays_until_it_is_delivered(nodes, asleep_at, topic_filter):
    sleep(nodes[asleep_at], topic_filter=topic_filter)
    awaited = flood(nodes[0]) + 12
    command(nodes[0], *COMMANDS)
    for _ in range(2):
        end = flood(nodes[0])
        assert look(nodes) == awaited
    assert nodes[0].storage.spared == nodes[1].storage.spared
    assert nodes[1].storage.spared["all"].from_offset == awaited
    assert wake(nodes[1 - asleep_at])[0] == COMMANDS
    run_until(nodes, lambda: look(nodes) >= end)
    assert not nodes[1].storage.spared


def test_a_sleeper_whose_topics_got_nothing_keeps_nothing(nodes):
    sleep(nodes[1])
    flood(nodes[0])
    end = flood(nodes[0])
    assert look(nodes) >= end


@pytest.mark.parametrize("is_measured", [False, True])
def test_a_backlog_takes_no_more_than_its_room(nodes, monkeypatch, is_measured):
    servers = nodes[0].storage._servers
    monkeypatch.setattr(servers, "ask", AsyncMock())
    monkeypatch.setattr(servers, "last_room_bytes", 8 * LIMIT if is_measured else None)
    monkeypatch.setattr(backlogs, "ASSUMED_FREE_BYTES", 1000 * LIMIT if is_measured else 10 * LIMIT)
    sleep(nodes[1], topic_filter="camera")
    for _ in range(4):
        flood(nodes[0])
        look(nodes)
    spared = nodes[1].storage.spared["all"]
    assert spared.is_at_risk
    assert LIMIT * 3 // 4 < spared.bytes < LIMIT * 9 // 8
    assert LIMIT * 3 // 2 < nodes[0].storage.logs["all"].stored_bytes <= 2 * LIMIT


def test_the_built_in_time_waits_too(nodes):
    limit(nodes, retention_bytes=None, size_is_built_in=False, retention_ms=100, retention_is_built_in=True)
    sleep(nodes[1])
    nodes[0].engine.store("all", random.Random(0).randbytes(100), topic=b"camera")
    command(nodes[0], *COMMANDS)
    run_until(
        nodes, lambda: look(nodes) and [one.records for one in nodes[1].storage.spared.values()] == [len(COMMANDS)]
    )
    assert _ends_sparing(
        nodes[1].storage.logs["all"], replace(nodes[1].logs[0], retention_is_built_in=False), nodes[1].storage
    )
    assert not _ends_sparing(nodes[1].storage.logs["all"], nodes[1].logs[0], nodes[1].storage)
    assert wake(nodes[0])[0] == COMMANDS


def test_a_node_that_cannot_answer_may_wait_for_anything(nodes):
    answer = nodes[1].storage.cluster.handlers.pop("awaited")
    flood(nodes[0])
    end = flood(nodes[0])
    assert look(nodes) == 0
    nodes[1].storage.cluster.handlers["awaited"] = answer
    assert look(nodes) >= end


def test_any_node_previews_the_edit_that_ends_a_backlog(nodes):
    sleep(nodes[0])
    command(nodes[0], *COMMANDS)
    flood(nodes[0])
    flood(nodes[0])
    look(nodes)
    assert preview(nodes[1], only_new=False) is None
    assert preview(nodes[1], only_new=True) is None
    assert preview(nodes[1], only_new=True, size_is_built_in=False).from_offset == 0
    nodes[1].storage.spared = {}  # as at a node that has just joined
    assert preview(nodes[1], only_new=True) is None
    assert preview(nodes[1], only_new=True, size_is_built_in=False).from_offset == 0


def test_only_the_node_of_a_waiting_reader_is_asked_again(nodes):
    sleep(nodes[1])
    command(nodes[0], *COMMANDS)
    flood(nodes[0])
    flood(nodes[0])
    look(nodes)
    find = nodes[0].storage.find_awaited = Mock(wraps=nodes[0].storage.find_awaited)
    assert (look(nodes), find.call_count) == (0, 0)
