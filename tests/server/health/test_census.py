"""The count of who is behind: its slices, its pace, and what it finds in a large fleet."""

import asyncio
from types import SimpleNamespace

import pytest

from highway.broker.operations import administration
from highway.server.health import census as module
from highway.server.health.census import MAX_CANDIDATES, Census, Depth
from highway.server.http.lists import client_ranks
from tests.harness import packets

STEP_S = 0.001
FAR = 1100  # more than a backlog holds


@pytest.fixture(autouse=True)
def cpu(monkeypatch):
    """Let each step of a count take a millisecond, so that a hundred sessions are a large fleet."""

    def thread_time():
        cpu.used_s += STEP_S
        return cpu.used_s

    cpu = SimpleNamespace(used_s=0.0, thread_time=thread_time)
    monkeypatch.setattr(module, "time", cpu)
    monkeypatch.setattr(module, "FAR_BEHIND", FAR)
    return cpu


def leave(harness, name, topic_filter):
    harness.connect(name, clean=False).send(packets.subscribe(1, (topic_filter, 1))).drop()


def fleet_with_stopped_subscriber(harness, size=100):
    for number in range(size):
        leave(harness, f"s{number}", f"command/{number}")
    leave(harness, "billing", "reading")
    harness.connect("plant").send(packets.publish("reading", b"1") * FAR).drop()
    return Census(harness.broker)


def far_behind(census):
    return [cursor.reader.session_or_group.name for cursor, _ in census.far_behind()]


def poll(harness, census, depth, seconds):
    for _ in range(seconds * 10):
        census.start(depth)
        harness.advance(0.1)


def test_a_small_site_is_counted_within_the_request(harness):
    census = fleet_with_stopped_subscriber(harness, 2)
    census.start(Depth.PROBLEMS)
    assert far_behind(census) == ["billing"]


def test_a_probe_finds_a_stopped_subscriber_later_and_nothing_is_counted_unasked(harness, cpu):
    census = fleet_with_stopped_subscriber(harness)
    harness.advance(60)
    assert cpu.used_s == 0
    census.start(Depth.PROBLEMS)
    assert far_behind(census) == []
    for _ in range(100):
        harness.advance(1)
    assert far_behind(census) == ["billing"]
    used_s = cpu.used_s
    harness.advance(3600)
    assert cpu.used_s == used_s


@pytest.mark.slow
@pytest.mark.parametrize(("depth", "share"), [(Depth.PROBLEMS, 0.02), (Depth.LARGEST, 0.2), (Depth.ALL, 0.2)])
def test_constant_polling_takes_a_bounded_share_of_the_cpu(harness, cpu, depth, share):
    census = fleet_with_stopped_subscriber(harness)
    poll(harness, census, depth, 60)
    assert share / 4 < cpu.used_s / 60 < share
    assert far_behind(census) == ["billing"]


def test_a_finding_stays_during_the_next_count_and_ends_without_one(harness):
    census = fleet_with_stopped_subscriber(harness)
    census.start(Depth.LARGEST)
    assert census.is_counting
    harness.settle()
    assert not census.is_counting
    census.start(Depth.PROBLEMS)
    assert far_behind(census) == ["billing"]
    harness.connect("billing", clean=False)
    assert far_behind(census) == []


@pytest.mark.slow
def test_estimates_after_a_crash_hide_no_stopped_subscriber(harness):
    fleet_with_stopped_subscriber(harness, 3 * MAX_CANDIDATES)
    harness.advance(1)
    harness.kill()
    census = Census(harness.broker)
    census.start(Depth.PROBLEMS)
    assert far_behind(census) == []
    for _ in range(100):
        harness.advance(1)
    assert far_behind(census) == ["billing"]


@pytest.mark.slow
def test_replays_with_larger_lags_hide_no_stopped_subscriber(harness):
    harness.connect("plant").send(packets.publish("reading", b"1") * 10)
    census = fleet_with_stopped_subscriber(harness, 0)
    for number in range(MAX_CANDIDATES + 1):
        historian = harness.connect(f"historian{number}")
        historian.link.congested = True
        historian.send(packets.subscribe(1, ("$replay/earliest/#", 0)))
    poll(harness, census, Depth.LARGEST, 1)
    assert far_behind(census) == ["billing"]


@pytest.mark.slow
@pytest.mark.parametrize("depth", Depth)
@pytest.mark.parametrize("steps", range(1, 9))
def test_sessions_and_groups_may_end_at_any_step(harness, monkeypatch, depth, steps):
    monkeypatch.setattr(module, "FIRST_SLICE_S", (steps - 0.5) * STEP_S)
    for topic_filter in "reading", "$share/g/reading", "$replay/earliest/reading":
        leave(harness, "mixed", topic_filter)
    census = fleet_with_stopped_subscriber(harness, 2)
    census.start(depth)
    for client_id in list(harness.broker.sessions):
        administration.drop_session(harness.broker, client_id)
    for _ in range(5):
        harness.advance(1)
    assert (far_behind(census), census.largest(), census.waiting) == ([], [], {})
    assert not harness.broker.core.tasks.failing()


def test_the_list_of_clients_is_incomplete_during_the_first_count_and_after_a_long_break(harness, monkeypatch):
    def first():
        question = {"state": "behind", "search": "", "sort": "waiting", "is_reversed": False, "count": 2}
        return runner.run(ranks.first(question))

    monkeypatch.setattr(client_ranks, "WAIT_S", 0)
    ranks = client_ranks.ClientRanks(harness.broker, fleet_with_stopped_subscriber(harness, 20))
    harness.connect("office").send(packets.publish("command/19", b""))
    with asyncio.Runner() as runner:
        assert first() == {"total": 0, "complete": False, "first": []}
        harness.settle()
        harness.advance(61)
        assert first() == {"total": 2, "complete": False, "first": [[-FAR - 1, "billing"], [-1, "s19"]]}
        administration.drop_session(harness.broker, "billing")
        harness.settle()
        assert first() == {"total": 1, "complete": True, "first": [[-1, "s19"]]}


def test_a_fleet_that_has_recovered_is_not_reported_from_an_old_count(harness):
    clients = [harness.connect5(f"s{number}", receive_maximum=1) for number in range(MAX_CANDIDATES + 5)]
    for client in clients:
        client.subscribe(("command", 1))
    harness.connect("plant").send(packets.publish("command", b"1", qos=1, packet_id=1) * 2)
    harness.advance(module.WINDOW_FULL_S + 1)
    census = Census(harness.broker)
    census.start(Depth.LARGEST)
    harness.advance(1)
    named, others = census.stalled()
    assert len(named) + others == len(clients)

    for client in clients:
        client.drain()
    assert census.stalled() == ([], 0)
