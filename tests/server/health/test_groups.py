"""The findings about groups say how sure they are, and their commands work."""

import shlex

import pytest

from highway.server.health import groups
from highway.server.health.kinds import ProblemKind
from tests.broker.harness import BrokerHarness
from tests.broker.workers import GROUP, NAMED, finish, publish, skip, worker
from tests.harness.broker_process import wait_until
from tests.harness.raw_client import RawClient
from tests.server.health.examples import DENYING, member
from tests.sinks.mail_server import IGNORE_PGPY


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr("highway.broker.delivery.groups.cursor.MAX_HELD_BACK", 2)


@pytest.mark.parametrize("window", [1, 2])
@pytest.mark.parametrize(("max_deliveries", "check"), [(None, groups.stuck), (1, groups.skipped)])
def test_a_job_that_was_one_of_several_is_called_only_the_oldest(tmp_path, max_deliveries, check, window):
    harness = BrokerHarness(tmp_path, named_groups={GROUP.encode(): max_deliveries})
    publish(harness, range(9))
    for _ in range(3):
        worker(harness, receive_maximum=window).drop()
    (finding,) = check(harness.broker)
    assert ("only the oldest" in finding.text) == (window > 1)


def test_a_full_ordered_group_is_reported_only_once_it_stops_moving(tmp_path):
    harness = BrokerHarness(tmp_path, named_groups=NAMED, ordered_groups=frozenset(NAMED))
    publish(harness, range(9))
    pod = worker(harness)
    for _ in range(3):
        harness.advance(9)
        assert not list(groups.stopped(harness.broker))
        finish(pod, pod.message())
    harness.advance(11)
    (finding,) = groups.stopped(harness.broker)
    assert finding.text.endswith("--offset 3")


def test_a_forgotten_job_is_reported_after_an_hour_if_others_wait_behind_it(tmp_path):
    harness = BrokerHarness(tmp_path, named_groups=NAMED, ordered_groups=frozenset(NAMED))
    worker(harness)
    publish(harness, [0], topic="jobs/alone")
    publish(harness, [1, 2], topic="jobs/pump")
    harness.advance(3599)
    assert not list(groups.topics_behind(harness.broker))
    harness.advance(1)
    (finding,) = groups.topics_behind(harness.broker)
    assert "jobs/pump" in finding.text
    assert finding.text.endswith(f"if the worker is stuck, run: highway groups skip '{GROUP}' --log other --offset 1")
    skip(harness, offset=2)
    assert not list(groups.topics_behind(harness.broker))


@pytest.mark.parametrize(("waiting", "is_reported"), [(1, False), (5, True)])
def test_a_moving_topic_is_reported_only_if_it_holds_the_group_at_its_limit(
    tmp_path, monkeypatch, waiting, is_reported
):
    monkeypatch.setattr("highway.broker.delivery.groups.cursor.MAX_HELD_BACK", 3)
    harness = BrokerHarness(tmp_path, named_groups=NAMED, ordered_groups=frozenset(NAMED))
    pod = worker(harness)
    publish(harness, range(1 + waiting), topic="jobs/pump")
    for _ in range(6):
        assert not list(groups.topics_behind(harness.broker))
        harness.advance(600)
        publish(harness, [0], topic="jobs/pump")
        finish(pod, pod.message())
    texts = [finding.text for finding in groups.topics_behind(harness.broker)]
    assert ["jobs/pump" in text and "skip" not in text for text in texts] == [True] * is_reported


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("clean", [True, False])
@pytest.mark.parametrize(("qos", "is_dropped"), [(1, False), (1, True), (2, False)])
def test_the_command_frees_a_stopped_group(site, qos, is_dropped, clean):
    site.start()
    with member(site, qos, clean=clean) as holder, RawClient.connected(site.running.port, "other") as other:
        other.publish("meter/1", b"0", qos=qos)
        holder.message()
        site.write(groups={"workers": {"topic": "meter/+", "ordered": True}})
        site.command("reload")
        if is_dropped:
            site.command("groups", "seek", "workers", "--to", "latest")
        holder.unsubscribe("$share/workers/meter/+")
        other.subscribe(("$share/workers/meter/+", 1))
        site.publish(1, 2, 3)
        site.pass_time(10)
        wait_until(lambda: site.found(ProblemKind.ORDERED_GROUP_STOPPED))
        (finding,) = site.found(ProblemKind.ORDERED_GROUP_STOPPED)
        site.command(*shlex.split(finding.text.partition("run: highway")[2]))
        assert [job.payload for job in other.messages(3)] == [b"1", b"2", b"3"]


def halts(harness):
    return [finding.kind for finding in groups.halted(harness.broker)]


@pytest.mark.parametrize(
    ("is_named", "failures", "has_worker", "is_notified"),
    [
        (True, 0, False, False),
        (True, 2, False, False),
        (True, 3, False, True),
        (True, 9, True, False),
        (True, 10, True, True),
        (False, 10, True, False),
    ],
)
def test_a_crash_loop_is_notified_but_a_deployment_is_not(tmp_path, is_named, failures, has_worker, is_notified):
    harness = BrokerHarness(tmp_path, named_groups=NAMED if is_named else {})
    absent = harness.connect5("absent", session_expiry_interval=60)  # keeps an unnamed group alive
    absent.subscribe((GROUP, 1))
    absent.drop()
    publish(harness, [0], topic="jobs/customer")
    for _ in range(failures):
        worker(harness).drop()
    if has_worker:
        worker(harness)
    assert bool(list(groups.stuck(harness.broker))) == (failures >= 3)
    assert halts(harness) == [ProblemKind.STUCK_GROUP] * is_notified
    assert "customer" not in str(list(groups.halted(harness.broker)))


def test_a_full_ordered_group_is_notified_only_behind_an_old_job(tmp_path):
    harness = BrokerHarness(tmp_path, named_groups=NAMED, ordered_groups=frozenset(NAMED))
    publish(harness, range(9))
    pod = worker(harness)
    for _ in range(3):
        harness.advance(groups.LONG_JOB_S - 1)
        assert halts(harness) == []
        finish(pod, pod.message())
    harness.advance(groups.LONG_JOB_S)
    assert halts(harness) == [ProblemKind.ORDERED_GROUP_STOPPED]
    pod.drop()
    harness.advance(groups.LONG_JOB_S)
    assert halts(harness) == []  # nightly jobs wait without a worker


@IGNORE_PGPY
@pytest.mark.slow
def test_unreadable_jobs_are_notified_only_at_the_limit_and_with_a_worker(site, monkeypatch):
    monkeypatch.setattr(groups, "MAX_HELD_BACK", 2)
    site.start(groups={"workers": {"topic": "meter/+"}}, auth=DENYING)
    with member(site):
        site.publish(1, topic="meter/secret")
        wait_until(lambda: site.found(ProblemKind.GROUP_HOLDS_BACK))
        assert site.call(site.health.to_notify) == []
        site.publish(2, topic="meter/secret")
        wait_until(lambda: site.call(site.health.to_notify))
    wait_until(lambda: not site.call(site.health.to_notify))
