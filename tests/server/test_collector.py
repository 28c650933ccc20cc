"""When the garbage collector runs."""

import gc
import sys
import weakref

import pytest

from highway.server import collector
from highway.server.collector import COUNT_INTERVAL_S, OBJECTS_PER_CLIENT, YOUNG_INTERVAL_S, Collector, Growth
from tests.broker.harness import ManualScheduler
from tests.harness.clock import ManualClock


class Cycle:
    def __init__(self):
        self.itself = self


@pytest.fixture
def wait():
    """Start a collector. Return a function that lets seconds pass."""
    thresholds = gc.get_threshold()
    clock = ManualClock()
    loop = ManualScheduler(clock)
    Collector(loop, lambda: 0).start()

    def wait(seconds):
        clock.advance(seconds + 0.001)
        loop.run()

    yield wait
    gc.set_threshold(*thresholds)


def test_young_objects_are_collected_although_their_number_does_not_grow(wait):
    young = weakref.ref(Cycle())
    assert young() is not None
    wait(YOUNG_INTERVAL_S)
    assert young() is None


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="an incremental collector also looks at some old objects")
def test_old_cycles_are_collected_only_when_the_objects_have_doubled(wait, monkeypatch):
    cycle = Cycle()
    old = weakref.ref(cycle)
    wait(YOUNG_INTERVAL_S)
    del cycle
    objects = sys.getallocatedblocks()
    monkeypatch.setattr(collector.sys, "getallocatedblocks", lambda: int(objects * 1.9))
    wait(COUNT_INTERVAL_S)
    assert old() is not None
    monkeypatch.setattr(collector.sys, "getallocatedblocks", lambda: int(objects * 2.1))
    wait(COUNT_INTERVAL_S)
    assert old() is None


def test_a_growing_fleet_needs_no_full_collection():
    growth = Growth(500_000, 0)
    for clients in range(0, 1_000_000, 25_000):
        assert not growth.is_unexplained(500_000 + 80 * clients, clients)


def test_clients_that_come_and_go_explain_their_objects_only_once():
    growth = Growth(500_000, 0)
    limit = 2 * (500_000 + 1000 * OBJECTS_PER_CLIENT)
    for _ in range(100):
        assert not growth.is_unexplained(limit, 1000)
        assert not growth.is_unexplained(limit, 0)
    assert growth.is_unexplained(limit + 1, 1000)


def test_new_clients_explain_no_more_objects_than_they_have_brought():
    growth = Growth(500_000, 0)
    assert not growth.is_unexplained(600_000, 100_000)
    assert growth.is_unexplained(1_200_001, 100_000)


def test_objects_that_survive_a_full_collection_cause_no_further_one():
    growth = Growth(500_000, 0)
    assert growth.is_unexplained(1_100_000, 0)
    growth.confirm(1_100_000)
    assert not growth.is_unexplained(2_200_000, 0)
