"""What retention deletes is freed without the garbage collector. `tests/server/test_cycles.py` has the loads of clients."""

import gc
import weakref
from dataclasses import replace

import pytest

from highway.storage import Durability
from tests.broker.flood_protection.awaited_messages import command, flood, sleep, start, wait, wake
from tests.broker.harness import BrokerHarness

pytestmark = pytest.mark.slow


@pytest.fixture
def find_garbage():
    """Return a function that returns the names of Highway's classes in the cycles that were left since its last call."""

    def names():
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        gc.set_debug(0)
        kinds = set(map(type, gc.garbage))
        gc.garbage.clear()
        gc.collect()
        return sorted(kind.__name__ for kind in kinds if kind.__module__.startswith("highway."))

    gc.collect()
    gc.freeze()  # a broker of an earlier test may become garbage at any time
    gc.disable()
    yield names
    gc.enable()


def test_deleted_segments_and_reads_that_find_nothing_leave_no_cycles(tmp_path, find_garbage):
    harness = start(tmp_path)
    sleep(harness)
    flood(harness)
    harness.restart()
    find_garbage()
    errors = []
    harness.storage.logs["other"].load(1 << 40, errors.append)
    harness.settle()
    assert isinstance(errors.pop(), Exception)
    command(harness, b"1")
    flood(harness)
    assert wake(harness)[0] == [b"1"]
    assert not {"Segment", "StoredPostings", "OffsetNotFoundError", "Recipient", "Loader"} & set(find_garbage())


@pytest.mark.usefixtures("find_garbage")
def test_a_removed_log_leaves_no_cycle(tmp_path):
    harness = BrokerHarness(tmp_path, ((b"#", "own", Durability.SAFE),), per_topic={"own": 10})
    harness.logs = [replace(log, retention_ms=1000) for log in harness.logs]
    harness.restart()
    command(harness, b"1")
    feed = weakref.ref(harness.broker.logs.feeds["own/door/lock"])
    wait(harness, 6 * 3600)
    assert "own/door/lock" not in harness.storage.logs
    assert feed() is None
