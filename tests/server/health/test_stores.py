"""A limit that refuses retained messages or sessions is a health problem."""

from dataclasses import replace

import pytest

from highway.server.health import stores
from highway.server.health.kinds import ProblemKind
from highway.server.health.problems import HealthProblem
from highway.server.health.receipts import Receipts
from tests.broker.harness import BrokerHarness
from tests.broker.workers import configure
from tests.harness import packets

HOUR_S = 3600
each_limit = pytest.mark.parametrize(
    ("limit", "value"), [("max_retained", 2), ("max_retained_bytes", 250), ("max_sessions", 2)]
)


def store(harness, *names):
    for name in names:
        client = harness.connect(name, clean=False)
        if not client.link.closed:
            client.send(packets.publish(name, bytes(100), retain=True)).drop()


def named(harness):
    return [finding.subject for finding in stores.findings(harness.broker.core)]


@pytest.mark.slow
@each_limit
def test_a_refusal_is_reported_for_a_day_in_spite_of_restarts(tmp_path, limit, value):
    harness = BrokerHarness(tmp_path, **{limit: value})
    store(harness, "a", "b")
    assert named(harness) == []
    store(harness, "c")
    assert named(harness) == [limit]
    harness.advance(10 * HOUR_S)
    store(harness, "d")
    harness.advance(23 * HOUR_S)
    harness.kill()
    assert named(harness) == [limit]
    harness.advance(HOUR_S + 1)
    assert named(harness) == []


@each_limit
def test_raising_the_limit_ends_the_problem_until_the_new_limit_refuses(tmp_path, limit, value):
    harness = BrokerHarness(tmp_path, **{limit: value})
    store(harness, "a", "b", "c")
    harness.broker.reconfigure(replace(harness.settings, **{limit: value - 1}))
    assert named(harness) == [limit]
    harness.broker.reconfigure(replace(harness.settings, **{limit: 2 * value}))
    assert named(harness) == []
    store(harness, "c", "d", "e")
    assert named(harness) == [limit]


def test_receipts_of_newer_kinds_are_stored_under_their_own_prefix(harness):
    core = harness.broker.core
    kinds = {kind for kind in ProblemKind if kind.row.is_of_site}
    for kind in kinds:
        Receipts(core).store(HealthProblem(stores.HealthFinding(kind, ""), began_at=0, delivered={"mail": 0}))
    assert {problem.finding.kind for problem in Receipts(core).load()} == kinds
    known = b"FORWARDER_LOSS ALARM_CHECK_LOSS HISTORY_LOSS HISTORY_CUT SILENT_SERVER LOST_NODE"
    assert {key.split(b"\0")[1] for key, _ in core.storage.meta.items(b"O/\0")} == set(known.split())


@pytest.mark.parametrize("limit", ["max_retained", "max_retained_bytes"])
def test_a_limit_of_zero_is_no_problem_and_ends_an_earlier_one(tmp_path, limit):
    harness = BrokerHarness(tmp_path, **{limit: 1})
    store(harness, "a", "b")
    assert named(harness) == [limit]
    configure(harness, **{limit: 0})
    assert named(harness) == []
    store(harness, "c")
    assert named(harness) == []
