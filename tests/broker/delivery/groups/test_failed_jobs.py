"""A bad or slow job takes no good ones with it."""

import pytest

from highway.broker.operations import groups
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.broker.workers import GROUP, configure, finish, group, numbers, operate, publish, seek, skip, work, worker

PINGREQ = b"\xc0\x00"
MAIL = "$share/workers/mail/#"


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, ((b"#", "other", Durability.SAFE),), named_groups={GROUP.encode(): 2})


def skipped(harness):
    return [one.offset for one in group(harness).skips.latest]


def wait(harness, seconds):
    for _ in range(seconds):
        harness.advance(1)


def fail_job_0_beside(harness, jobs=()):
    """Return a worker that holds `jobs`, and was last heard from before another worker failed at job 0."""
    failing = worker(harness, "failing", receive_maximum=1)
    publish(harness, [0])
    other = worker(harness, "other")
    publish(harness, jobs)
    failing.drop()
    return other


def test_a_worker_with_threads_loses_only_the_poison_job(harness):
    publish(harness, range(12))
    done = []
    for _ in range(6):
        pod = worker(harness, receive_maximum=8)
        while (jobs := pod.messages()) and 3 not in numbers(jobs):
            finish(pod, *jobs)
            done += numbers(jobs)
        pod.drop()
    assert (skipped(harness), sorted(done)) == ([3], [0, 1, 2, *range(4, 12)])


def test_an_outage_skips_no_job(harness):
    pods = [worker(harness, f"pod-{number}") for number in range(5)]
    publish(harness, [0])
    for pod in pods:
        pod.drop()
    assert work(worker(harness)) == [0]


def test_a_poison_job_costs_exactly_max_deliveries_of_many_idle_workers(harness):
    configure(harness, named_groups={GROUP.encode(): 3})
    pods = [worker(harness, f"pod-{number}") for number in range(8)]
    publish(harness, [0])
    for _ in range(8):
        for pod in [pod for pod in pods if pod.messages()]:
            pod.drop()
            pods.remove(pod)
        for pod in pods:
            pod.send(PINGREQ)
        wait(harness, 1)
    assert (len(pods), skipped(harness)) == (5, [0])


def test_a_busy_member_finishes_its_jobs_first_and_no_other_group_disturbs_the_attempt(harness):
    other = fail_job_0_beside(harness, [1])
    publish(harness, [2])
    first, second = other.messages()
    finish(other, first)
    other.subscribe((MAIL, 1))
    publish(harness, [3])
    publish(harness, [4], topic="mail/out")
    assert not other.messages()
    finish(other, second)
    last = other.message()
    finish(other, last)
    assert (last.payload, sorted(work(other))) == (b"0", [3, 4])


@pytest.mark.parametrize("held", [[], [1]])
def test_a_worker_that_waits_for_a_batch_gets_more_after_30_seconds(harness, held):
    other = fail_job_0_beside(harness, held).send(PINGREQ)
    wait(harness, 1)
    publish(harness, [2, 3])
    wait(harness, 28)
    assert other.numbers() == (held or [0])
    wait(harness, 3)
    assert other.numbers() == ([0, 2, 3] if held else [2, 3])


@pytest.mark.slow
@pytest.mark.parametrize(("event", "expected"), [("kill", [0]), ("reload", [0]), ("skip", []), ("seek", [])])
def test_a_waiting_last_attempt_follows_crashes_and_operators(harness, event, expected):
    other = fail_job_0_beside(harness)
    wait(harness, 2)
    assert groups.known_waiting(group(harness)).messages == 1
    if event == "kill":
        harness.kill()
        other = worker(harness)
    elif event == "reload":
        configure(harness, named_groups={GROUP.encode(): None})
    else:
        skip(harness) if event == "skip" else seek(harness, "latest")
        other.send(PINGREQ)
    wait(harness, 2)
    assert work(other) == expected


@pytest.mark.parametrize("slow_jobs", [1, 10])
def test_a_crash_repeats_no_job_that_was_finished_behind_a_slow_one(harness, slow_jobs):
    pod = worker(harness)
    publish(harness, range(100))
    first, *jobs = pod.messages()
    finish(pod, first, *jobs[slow_jobs:])
    wait(harness, 4)
    harness.kill()
    assert work(worker(harness)) == list(range(1, 1 + slow_jobs))


@pytest.mark.parametrize(
    ("is_named", "window", "jobs", "is_disconnected"),
    [(True, 1, 3, True), (False, 1, 3, False), (True, 2, 3, False), (True, 2, 1, False)],
)
def test_a_skip_disconnects_only_a_named_group_s_worker_that_it_alone_blocks(
    harness, is_named, window, jobs, is_disconnected
):
    configure(harness, named_groups={GROUP.encode(): 1} if is_named else {})
    pod = worker(harness, receive_maximum=window)
    publish(harness, range(jobs))
    _, holder = operate(harness, groups.skip_message, group(harness))
    assert (holder, pod.link.closed, skipped(harness)) == (("pod", is_disconnected), is_disconnected, [0])
    if is_disconnected:
        assert work(worker(harness)) == [1, 2]


def test_a_job_that_a_seek_brings_back_is_not_skipped_for_its_earlier_delivery(harness):
    configure(harness, named_groups={GROUP.encode(): 1})
    failing = worker(harness, "failing", receive_maximum=1)
    publish(harness, [0])
    seek(harness, "earliest")
    failing.drop()
    assert (skipped(harness), work(worker(harness))) == ([], [0])
