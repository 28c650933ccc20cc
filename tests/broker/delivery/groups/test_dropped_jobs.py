"""A seek and a changed filter count the jobs that they drop, and their advice brings the jobs back."""

from functools import partial

import pytest

from highway.broker.delivery.groups.dropped_jobs import takeover_positions, unfinished_jobs
from highway.broker.operations import groups
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.broker.workers import GROUP, NAMED, configure, group, leave, operate, publish, seek, work, worker

ENTRIES = (b"jobs/#", "jobs", Durability.SAFE), (b"#", "other", Durability.SAFE)


@pytest.fixture(params=[{}, {"jobs": 10}], ids=["one log", "per_topic"])
def harness(tmp_path, request):
    return BrokerHarness(tmp_path, ENTRIES, per_topic=request.param, named_groups=NAMED)


def move(harness, position, name=GROUP):
    return operate(harness, partial(groups.seek_group, may_skip=True), harness.broker, group(harness, name), position)


def post(harness, *topics):
    """Publish the jobs 0, 1, ... a second apart."""
    for number, topic in enumerate(topics):
        harness.advance(1)
        publish(harness, [number], f"jobs/{topic}")
    harness.advance(1)


def replace_with(harness, name):
    """Return the positions to which the new group must go to get the jobs of the old one."""
    configure(harness, named_groups=harness.settings.named_groups | {name.encode(): None})
    left = {name.encode(): unfinished_jobs(group(harness))}
    return list(operate(harness, takeover_positions, harness.broker.sessions.groups, left).values())


@pytest.mark.slow
@pytest.mark.parametrize("state", ["in flight", "returned", "parked"])
def test_a_seek_counts_every_unfinished_job_and_can_be_undone(harness, state):
    configure(harness, ordered_groups=frozenset(NAMED if state == "parked" else ()))
    pod = worker(harness, receive_maximum=2)
    publish(harness, [99])
    assert work(pod) == [99]
    post(harness, *"aabbc")
    if state == "returned":
        leave(pod)
    moved = move(harness, "-1")
    assert str(moved.dropped) == "4 messages"
    pod = worker(harness)
    assert work(pod) == [4]
    seek(harness, moved.undo.split()[-1])
    assert sorted(work(pod)) == [0, 1, 2, 3, 4]
    assert move(harness, "latest").undo is None


@pytest.mark.parametrize("name", ["$share/workers/jobs/b", "$share/renamed/+/b"])
def test_a_new_filter_gets_the_jobs_that_it_matches(harness, name):
    post(harness, *"abab")
    (position,) = replace_with(harness, name)
    move(harness, position, name)
    assert work(worker(harness, group=name)) == [1, 3]


def test_a_filter_that_matches_no_job_gets_no_advice(harness):
    post(harness, "a")
    assert replace_with(harness, "$share/workers/jobs/b") == []


def test_a_filter_that_has_the_jobs_already_gets_no_advice(harness):
    configure(harness, named_groups=NAMED | {b"$share/workers/jobs/+": None})
    post(harness, "a")
    assert replace_with(harness, "$share/workers/jobs/+") == []
