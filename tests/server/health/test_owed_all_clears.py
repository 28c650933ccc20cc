"""A problem that a restart solves gets its all-clear."""

import pytest

from highway.foundations.stored_keys import HEALTH_RECEIPT
from highway.server.health.finding import HealthFinding
from highway.server.health.kinds import FAILED_FOR_S, ProblemKind
from highway.server.health.owed_all_clears import OwedAllClears
from highway.server.health.pending import RETURN_S
from highway.server.health.problems import HealthProblems
from highway.server.health.receipts import Receipts
from highway.server.health.watch import LOOK_S
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness.broker_process import wait_until
from tests.server.health.notifications import Phone
from tests.sinks.mail_server import IGNORE_PGPY

DOWN = [HealthFinding(ProblemKind.FORWARDER_FAILS, "down", "Bridge up")]
SOLVED = "Bridge up no longer fails, as far as the checks since the restart show"
LONG_S = 2 * FAILED_FOR_S


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, ((b"#", "other", Durability.SAFE),))


def run(harness, *periods, sink="phone"):
    """Kill and start the broker. Run it for periods of (seconds, findings), and return the sink's notifications."""
    harness.kill()
    core, problems, phone = harness.broker.core, HealthProblems(), Phone()
    phone.name = sink
    problems.take_charge(Receipts(core).load(), Receipts(core).store)
    owed = OwedAllClears(core)
    harness.clock.advance(RETURN_S)  # a slow start, during which nothing is checked
    for seconds, found in periods:
        for _ in range(round(seconds / LOOK_S)):
            problems.update(found, {sink: phone}, harness.clock.monotonic(), "here")
            owed.update(problems.open, {sink: phone}, "here")
            harness.clock.advance(LOOK_S)
    harness.settle()
    return phone


@pytest.mark.slow
@pytest.mark.parametrize(
    "start", [[], [(60, DOWN)], [(RETURN_S - 10, []), (60, DOWN)]], ids=["solved", "slow modem", "brief return"]
)
def test_a_solved_problem_gets_one_all_clear(harness, start):
    assert run(harness, (LONG_S, DOWN)) == ["down"]
    assert run(harness, (RETURN_S - 10, [])) == []
    assert run(harness, *start, (LONG_S, [])) == [SOLVED]
    assert not list(harness.storage.meta.items(HEALTH_RECEIPT))
    assert run(harness, (LONG_S, [])) == []


def test_a_problem_that_remains_is_repeated_and_later_gets_only_the_usual_all_clear(harness):
    run(harness, (LONG_S, DOWN))
    assert run(harness, (60, []), (LONG_S, DOWN), (LONG_S, [])) == ["down", "Bridge up no longer fails, after 6m"]
    assert run(harness, (LONG_S, [])) == []


def test_the_all_clear_of_an_urgent_alert_is_urgent(harness):
    run(harness, (10, [HealthFinding(ProblemKind.GATEWAY_ABSENT_URGENT, "absent", "site7")]))
    (all_clear,) = run(harness, (LONG_S, []))
    assert all_clear.startswith("Gateway site7 no longer")
    assert all_clear.endswith("!")


def test_only_an_alerted_sink_gets_an_all_clear(harness):
    run(harness, (60, DOWN))
    assert run(harness, (LONG_S, []), (LONG_S, DOWN)) == ["down"]
    assert run(harness, (LONG_S, []), sink="other") == []
    assert not list(harness.storage.meta.items(HEALTH_RECEIPT))


def test_a_site_wide_problem_is_left_to_its_receipts(harness):
    assert run(harness, (10, [HealthFinding(ProblemKind.FORWARDER_LOSS, "lost", "Bridge up")])) == ["lost"]
    assert not list(harness.storage.meta.items(HEALTH_RECEIPT))


@IGNORE_PGPY
@pytest.mark.slow
def test_a_sink_that_works_after_a_restart_gets_an_all_clear(site):
    site.answer(rows=503)
    site.start(sinks={"rows": site.http_sink()})
    site.publish({"kwh": 1})
    wait_until(lambda: site.found(ProblemKind.FORWARDER_FAILS))
    assert site.settled_mails("Sink rows") == []
    site.pass_time(FAILED_FOR_S)
    (alert,) = site.settled_mails("Sink rows")
    site.stop()
    site.answer()
    site.restart()
    site.wait_for_counter("rows", "acknowledged", 1)
    assert site.settled_mails("Sink rows") == [alert]
    site.pass_time(RETURN_S)
    assert site.settled_mails("Sink rows") == [alert, SOLVED.replace("Bridge up", "Sink rows")]
