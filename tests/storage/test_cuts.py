"""A lowered size limit frees space on a full disk, and deletes no more than that takes."""

import random
from dataclasses import replace

import pytest

from highway.errors import DiskFullError
from highway.storage import LogSettings
from highway.storage.log.deletions import SIZE
from tests.harness.depth import seeds
from tests.storage.harness import SMALL
from tests.storage.small_logs import SAFE, opened, reap

pytestmark = pytest.mark.slow

HISTORY = "_history-a"
UNIT = 10_000  # bytes of one message; all sizes below are in this unit


class Site:
    """Logs whose segments were written without a size limit. `segments` has their sizes, by log."""

    def __init__(self, segments, reserve=2, padding=0):
        logs = [LogSettings(name, SAFE, retention_ms=None, flush_bytes=4096, merges_frames=False) for name in segments]
        self.harness = harness = opened(*logs, settings=replace(SMALL, reserve_bytes=reserve * UNIT, scrub_rate=0))
        self.rng = random.Random(0)
        for name, sizes in segments.items():
            for size in sizes:
                harness.log(name).roll(lambda: None)
                for _ in range(size):
                    harness.store(name, self.rng.randbytes(UNIT) + bytes(padding))
        self.stored = {name: harness.contents(name) for name in segments}

    def limit(self, size, key="max_bytes", **changes):
        harness = self.harness
        harness.close()
        if key == "max_bytes":
            harness.settings = replace(harness.settings, max_bytes=size * UNIT)
        else:
            changes |= {"retention_bytes": size * UNIT, "segment_bytes": size * UNIT // 8}
        harness.open([replace(log, **changes) for log in harness.configured])

    def leave_free(self, size):
        disk = self.harness.filesystem
        disk.capacity = disk._used() + size * UNIT

    def restart_without_space_for_the_reserve(self):
        harness = self.harness
        harness.close()
        harness.filesystem.unlink(harness.directory / "RESERVE")
        harness.filesystem.total_bytes = lambda _: 1 << 40  # a small disk would get a smaller reserve
        self.leave_free(harness.settings.reserve_bytes // UNIT - 5)
        harness.open()

    def fill_disk(self):
        """Let another program take the rest of the disk, and a write of the broker fail."""
        self.leave_free(0)
        self.harness.storage._space.hit(DiskFullError("no space", "free some space"))

    def cut_without_copy(self):
        self.harness.storage.maintainer.close()
        reap(self.harness)

    def preview(self):
        storage, results = self.harness.storage, []
        storage.plan_retention(self.harness.configured, results.append, max_bytes=storage.max_bytes)
        self.harness.settle()
        return results[0]

    def wait(self):
        self.harness.advance(125, step=2.5)

    def kept(self, name="a"):
        """Return the number of remaining messages, which must be the newest ones."""
        found = self.harness.contents(name)
        start = self.harness.log(name).log_start_offset
        assert found == {offset: payload for offset, payload in self.stored[name].items() if offset >= start}
        return len(found)

    def size(self):
        return sum(log.stored_bytes for log in self.harness.storage.logs.values()) / UNIT


@pytest.fixture(params=["max_bytes", "retention_bytes"])
def key(request):
    return request.param


@pytest.mark.parametrize("sizes", [[70, 30], [100]])
def test_a_segment_without_space_for_its_copy_stays_while_the_disk_takes_messages(key, sizes):
    site = Site({"a": sizes})
    site.limit(80, key)
    site.leave_free(10)
    planned = site.preview()["a"]
    site.wait()
    assert site.kept() == 100
    assert site.harness.storage.warnings == [planned.warning]
    assert "log a stays above its size limit" in planned.warning

    site.harness.free_disk()
    site.wait()
    assert 70 <= site.kept() <= site.size() <= 80
    assert not site.harness.storage.warnings


def test_a_waiting_copy_gets_the_space_of_the_reserve_when_the_disk_fills(key):
    site = Site({"a": [100]}, reserve=60)
    site.limit(40, key)
    site.leave_free(10)
    site.wait()
    site.fill_disk()
    site.wait()
    assert 34 <= site.kept() <= site.size() <= 40
    assert site.harness.storage.fault is None


@pytest.mark.parametrize(("sizes", "kept"), [([70, 30], 30), ([100], 0)])
def test_on_a_full_disk_such_a_segment_is_deleted_whole_as_previewed(key, sizes, kept, caplog):
    site = Site({"a": sizes})
    site.limit(80, key)
    site.leave_free(10)
    planned = site.preview()["a"]
    site.fill_disk()
    site.wait()
    assert site.kept() == int(site.size()) == 100 - planned.to_offset == kept
    assert site.harness.storage.fault is None
    assert "whole segment" in planned.warning
    assert "a size limit deletes a whole segment of log a" in caplog.text
    assert site.harness.storage.metrics()["deleted_messages_total"] == {("a", SIZE): planned.records}


def test_the_whole_segments_of_the_plan_free_the_space_for_the_copy(key):
    site = Site({"a": [50, 60]})
    site.limit(40, key)
    site.leave_free(1)
    assert not site.preview()["a"].warning
    site.wait()
    assert 34 <= site.kept() <= site.size() <= 40


@pytest.mark.parametrize("sizes", [[100], [20, 100]])
def test_the_copy_uses_the_space_of_the_reserve_while_publishes_are_refused(key, sizes):
    site = Site({"a": sizes}, reserve=60)
    site.limit(40, key)
    site.restart_without_space_for_the_reserve()
    assert site.harness.storage.fault is not None
    site.wait()
    assert 34 <= site.kept() <= site.size() <= 40
    assert site.harness.storage.fault is None


def test_a_running_copy_is_not_mistaken_for_a_lack_of_space(key):
    site = Site({"a": [100]})
    site.limit(80, key)
    site.leave_free(90)
    for _ in range(20):
        reap(site.harness)
        site.harness.advance(0.05)
    assert 70 <= site.kept() <= site.size() <= 80


@pytest.mark.parametrize(("free", "limit", "kept"), [(10, 80, 30), (60, 80, 70), (10, 110, 70)])
def test_bytes_that_an_earlier_run_cut_but_did_not_free_still_count(key, free, limit, kept):
    site = Site({"a": [70, 30]})
    site.limit(80, key)
    site.cut_without_copy()
    site.limit(limit, key)
    site.leave_free(free)
    site.wait()
    site.fill_disk()
    site.wait()
    assert site.kept() == kept
    assert site.size() <= limit


def test_a_copy_that_outgrows_the_free_space_is_not_repeated_for_ever(key):
    site = Site({"a": [70, 30]}, padding=UNIT)
    site.limit(80, key, compression="none")
    site.leave_free(60)
    site.wait()
    site.fill_disk()
    site.wait()
    assert site.kept() == int(site.size()) == 30


def test_a_damaged_segment_is_not_copied_again_and_again(caplog):
    caplog.set_level("INFO")
    site = Site({"a": [70, 30]})
    site.limit(80)
    disk, path = site.harness.filesystem, site.harness.log("a").writer.segments[0].path
    content = bytearray(disk.content(path))
    content[50 * UNIT] ^= 1
    disk.overwrite(path, bytes(content))
    site.wait()
    assert caplog.text.count("segment not rewritten") == 1


def test_a_history_keeps_its_readings_until_there_is_space_for_the_copy(key, caplog):
    site = Site({HISTORY: [5, 100]})
    site.limit(80, key)
    site.leave_free(10)
    planned = site.preview()[HISTORY]
    site.wait()
    assert site.kept(HISTORY) == 100
    assert site.harness.storage.warnings == [planned.warning]
    assert caplog.text.count("the history of log a stays above its size limit") == 1

    site.harness.free_disk()
    site.wait()
    assert site.kept(HISTORY) == int(site.size()) == 105 - planned.to_offset == 70
    assert not site.harness.storage.warnings


def test_a_cut_history_within_a_raised_limit_gets_no_warning(key):
    site = Site({HISTORY: [100]})
    site.limit(80, key)
    site.cut_without_copy()
    site.limit(110, key)
    site.leave_free(10)
    site.wait()
    assert (site.kept(HISTORY), site.harness.storage.warnings) == (70, [])


def test_a_segment_is_cut_again_as_the_log_grows(key):
    site = Site({"a": [100]})
    site.limit(80, key)
    site.wait()
    for _ in range(25):
        site.harness.store("a", site.rng.randbytes(UNIT))
    site.wait()
    assert 70 <= site.size() <= 80


def test_other_logs_lose_nothing_if_one_whole_segment_meets_the_limit():
    site = Site({"a": [60], "b": [60]})
    site.limit(80)
    site.fill_disk()
    site.wait()
    assert sorted([site.kept("a"), site.kept("b")]) == [0, 60]


@pytest.mark.parametrize("seed", seeds(12))
def test_any_free_space_ends_within_the_limit_and_the_preview(seed):
    rng = random.Random(seed)
    site = Site({name: [rng.randint(1, 60) for _ in range(rng.randint(1, 2))] for name in ("a", "b", HISTORY)})
    limit = int(site.size() * rng.uniform(0.3, 0.95))
    site.limit(limit)
    site.leave_free(rng.randrange(1, 25))
    planned = site.preview()
    site.wait()
    assert site.size() <= limit or site.harness.storage.warnings
    site.fill_disk()
    site.wait()
    assert site.size() <= limit or planned[HISTORY].warning in site.harness.storage.warnings
    site.harness.power_cut()
    site.harness.reopen()
    for name, stored in site.stored.items():
        assert site.kept(name) >= len(stored) - (planned[name].to_offset if name in planned else 0)
