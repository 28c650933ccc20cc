"""When the garbage collector runs."""

import gc
import sys
import weakref

import pytest

from highway.server import garbage_collector
from highway.server.garbage_collector import (
    COUNT_INTERVAL_S,
    FEW_OBJECTS,
    OBJECTS_PER_CLIENT,
    OBJECTS_PER_MODULE,
    QUIET_INTERVAL_S,
    SMALL_STEP_BYTES,
    SPARE_OBJECTS,
    YOUNG_INTERVAL_S,
    Collector,
)
from highway.tasks import Tasks
from tests.harness.clock import ManualClock
from tests.server.manual_loop import Loop

AT_START = 300_000
MIB = 1024 * 1024


class Cycle:
    def __init__(self):
        self.itself = self


class Process:
    """A running collector. The test says how many objects and clients there are, and how much memory is in use."""

    def __init__(self, monkeypatch):
        self.objects, self.clients = AT_START, 0
        self.resident_bytes = 60 * MIB
        self.loop = Loop(ManualClock())
        monkeypatch.setattr(sys, "getallocatedblocks", lambda: self.objects)
        monkeypatch.setattr(garbage_collector, "resident_bytes", lambda: self.resident_bytes)
        self.cpu_s, self.is_busy = 0.0, True
        monkeypatch.setattr(garbage_collector, "process_time", self._process_time)
        Collector(self.loop, Tasks(ManualClock()), lambda: self.clients).start()

    def _process_time(self):
        self.cpu_s += 0.5 if self.is_busy else 0.001
        return self.cpu_s

    def frees_young_cycles(self, within_s):
        young = weakref.ref(Cycle())
        self.loop.advance(within_s + 0.001)
        return young() is None

    def frees_old_cycles(self, objects, clients=0):
        cycle = Cycle()
        old = weakref.ref(cycle)
        self.loop.advance(YOUNG_INTERVAL_S + 0.001)
        del cycle
        self.objects, self.clients = objects, clients
        self.loop.advance(COUNT_INTERVAL_S)
        return old() is None


@pytest.fixture
def process(monkeypatch):
    thresholds = gc.get_threshold()
    yield Process(monkeypatch)
    gc.set_threshold(*thresholds)


def test_young_objects_are_collected_although_their_number_does_not_grow(process):
    young = weakref.ref(Cycle())
    assert young() is not None
    process.loop.advance(YOUNG_INTERVAL_S + 0.001)
    assert young() is None


def test_a_quiet_broker_collects_less_often_until_it_is_busy_again(process):
    process.is_busy = False
    assert process.frees_young_cycles(YOUNG_INTERVAL_S)
    assert not process.frees_young_cycles(QUIET_INTERVAL_S / 2)
    process.is_busy = True
    assert process.frees_young_cycles(QUIET_INTERVAL_S / 2)
    assert process.frees_young_cycles(YOUNG_INTERVAL_S)


def test_a_growing_fleet_needs_no_full_collection(process):
    for clients in range(0, 1_000_000, 100_000):
        process.resident_bytes = 60 * MIB + 8000 * clients
        assert not process.frees_old_cycles(AT_START + 60 * clients, clients)


def test_clients_that_come_and_go_explain_their_objects_only_once(process):
    explained = AT_START + SPARE_OBJECTS + 1000 * OBJECTS_PER_CLIENT
    for clients in (1000, 0, 1000, 0):
        assert not process.frees_old_cycles(explained, clients)
    assert process.frees_old_cycles(explained + 1, 1000)


def test_objects_that_survive_a_full_collection_have_to_double_before_the_next(process):
    assert process.frees_old_cycles(3 * SPARE_OBJECTS)
    assert not process.frees_old_cycles(6 * SPARE_OBJECTS)
    assert process.frees_old_cycles(6 * SPARE_OBJECTS + 1)


@pytest.mark.parametrize("objects", [AT_START + FEW_OBJECTS, 0], ids=["counted", "not counted"])
def test_objects_that_hold_much_memory_are_collected(process, objects):
    process.resident_bytes = 200 * MIB
    assert not process.frees_old_cycles(objects)
    process.resident_bytes = 400 * MIB
    assert process.frees_old_cycles(objects)
    process.resident_bytes = 800 * MIB  # the first 400 have survived
    assert not process.frees_old_cycles(objects)
    process.resident_bytes += 1
    assert process.frees_old_cycles(objects)


def test_code_that_is_loaded_on_demand_does_not_end_the_small_steps(process, monkeypatch):
    for number in range(200):
        monkeypatch.setitem(sys.modules, f"loaded_{number}", sys)
    process.resident_bytes += SMALL_STEP_BYTES + 1
    assert process.frees_old_cycles(AT_START + 200 * OBJECTS_PER_MODULE + FEW_OBJECTS - 1)


def test_a_broker_with_few_objects_collects_after_each_small_step_of_growth(process):
    for _ in range(3):
        process.resident_bytes += SMALL_STEP_BYTES
        assert not process.frees_old_cycles(AT_START + FEW_OBJECTS - 1)
        process.resident_bytes += 1
        assert process.frees_old_cycles(AT_START + FEW_OBJECTS - 1)
        assert not process.frees_old_cycles(AT_START + FEW_OBJECTS - 1)
