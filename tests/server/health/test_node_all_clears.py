"""A cluster's node sends the all-clear of a problem that is solved, but not of one whose sink has only stopped or moved."""

import math

import pytest

from highway import Broker
from highway.foundations.stored_keys import HEALTH_RECEIPT
from highway.server.cluster.roster import KEEP_MS
from highway.server.health.kinds import ProblemKind
from highway.server.health.pending import RETURN_S
from highway.server.health.watch import HealthWatch
from tests.harness.broker_process import wait_until
from tests.sinks.mail_server import IGNORE_PGPY

pytestmark = [IGNORE_PGPY, pytest.mark.slow]

ANY = "Sink rows no longer fails"
SOLVED = "Sink rows no longer fails, as far as the checks since the restart show"


@pytest.fixture
def alerted(site, monkeypatch):
    """A node that has sent an alert for its failing sink."""
    monkeypatch.setattr(ProblemKind.FORWARDER_FAILS.row, "notify_after_s", 0)
    monkeypatch.setattr("highway.broker.cluster.node.PAUSE_S", math.inf)  # passing time is no pause of the process
    site.answer(rows=503)
    site.start_as_node(sinks={"rows": site.http_sink()})
    site.publish({"kwh": 1})
    wait_until(lambda: site.mails("Sink rows"))
    return site


def start_second(site):
    """Start another node with the same sinks, and return its `HealthWatch`."""
    watches, start = [], HealthWatch.start
    with site.patched(HealthWatch, "start", lambda watch: (watches.append(watch), start(watch))):
        site.enter_context(Broker(site.config | {"data_dir": str(site.folder / "second")}))
    return watches[0]


def records(site):
    return list(site.call(site.core.storage.meta.items, HEALTH_RECEIPT))


def all_clears_after(site, seconds, words=SOLVED):
    """Let time pass in a few steps, with several health checks after each, and return the all-clears."""
    checks, to_notify = [], site.health.to_notify
    with site.patched(site.health, "to_notify", lambda: checks.append(None) or to_notify()):
        for _ in range(4):
            site.pass_time(seconds / 4)
            checks.clear()
            wait_until(lambda: len(checks) >= 6)
    return site.settled_mails(words)


def wait_for_all_clear(site):
    wait_until(lambda: all_clears_after(site, RETURN_S))
    (all_clear,) = site.settled_mails(SOLVED)
    return all_clear


def test_a_problem_that_the_restart_solves_gets_one_all_clear(alerted):
    alerted.stop()
    alerted.answer()
    alerted.restart()
    assert all_clears_after(alerted, RETURN_S / 2) == []
    all_clear = wait_for_all_clear(alerted)
    assert all_clears_after(alerted, 2 * RETURN_S) == [all_clear]
    assert records(alerted) == []


def test_a_sink_that_fails_at_another_node_gets_the_all_clear_only_once_it_works(alerted):
    second = start_second(alerted)
    alerted.stop()
    wait_until(lambda: alerted.mails(f"node {second._core.storage.node}: Sink rows"))
    alerted.restart()
    assert all_clears_after(alerted, 2 * RETURN_S) == []
    alerted.answer()
    wait_until(lambda: alerted.mails("Sink rows no longer fails, after"))
    assert f"node {alerted.core.storage.node}: " in wait_for_all_clear(alerted)


def test_no_all_clear_is_sent_while_a_node_does_not_say_what_it_finds(alerted):
    handlers = start_second(alerted)._core.storage.cluster.handlers
    handler = handlers.pop("health problems")  # as while it starts
    alerted.stop()
    alerted.answer()
    alerted.restart()
    assert all_clears_after(alerted, 2 * RETURN_S) == []
    handlers["health problems"] = handler
    assert all_clears_after(alerted, RETURN_S / 2) == []
    wait_for_all_clear(alerted)


def test_the_record_of_a_node_that_never_returns_is_deleted_without_an_all_clear(alerted):
    alerted.stop()
    alerted.answer()
    alerted.data = alerted.folder / "replacement"
    alerted.start(storage=alerted.config["storage"], sinks={"rows": alerted.http_sink()})
    assert all_clears_after(alerted, 2 * RETURN_S) == []
    assert len(records(alerted)) == 1
    wait_until(lambda: all_clears_after(alerted, KEEP_MS / 1000) or not records(alerted))
    assert alerted.settled_mails(SOLVED) == []


def test_a_sink_that_stops_for_lack_of_a_lease_gets_the_all_clear_only_once_it_works(alerted):
    with alerted.patched("highway.jetstream.nodes.LEASE_S", 0):
        wait_until(lambda: "rows" not in alerted.reloader.bridges.by_name)
        assert all_clears_after(alerted, 2 * RETURN_S, ANY) == []
    wait_until(lambda: alerted.found(ProblemKind.FORWARDER_FAILS))
    assert all_clears_after(alerted, 2 * RETURN_S, ANY) == []
    alerted.answer()
    wait_until(lambda: alerted.mails(ANY))  # without the longer wait, because the node has seen the problem end
    assert len(alerted.settled_mails("Sink rows")) == 2


def test_a_lapse_of_the_lease_counts_even_if_no_health_check_sees_it(alerted):
    with (
        alerted.patched(alerted.watch, "_has_lease", lambda: True),
        alerted.patched("highway.jetstream.nodes.LEASE_S", 0),
    ):
        wait_until(lambda: "rows" not in alerted.reloader.bridges.by_name)
        assert all_clears_after(alerted, RETURN_S / 2, ANY) == []


def test_a_node_that_rejoins_sends_the_all_clear_only_once_the_sink_works_at_another_node(alerted):
    second = start_second(alerted)
    with alerted.patched("highway.server.lifecycle.HealthProblems", lambda: problems):
        problems = alerted.watch._problems  # `highway serve` keeps them when it joins again
        alerted.stop()
        wait_until(lambda: alerted.mails(f"node {second._core.storage.node}: Sink rows"))
        alerted.restart()
    own = f"node {alerted.core.storage.node}: {ANY}"
    assert all_clears_after(alerted, 2 * RETURN_S, ANY) == []
    alerted.answer()
    wait_until(lambda: alerted.mails(ANY))
    assert all_clears_after(alerted, RETURN_S / 2, own) == []
    wait_until(lambda: all_clears_after(alerted, RETURN_S, own))
    assert len(all_clears_after(alerted, 2 * RETURN_S, own)) == 1
    assert records(alerted) == []


def test_the_end_of_an_outage_needs_no_answer_of_other_nodes(site, monkeypatch):
    monkeypatch.setattr(ProblemKind.OUTAGE.row, "notify_after_s", 0)
    site.start_as_node()
    with (
        site.patched(type(site.core.storage), "outage", "no NATS server answers"),
        site.patched("highway.jetstream.nodes.LEASE_S", 0),
    ):
        wait_until(lambda: site.settled_mails("No message is acknowledged"))
    wait_until(lambda: site.mails("The broker accepts messages again"))
