"""The delay of a health alert adds up over short runs."""

import pytest

from highway.foundations.stored_keys import HEALTH_RECEIPT
from highway.server.health.finding import HealthFinding
from highway.server.health.kinds import FAILED_FOR_S, FORECAST_FOR_S, ProblemKind
from highway.server.health.pending import RETURN_S, PendingProblems
from highway.server.health.problems import HealthProblems
from highway.server.health.receipts import Receipts
from highway.server.health.watch import LOOK_S
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.harness.broker_process import wait_until
from tests.server.health.notifications import Phone
from tests.sinks.mail_server import IGNORE_PGPY

DOWN = [HealthFinding(ProblemKind.FORWARDER_FAILS, "down", "Bridge up")]
FILLS = [HealthFinding(ProblemKind.DISK_FILLS, "fills")]


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, ((b"#", "other", Durability.SAFE),))


def run(harness, *periods):
    """Start the broker after an hour without power. Run it for periods of (seconds, findings); return the alerts."""
    harness.clock.advance(3600)
    harness.kill()
    assert not list(Receipts(harness.broker.core).load())
    problems, pending, phone = HealthProblems(), PendingProblems(harness.broker.core, LOOK_S), Phone()
    for seconds, found in periods:
        for _ in range(round(seconds / LOOK_S)):
            now = harness.clock.monotonic()
            problems.update(found, {"phone": phone}, now, "here", pending.take_earlier_s)
            pending.store(problems.pending_s(now))
            harness.clock.advance(LOOK_S)
    harness.settle()
    return phone


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("found", "unnoticed_s", "lasts_s", "delay_s"),
    [
        pytest.param(DOWN, 5, 5, FAILED_FOR_S, marks=pytest.mark.slow),
        (DOWN, 60, 60, FAILED_FOR_S),
        (FILLS, 60, 1800, FORECAST_FOR_S),
    ],
)
def test_a_problem_that_outlasts_the_runs_is_notified(harness, found, unnoticed_s, lasts_s, delay_s):
    runs = next(number for number in range(1, 50) if run(harness, (unnoticed_s, []), (lasts_s, found)))
    assert delay_s <= runs * lasts_s <= 2 * delay_s
    assert run(harness, (lasts_s, found)) == []


def test_a_link_that_comes_up_late_in_each_run_causes_no_alert(harness):
    assert not any(run(harness, (100, DOWN), (20, [])) for _ in range(4))


def test_a_problem_that_stays_away_for_several_runs_is_forgotten(harness):
    run(harness, (170, DOWN))
    for _ in range(3):
        run(harness, (RETURN_S / 2, []))
    assert not list(harness.storage.meta.items(HEALTH_RECEIPT))
    assert run(harness, (170, DOWN)) == []


@IGNORE_PGPY
@pytest.mark.slow
def test_a_sink_that_fails_in_two_short_runs_is_notified(site):
    site.answer(rows=503)
    site.start(sinks={"rows": site.http_sink()})
    site.publish({"kwh": 1})
    for mails in 0, 1:
        site.restart()
        wait_until(lambda: site.found(ProblemKind.FORWARDER_FAILS))
        assert site.settled_mails("Sink rows") == []
        site.pass_time(100)
        assert len(site.settled_mails("Sink rows")) == mails
