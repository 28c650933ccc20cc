"""What a node tells the operator about its logs, its start and its problems."""

import asyncio
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from highway.server.http.cluster.nodes import OtherNodes
from highway.server.http.measurements.sampler import COUNTERS
from highway.storage_access.callbacks import result_of
from tests.jetstream.harness import JetStreamHarness


@pytest.fixture
def node():
    node = JetStreamHarness()
    node.open(["a"])
    yield node
    node.end()


def test_offsets_that_a_restore_has_skipped_are_not_counted_as_records(node):
    log = node.storage.logs["a"]
    node.store("a", b"0", b"1")
    log.skip_to(1_000_000)
    node.settle()
    node.store("a", b"2")
    last = node.store("a", b"3")
    node.follow()
    assert log.totals().records == 4
    assert node.complete(result_of(partial(log.trim, last, dry_run=True))).records == 3
    smaller = replace(log.settings, retention_bytes=log.stored_bytes // 8)
    planned = node.complete(log.plan(smaller, only_new=False))
    assert (planned.records, planned.to_offset) == (3, last)


def test_the_oldest_time_is_that_of_the_first_record_that_is_left(node):
    log = node.storage.logs["a"]
    times = []
    for _ in range(3):
        node.run_until(lambda: node.clock.now_ms() > log.last_ms + 1)
        node.store("a", b"0")
        times.append(log.last_ms)
    node.follow()
    assert log.totals().oldest_ms == times[0]
    node.complete(result_of(partial(log.trim, 1, dry_run=False)))
    node.follow()
    assert log.totals().oldest_ms == times[1]


def test_a_node_reports_no_recovery_of_a_journal(node):
    node.close()
    assert str(node.open().report) == "joined the cluster"


def test_a_problem_that_all_nodes_see_is_listed_once_and_errors_come_first():
    def status(*items):
        attention = [{"level": level, "kind": kind, "text": text} for level, kind, text in items]
        return dict.fromkeys(COUNTERS, 0) | {"attention": attention, "counting": False}

    def seen_by(node):
        return [
            ("error", "outage", f"No message is acknowledged: hw.append.state.{node}: no answer"),
            ("warning", "storage", f"NATS server http://a:1 has not answered for 2{node} s"),
            ("warning", "storage", f"NATS server http://a:2 has not answered for 2{node} s"),
            ("warning", "silent", f"Topic t is silent: its last message is from 2026-01-01T00:00:00.00{node}Z"),
        ]

    stopped = ("error", "bridge", "Bridge up has stopped")

    async def call(node, *_):
        return status(*seen_by(node), stopped)

    others = OtherNodes(SimpleNamespace(others=lambda: ["2"], call=call))
    outage, *warnings = seen_by("1")
    joined = asyncio.run(others.add_to(status(outage, *warnings), 0))
    assert joined["attention"] == status(outage, stopped, *warnings)["attention"]
