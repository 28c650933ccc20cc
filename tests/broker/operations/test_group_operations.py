"""What waits for a group, which job crashes its workers, and how an operator unblocks it."""

import random

import pytest

from highway.broker.logs import counting
from highway.broker.operations import groups
from highway.broker.operations.waiting import NothingToSkipError
from highway.mqtt import ReasonCode
from tests.broker.harness import BrokerHarness
from tests.broker.workers import GROUP, NAMED, configure, group, leave, publish, seek, shown, skip, work, worker
from tests.harness import packets5
from tests.harness.depth import seeds

STOPS = ["settle", "restart", "kill"]


@pytest.fixture
def harness(tmp_path):
    return BrokerHarness(tmp_path, named_groups=NAMED)


def waiting(harness):
    found = shown(harness)
    return found["waiting"], found["waiting_is_upper_bound"]


def crash(harness, times=1, name="pod"):
    for _ in range(times):
        worker(harness, name).drop()


# Counting.


@pytest.mark.slow
@pytest.mark.parametrize("stop", STOPS)
def test_only_the_messages_of_the_filter_count(harness, stop):
    for start in range(0, 3000, 100):
        publish(harness, range(start, start + 100))
        publish(harness, range(200), "readings/a", qos=0)
    harness.advance(40)
    getattr(harness, stop)()
    assert groups.known_waiting(group(harness))[:2] == (9000, True)
    assert waiting(harness) == (3000, False)
    assert shown(harness)["oldest_age_seconds"] == pytest.approx(40, abs=0.1)


@pytest.mark.slow
def test_returned_jobs_wait_and_prefetched_ones_are_unacknowledged(harness):
    crashing = worker(harness, "pod-1")
    publish(harness, range(900))
    busy = worker(harness, "pod-2", receive_maximum=1)
    assert (shown(harness)["waiting"], shown(harness)["unacknowledged"]) == (0, 900)
    crashing.drop()
    found = shown(harness)
    assert (found["waiting"], found["unacknowledged"], found["members_online"]) == (899, 1, 1)
    assert [(one["offset"], one["client"]) for one in found["next"][:2]] == [(0, "pod-2"), (1, None)]
    assert len(work(busy)) == 900
    assert (waiting(harness), shown(harness)["oldest_age_seconds"]) == ((0, False), 0)


def test_a_count_that_is_cut_short_is_a_marked_upper_bound(harness, monkeypatch):
    monkeypatch.setattr(counting, "MAX_COUNTED", 10)
    for _ in range(3):
        publish(harness, range(10))
        publish(harness, range(5), "readings/a")
    count, is_upper_bound = waiting(harness)
    assert is_upper_bound
    assert 30 < count <= 45


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(5))
def test_the_count_follows_deliveries_skips_and_seeks(harness, monkeypatch, seed):
    monkeypatch.setattr(counting, "_SPAN_OFFSETS", 20)
    rng, jobs, left, offset = random.Random(seed), [], [], 0
    for _ in range(120):
        step, count = rng.choice(["jobs", "jobs", "noise", "work", "skip", "seek", "restart"]), rng.randint(1, 15)
        if step in ("jobs", "noise"):
            numbers = range(offset, offset := offset + count)
            publish(harness, numbers, f"{step}/a")
            jobs += numbers if step == "jobs" else ()
            left += numbers if step == "jobs" else ()
        elif step == "work":
            client = worker(harness, receive_maximum=count)
            got = client.messages()
            assert [int(message.payload) for message in got] == left[:count]
            for message in rng.sample(got, len(got) // 2):
                client.feed(packets5.ack(0x40, message.packet_id))
                left.remove(int(message.payload))
            client.feed(packets5.disconnect(0))
            harness.settle()
        elif step == "skip" and left:
            left.remove(skip(harness, offset=rng.choice(left)).offset)
        elif step == "seek":
            start = rng.randint(0, offset)
            seek(harness, str(start))
            left = [number for number in jobs if number >= start]
        elif step == "restart":
            harness.restart()
        assert waiting(harness) == (len(left), False)
    assert work(worker(harness)) == left


# Blame.


@pytest.mark.parametrize("ending", ["lost", "keep alive", "error code"])
def test_three_failed_connections_name_the_oldest_unacknowledged_job(harness, ending):
    publish(harness, [0], "jobs/broken")
    publish(harness, range(1, 50))
    for failures in range(3):
        assert shown(harness)["stuck"] == []
        client = worker(harness, f"pod-{failures}")
        if ending == "lost":
            client.drop()
        elif ending == "keep alive":
            client.client.end(ReasonCode.KEEP_ALIVE_TIMEOUT)
        else:
            leave(client, ReasonCode.UNSPECIFIED_ERROR)
        harness.settle()
    (stuck,) = shown(harness)["stuck"]
    assert (stuck["topic"], stuck["offset"], stuck["connections"]) == ("jobs/broken", 0, 3)
    assert len(work(worker(harness))) == 50
    assert shown(harness)["stuck"] == []


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["disconnect", "with will", "takeover", "operator", "restart"])
def test_an_orderly_end_blames_nothing(tmp_path, ending):
    harness = BrokerHarness(tmp_path, named_groups={GROUP.encode(): 1})
    publish(harness, range(3))
    client = worker(harness)
    if ending == "takeover":
        leave(harness.connect5("pod"))
    elif ending == "operator":
        client.client.end(ReasonCode.ADMINISTRATIVE_ACTION)
    elif ending == "restart":
        harness.restart()
    else:
        leave(client, 0x04 if ending == "with will" else 0)
    assert work(worker(harness, "next")) == [0, 1, 2]


def test_only_one_job_is_blamed_if_a_worker_has_several_groups(tmp_path):
    harness = BrokerHarness(tmp_path, named_groups={GROUP.encode(): 1, b"$share/workers/mail/#": 1})
    client = worker(harness)
    client.subscribe(("$share/workers/mail/#", 1))
    publish(harness, [0])
    publish(harness, [1], "mail/a")
    client.drop()
    assert (shown(harness)["waiting"], shown(harness, "$share/workers/mail/#")["waiting"]) == (0, 1)


def test_an_ordinary_group_is_reported_as_stuck_too(tmp_path):
    harness = BrokerHarness(tmp_path)
    leave(worker(harness, session_expiry_interval=600))
    publish(harness, range(5))
    for _ in range(3):
        harness.connect5("pod", clean_start=False, session_expiry_interval=600).drop()
    assert [one["offset"] for one in shown(harness)["stuck"]] == [0]


@pytest.mark.parametrize("stop", STOPS)
def test_max_deliveries_skips_the_job_and_says_so(harness, stop):
    configure(harness, named_groups={GROUP.encode(): 5})
    publish(harness, range(4))
    crash(harness, 4)
    assert shown(harness)["skipped"] == []
    crash(harness)
    assert group(harness).skips.count == 1
    getattr(harness, stop)()
    assert [(one["log"], one["offset"], one["deliveries"]) for one in shown(harness)["skipped"]] == [("other", 0, 5)]
    assert shown(harness)["stuck"] == []
    messages = worker(harness).drain()
    assert [message.payload for message in messages] == [b"1", b"2", b"3"]
    if stop == "settle":
        assert "skipped" in str(messages[0].properties)


# Skipping and moving.


@pytest.mark.parametrize("stop", STOPS)
def test_skip_takes_the_stuck_job_rather_than_the_oldest(harness, stop):
    slow = worker(harness, "slow", receive_maximum=1)
    publish(harness, range(4))
    crash(harness, 3)
    assert skip(harness).offset == 1
    leave(slow)
    getattr(harness, stop)()
    assert work(worker(harness)) == [0, 2, 3]


@pytest.mark.parametrize("end", ["drop", "kill"])
def test_a_skipped_job_that_a_member_has_does_not_return(harness, end):
    hanging = worker(harness, "hanging")
    publish(harness, range(3))
    assert skip(harness).offset == 0
    assert not hanging.link.closed
    hanging.drop() if end == "drop" else harness.kill()
    assert work(worker(harness)) == [1, 2]


def test_skip_refuses_what_the_group_does_not_wait_for(harness):
    with pytest.raises(NothingToSkipError, match="no waiting"):
        skip(harness)
    publish(harness, [0])
    work(worker(harness))
    publish(harness, [1], "readings/a")
    for offset in (0, 1, 2):
        with pytest.raises(NothingToSkipError):
            skip(harness, offset=offset)


def test_a_qos_2_job_is_left_to_its_session(harness):
    configure(harness, named_groups={})
    worker(harness, qos=2)
    publish(harness, [0], qos=2)
    with pytest.raises(NothingToSkipError, match="sessions skip"):
        skip(harness)


@pytest.mark.parametrize("end", ["drop", "kill"])
def test_seeking_to_the_end_also_drops_the_jobs_that_members_return(harness, end):
    hanging = worker(harness, "hanging", receive_maximum=2)
    publish(harness, range(5))
    assert seek(harness, "latest") == {"other": 5}
    hanging.drop() if end == "drop" else harness.kill()
    publish(harness, [5])
    assert [message.payload for message in worker(harness).drain()] == [b"5"]


def test_seeking_back_delivers_a_skipped_job_again_even_after_a_crash_of_its_worker(harness):
    hanging = worker(harness, "hanging")
    publish(harness, range(2))
    skip(harness)
    hanging.drop()
    seek(harness, "earliest")
    crash(harness)
    assert work(worker(harness)) == [0, 1]


def test_a_share_name_is_enough_unless_it_has_several_filters(harness):
    assert group(harness, "workers").name == GROUP
    worker(harness, group="$share/workers/mail/#")
    with pytest.raises(groups.AmbiguousGroupError, match="mail/#"):
        group(harness, "workers")
    with pytest.raises(groups.NoSuchGroupError):
        group(harness, "workers/jobs")


@pytest.mark.parametrize(("qos", "answer"), [(1, 0x40), (2, 0x50)])
def test_messages_that_a_client_refuses_are_counted(harness, qos, answer):
    configure(harness, named_groups={})
    client = worker(harness, qos=qos)
    publish(harness, range(2), qos=qos)
    first, second = client.messages()
    for packet_id, code in (first.packet_id, 0x80), (first.packet_id, 0x80), (second.packet_id, 0):
        client.send(packets5.ack(answer, packet_id, code))
    assert harness.broker.core.counters.refused_by_clients == 1
