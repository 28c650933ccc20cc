"""An ordered group has at most one unacknowledged message of each topic, and its other topics go on."""

from dataclasses import replace

import pytest

from highway.broker.delivery.groups import cursor
from highway.storage import Durability
from tests.broker.harness import BrokerHarness
from tests.broker.workers import (
    GROUP,
    NAMED,
    configure,
    finish,
    group,
    leave,
    numbers,
    publish,
    seek,
    shown,
    skip,
    work,
    worker,
)
from tests.harness import packets5
from tests.harness.timing import calls_of

ORDERED = frozenset(NAMED)
PERSISTENT = {"clean_start": False, "session_expiry_interval": 3600}
ENTRIES = (b"jobs/#", "jobs", Durability.SAFE), (b"#", "other", Durability.SAFE)


@pytest.fixture(params=[{}, {"jobs": 10}], ids=["one log", "per_topic"])
def harness(tmp_path, request):
    return BrokerHarness(tmp_path, ENTRIES, per_topic=request.param, named_groups=NAMED, ordered_groups=ORDERED)


def one_by_one(client):
    """Like `work`, but check that no job comes before the previous one is acknowledged."""
    done = []
    while jobs := client.messages():
        (job,) = jobs
        done.append(job)
        finish(client, job)
    return numbers(done)


def hold_first(harness, count=4, **settings):
    """Return a worker and the first of its topic's jobs, which it has not acknowledged."""
    holder = worker(harness, "holder", **settings)
    publish(harness, range(count))
    return holder, holder.message()


@pytest.mark.slow
@pytest.mark.parametrize("qos", [0, 1, 2])
def test_a_topic_waits_for_its_acknowledgement_and_others_go_on(harness, qos):
    pod = harness.connect5("pod")
    assert pod.subscribe((GROUP, 2)) == [1]
    publish(harness, range(3), qos=qos)
    first = pod.message()
    publish(harness, [10, 11], topic="jobs/mail", qos=qos)
    assert (first.qos, one_by_one(pod)) == (1, [10, 11])
    finish(pod, first)
    assert one_by_one(pod) == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, PERSISTENT], ids=["clean", "persistent"])
@pytest.mark.parametrize("end", ["crash", "leave", "restart", "kill"])
def test_an_unfinished_job_comes_again_before_its_successors(harness, end, settings):
    holder, _ = hold_first(harness, **settings)
    harness.advance(2)
    {"crash": holder.drop, "leave": lambda: leave(holder), "restart": harness.restart, "kill": harness.kill}[end]()
    assert one_by_one(worker(harness)) == [0, 1, 2, 3]


def test_a_job_in_a_stored_session_keeps_its_turn_after_a_crash(harness):
    holder, _ = hold_first(harness, **PERSISTENT)
    harness.broker.core.store(holder.client.recipient.session.progress_puts(), Durability.SAFE)
    harness.advance(2)
    harness.advance(2)
    harness.kill()
    other = worker(harness)
    assert not other.messages()
    leave(other)
    assert one_by_one(harness.connect5("holder", **PERSISTENT)) == [0, 1, 2, 3]


@pytest.mark.slow
def test_the_acknowledgement_of_a_client_that_has_unsubscribed_frees_the_topic(harness):
    holder, job = hold_first(harness)
    holder.unsubscribe(GROUP)
    other = worker(harness)
    assert not other.messages()
    finish(holder, job)
    assert one_by_one(other) == [1, 2, 3]


def test_jobs_in_flight_when_the_key_is_set_go_first_and_removing_it_frees_all(harness):
    configure(harness, ordered_groups=frozenset())
    pod = worker(harness)
    publish(harness, [0, 1])
    first, second = pod.messages()
    configure(harness, ordered_groups=ORDERED)
    publish(harness, [2, 3, 4])
    finish(pod, second)
    assert not pod.messages()
    finish(pod, first)
    assert pod.numbers() == [2]
    configure(harness, ordered_groups=frozenset())
    assert pod.numbers() == [3, 4]


@pytest.mark.parametrize(("to", "expected"), [("earliest", [0, 1, 2, 3, 4]), ("latest", [4])])
def test_a_job_in_flight_keeps_its_turn_through_a_seek(harness, to, expected):
    holder, job = hold_first(harness)
    seek(harness, to)
    publish(harness, [4])
    assert not holder.messages()
    finish(holder, job)
    assert one_by_one(holder) == expected


def test_only_skipping_the_held_job_frees_its_topic(harness):
    holder, skipped = hold_first(harness)
    skip(harness, offset=1)
    assert not holder.messages()
    skip(harness)
    second = holder.message()
    finish(holder, skipped)
    assert (second.payload, holder.messages()) == (b"2", [])


def test_a_moved_topic_waits_for_the_acknowledgement_in_its_former_log(harness):
    holder, job = hold_first(harness, 2)
    moved, other = harness.settings.entries
    configure(harness, entries=(replace(moved, topic_filter=b"unused/#"), other))
    publish(harness, [2, 3])
    publish(harness, [10], topic="jobs/mail")
    assert work(holder) == [10]
    finish(holder, job)
    assert one_by_one(holder) == [1, 2, 3]


def test_expired_jobs_pass_their_turn_on(harness):
    holder, job = hold_first(harness, 1)
    harness.connect5("app").send(packets5.publish("jobs/print", b"-1", message_expiry_interval=1) * 3)
    publish(harness, [1])
    harness.advance(5)
    finish(holder, job)
    assert one_by_one(holder) == [1]


def test_at_the_limit_the_group_moves_at_the_pace_of_the_busy_topic(harness, monkeypatch):
    monkeypatch.setattr(cursor, "MAX_HELD_BACK", 3)
    holder, job = hold_first(harness, 10)
    assert max(len(one.owed.parked) for one in group(harness).cursors.values()) <= 3
    finish(holder, job)
    assert one_by_one(holder) == list(range(1, 10))


def test_a_member_with_qos_0_gets_one_message_of_a_topic_at_a_time(harness):
    member = worker(harness, qos=0)
    publish(harness, range(3), qos=0)
    assert one_by_one(member) == [0, 1, 2]


def test_a_topic_waits_for_its_last_attempt_and_goes_on_after_the_skip(harness):
    configure(harness, named_groups={GROUP.encode(): 2})
    holder, _ = hold_first(harness)
    silent = worker(harness, "silent")
    holder.drop()
    assert not silent.messages()
    second = worker(harness)
    assert second.numbers() == [0]
    second.drop()
    assert one_by_one(silent) == [1, 2, 3]


@pytest.mark.parametrize("limit", [2, 100])
def test_messages_wait_for_their_topic_only_while_a_member_is_online(harness, monkeypatch, limit):
    monkeypatch.setattr(cursor, "MAX_HELD_BACK", limit)
    holder, _ = hold_first(harness, 6)
    assert shown(harness).items() >= {"ordered": True, "waiting": 5, "waiting_for_topic": 5}.items()
    leave(holder)
    assert shown(harness).items() >= {"waiting": 6, "waiting_for_topic": 0}.items()


@pytest.mark.slow
@pytest.mark.parametrize("is_skipped", [False, True])
def test_a_frozen_worker_does_not_collect_the_topics(harness, is_skipped):
    frozen, healthy = worker(harness, "frozen"), worker(harness, "healthy")
    publish(harness, [0], topic="jobs/0")
    if is_skipped:
        skip(harness)
    for number in range(1, 9):
        publish(harness, [number], topic=f"jobs/{number}")
        assert one_by_one(healthy) == [number]
    assert frozen.numbers() == [0]


def test_idle_workers_take_turns(harness):
    pods = [worker(harness, f"pod-{number}") for number in range(3)]
    for number, pod in enumerate(pods * 2):
        publish(harness, [number])
        assert one_by_one(pod) == [number]


def test_a_window_counts_as_full_once_a_job_waits_for_it(harness):
    inflight = worker(harness, receive_maximum=1).client.recipient.inflight
    publish(harness, [0], topic="jobs/0")
    assert inflight.full_since_ms is None
    publish(harness, [1], topic="jobs/1")
    assert inflight.full_since_ms is not None


@pytest.mark.interpreted("counts calls")
@pytest.mark.slow
@pytest.mark.parametrize("topics", [1, 300], ids=["idle workers", "saturated workers"])
def test_a_job_costs_the_same_with_200_workers(tmp_path, topics):
    def calls_with(count):
        harness = BrokerHarness(tmp_path / str(count), ENTRIES, named_groups=NAMED, ordered_groups=ORDERED)
        pods = [worker(harness, f"pod-{number}", receive_maximum=1) for number in range(count)]
        for number in range(300):
            publish(harness, [number], topic=f"jobs/{number % topics}")
        return calls_of(lambda: [finish(pod, pod.message()) for pod in (pods * 5)[:20]])

    assert calls_with(200) < 1.2 * calls_with(4)
