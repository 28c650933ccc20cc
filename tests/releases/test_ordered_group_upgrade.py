"""A cluster of 0.11.0, which refuses `ordered`, is upgraded and gets the key while its group is at work."""

import math
from contextlib import ExitStack

import pytest

from tests.harness.access import SiteBroker
from tests.harness.broker_process import PROGRAM, wait_until
from tests.harness.http import ask
from tests.jetstream.ordered_work import OrderedWork
from tests.jetstream.processes import storage_of
from tests.jetstream.server import NatsServer
from tests.releases.programs import program_of
from tests.releases.recorded import COMMITS

TOPICS = [{"topic": "jobs/#", "log": "jobs", "durability": "SAFE"}]
UNORDERED = {"turns": {"topic": "jobs/#"}}
ORDERED = {"turns": {"topic": "jobs/#", "ordered": True}}


def finish_more(work):
    """Wait until all jobs so far and ten more of each topic are finished, in any order."""
    due = {(publisher.topic, number) for publisher in work.publishers for number in range(publisher.sent + 10)}
    wait_until(lambda: all(job in work.ledger.finished for job in due), every=0.1, what="all jobs")


def upgrade(node, work):
    assert node.stop() == 0
    node.program = PROGRAM
    node.start()
    finish_more(work)
    for client in (*work.publishers[:2], *work.workers[:2]):
        client.must_move = True  # the stop has driven all to the other node
    finish_more(work)


def disagreement_at(node):
    return "".join(one["text"] for one in ask(node, "status")["attention"] if "is not ordered at" in one["text"])


@pytest.mark.slow
def test_a_rolling_upgrade_and_setting_the_key_under_load_lose_no_job(tmp_path):
    old_program = program_of(COMMITS["0.11.0"], tmp_path)
    with ExitStack() as stack:
        server = NatsServer()
        stack.callback(server.end)
        nodes = []
        for name in "first", "second":
            (tmp_path / name).mkdir()
            node = SiteBroker(tmp_path / name, storage=storage_of(server), topics=TOPICS, groups=UNORDERED)
            node.program = old_program
            nodes.append(stack.enter_context(node))
        first, second = nodes
        work = stack.enter_context(OrderedWork(nodes))
        work.set_pace(0.02)
        for publisher in work.publishers:
            publisher.window = 2
            publisher.goal = math.inf
        finish_more(work)

        upgrade(first, work)
        first.reload(groups=ORDERED)  # too early
        wait_until(lambda: str(second.data) in disagreement_at(first), every=0.2, what="a report of the old node")
        assert not ask(first, "groups/turns")["ordered"]
        finish_more(work)
        first.reload(groups=UNORDERED)

        upgrade(second, work)
        for node in nodes:
            node.reload(groups=ORDERED)
        finish_more(work)
        assert work.ledger.faults, "this load keeps its order even without the key"
        work.ledger.faults.clear()
        finish_more(work)
        work.check()
        wait_until(lambda: not disagreement_at(first), every=0.2, what="the end of the report")
        assert ask(first, "groups/turns")["ordered"]
    assert [line for node in nodes for line in node.lines("Traceback")] == []
