"""What the broker learns before a deletion, what is counted, and from which log `max_bytes` takes."""

from dataclasses import replace

import pytest

from highway.broker.retention_hooks import RetentionHooks, RetentionStep
from highway.storage import AGE, ORDER, SIZE, Durability, LogSettings
from highway.storage.log.size_limit import choose_segments
from tests.storage.harness import SMALL, StorageHarness
from tests.storage.simulated_filesystem import Crash
from tests.storage.small_logs import LONG, SAFE, SMALL_LOG, fill, opened, reap, segment_files

LIMITED = replace(LONG, retention_bytes=1500)


def watch(harness):
    calls = []
    harness.storage.before_retention = lambda *call: calls.append(call)
    return calls


@pytest.mark.parametrize("reason", [AGE, SIZE, ORDER])
def test_messages_stay_until_the_broker_proceeds_and_are_counted_then(reason):
    harness = opened(LIMITED if reason == SIZE else LONG)
    fill(harness, seconds=60 if reason == AGE else 0)
    calls = watch(harness)
    if reason == ORDER:
        harness.storage.trim("a", 20, lambda _: None)
    reap(harness)
    ((name, offset, why, proceed),) = calls
    assert (name, why) == ("a", reason)
    assert len(harness.contents("a")) == 40
    size = sum(segment.length for segment in harness.log("a").writer.segments if segment.base_offset < offset)
    proceed()
    harness.settle()
    assert min(harness.contents("a")) == offset
    assert harness.storage.metrics()["deleted_messages_total"] == {("a", reason): offset}
    assert harness.storage.metrics()["deleted_bytes_total"] == {("a", reason): size}


def test_a_short_retention_waits_for_the_broker_too():
    harness = opened(LogSettings("a", SAFE, retention_ms=1000))
    calls = watch(harness)
    harness.store("a", b"x")
    harness.advance(2)
    ((*move, proceed),) = calls
    assert move == ["a", 1, AGE]
    assert harness.contents("a") == {0: b"x"}
    proceed()
    assert harness.contents("a") == {}


@pytest.mark.slow
@pytest.mark.parametrize("is_full", [False, True])
def test_the_puts_of_the_broker_are_durable_before_the_deletion(is_full):
    harness = opened(LIMITED)
    fill(harness)
    calls = watch(harness)
    reap(harness)
    if is_full:
        harness.fill_disk()
        harness.store("a", bytes(300))
        assert harness.storage.fault is not None
    harness.storage.checkpoint()  # it has begun before the put, and ends after `proceed`
    harness.storage.put([(b"kept", b"command")], Durability.FAST)
    states = []
    harness.filesystem.on_operation = lambda _: states.append(harness.filesystem.crash(Crash.NOTHING))
    calls[0][-1]()
    harness.settle()
    outcomes = set()
    for state in states:
        after = StorageHarness(state)
        after.free_disk()
        after.open([LONG])
        outcomes.add((after.log("a").log_start_offset > 0, after.storage.meta.get(b"kept")))
    assert (True, b"command") in outcomes
    assert (True, None) not in outcomes


def test_retention_frees_a_disk_that_has_no_space_for_the_puts():
    harness = opened(LIMITED)
    fill(harness)
    calls = watch(harness)
    reap(harness)
    oldest = segment_files(harness)[0]
    harness.fill_disk()
    harness.storage.put([(b"kept", bytes(100_000))])
    calls[0][-1]()
    harness.settle()
    assert oldest not in segment_files(harness)
    harness.free_disk()
    harness.advance(5)
    harness.power_cut()
    assert harness.reopen().meta.get(b"kept") == bytes(100_000)


@pytest.mark.slow
def test_nothing_is_deleted_if_the_broker_proceeds_after_the_close():
    harness = opened(LIMITED)
    fill(harness)
    calls = watch(harness)
    reap(harness)
    harness.close()
    calls[0][-1]()
    harness.reopen()
    assert len(harness.contents("a")) == 40


def test_retention_never_takes_the_segment_that_replaced_a_damaged_empty_one():
    harness = opened()
    fill(harness, count=1)
    harness.advance(400, step=5)
    (empty,) = harness.log("a").writer.segments
    harness.kill()
    harness.filesystem.overwrite(empty.path, bytes(empty.length))
    harness.open([LONG])
    fill(harness)
    reap(harness)
    harness.close()
    harness.reopen()
    assert list(harness.contents("a")) == list(range(1, 41))


def test_each_hook_waits_for_the_one_before_it():
    first, second, ended = [], [], []
    slot = RetentionHooks()
    slot.register(RetentionStep.COUNT_LOST_JOBS, lambda *call: second.append(call))
    slot.register(RetentionStep.COPY_AWAITED, lambda *call: first.append(call))
    slot("a", 7, AGE, lambda: ended.append(True))
    assert not second
    first[0][-1]()
    assert (second[0][:3], ended) == (("a", 7, AGE), [])
    second[0][-1]()
    assert ended == [True]


def test_max_bytes_is_met_by_the_entry_that_floods_although_all_its_segments_are_active():
    plant = LogSettings("plant", SAFE, per_topic=True, flush_bytes=200, compression="none")
    harness = opened(LONG, plant, settings=replace(SMALL, max_bytes=20_000))
    fill(harness)  # older and larger than each log of the flood
    for number in range(24):
        harness.store(harness.storage.add_topic_log("plant", f"plant/{number}").name, bytes(2000))
    reap(harness)
    assert 17_000 < sum(log.stored_bytes for log in harness.storage.logs.values()) <= 20_000
    assert len(harness.contents("a")) == 40


def test_max_bytes_below_the_size_of_a_segment_leaves_the_newest_messages():
    harness = opened(replace(LONG, segment_bytes=1 << 20), settings=replace(SMALL, max_bytes=8000))
    fill(harness, count=200)
    reap(harness)
    assert 6000 < harness.log("a").stored_bytes <= 8000


def test_a_compacted_log_above_max_bytes_is_reported_and_empties_no_small_log():
    latest = LogSettings("latest", SAFE, cleanup="compact", **SMALL_LOG)
    harness = opened(LONG, latest, settings=replace(SMALL, max_bytes=8000))
    fill(harness, count=12)
    fill(harness, "latest", count=120)
    reap(harness)
    assert len(harness.contents("a")) == 12
    assert "max_bytes can't be met" in harness.storage.warnings[0]
    harness.advance(200, step=0.5)
    removed = 120 - len(harness.contents("latest"))
    assert harness.storage.metrics()["deleted_messages_total"] == {("latest", "compaction"): removed}
    assert not harness.storage.warnings


@pytest.mark.parametrize(
    ("sizes", "fixed", "lost"),
    [
        ({"_history-a": 70, "a": 5, "flood": 60}, 0, {"flood": 35}),
        ({"_history-a": 60, "_history-b": 20, "flood": 60}, 0, {"_history-a": 5, "flood": 35}),
        ({"_history-a": 90, "a": 10}, 0, {}),
        ({"_history-a": 95, "a": 10}, 0, {"_history-a": 5}),
        ({"_history-a": 70, "a": 30}, 10, {"a": 10}),
        ({"_history-a": 70, "a": 30}, 90, {"a": 24}),
    ],
)
def test_max_bytes_spares_histories_up_to_three_quarters(sizes, fixed, lost):
    assert choose_segments({name: [1] * size for name, size in sizes.items()}, 100, fixed) == lost


@pytest.mark.slow
def test_max_bytes_spares_a_history_whose_entry_is_gone():
    harness = opened(LONG, replace(LONG, name="_history-b"), settings=replace(SMALL, max_bytes=20_000))
    fill(harness, "_history-b", count=120)
    harness.storage.change_logs([], ["_history-b"])
    fill(harness, count=200)
    reap(harness)
    assert len(harness.contents("_history-b")) == 120
    assert harness.log("a").stored_bytes < harness.log("_history-b").stored_bytes
