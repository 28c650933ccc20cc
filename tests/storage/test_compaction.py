"""Compaction keeps the newest record of each topic at its offset."""

import random
from dataclasses import replace

import pytest

from highway.errors import OffsetGapError
from highway.storage import Durability, LogSettings
from highway.storage.log import writer as log_writer
from highway.storage.maintenance import compaction
from highway.storage.maintenance.segment_rewriter import rewrite
from highway.storage.segment.format import SEGMENT_HEADER_BYTES
from tests.harness.depth import seeds
from tests.storage.harness import SMALL, StorageHarness
from tests.storage.simulated_filesystem import Crash, Failure
from tests.storage.wear import Owner

HOUR_MS = 3_600_000
SETTINGS = {
    "retention_ms": None,
    "cleanup": "compact",
    "tombstone_ms": HOUR_MS,
    "segment_bytes": 900,
    "flush_bytes": 200,
}


def opened(storage=SMALL, **values):
    harness = StorageHarness(settings=storage)
    harness.open([LogSettings("a", Durability.SAFE, **SETTINGS | values)])
    return harness


def append(harness, topic, payload):
    offset = harness.append("a", payload, topic=topic)
    harness.settle()
    harness.log("a").drain()
    harness.settle()
    return offset


def fill(harness, count, topics=4, size=40):
    """Append `count` records to `topics` topics in turn; return {offset: (topic, payload)}."""
    sent = {}
    for number in range(count):
        topic = b"t/%d" % (number % topics)
        payload = b"%d:" % number + bytes(size)
        sent[append(harness, topic, payload)] = (topic, payload)
    return sent


def compact(harness, rounds=3):
    """Seal the segments, wait until they can be compacted, and compact them."""
    harness.log("a").roll(lambda: None)
    harness.settle()
    for _ in range(log_writer.SETTLING_CHECKPOINTS):
        assert harness.checkpoint()
    for _ in range(rounds):
        maintain(harness)


def maintain(harness):
    """Run all maintenance that is due."""
    harness.storage.maintainer.begin_round()
    harness.settle()
    while harness.storage.maintainer.running:
        harness.advance(0.5, step=0.1)


def found(harness):
    return {record[0]: (record[3], record[5]) for record in harness.records("a")}


def newest(sent):
    """Return the records of `sent` that compaction must keep."""
    latest = {topic: offset for offset, (topic, _) in sorted(sent.items())}
    return {offset: sent[offset] for offset in sorted(latest.values())}


def test_the_newest_record_of_each_topic_keeps_its_offset():
    harness = opened()
    sent = fill(harness, 60)
    before = sum(segment.length for segment in harness.log("a").writer.segments)
    compact(harness)
    log = harness.log("a")
    assert found(harness) == newest(sent) == {offset: sent[offset] for offset in range(56, 60)}
    assert (log.log_start_offset, log.high_watermark) == (0, 60)
    assert sum(segment.length for segment in log.writer.segments) < before / 3
    assert not log.gaps, "compaction must not leave gaps"
    assert not harness.faults
    harness.close()
    harness.power_cut()
    harness.reopen()
    assert found(harness) == newest(sent)
    assert not harness.storage.report.damaged
    assert append(harness, b"t/0", b"next") == 60


def test_readers_skip_removed_offsets():
    harness = opened()
    sent = fill(harness, 60)
    compact(harness)
    left = sorted(newest(sent))
    assert [harness.before("a", offset) for offset in (60, 58, 57, 56)] == [59, 57, 56, None]
    assert isinstance(harness.fetch("a", 10), OffsetGapError)
    assert harness.fetch("a", 57)[5] == sent[57][1]
    assert harness.load("a", 0).end_offset > left[0]
    assert [record[0] for record in harness.records("a", frozenset([b"t/1"])) if record[3] == b"t/1"] == [57]
    time_ms = harness.fetch("a", 56)[2]
    assert harness.offset_at("a", 0) == 56
    assert harness.offset_at("a", time_ms) <= 56


def test_the_active_segment_is_considered_but_not_rewritten():
    harness = opened()
    fill(harness, 40)
    compact(harness)
    active = {append(harness, b"t/0", b"newer"): b"newer", append(harness, b"t/0", b"newest"): b"newest"}
    harness.checkpoint()
    for segment in harness.log("a").writer.segments[:-1]:
        segment.tidy = False
    maintain(harness)
    contents = found(harness)
    assert {offset: payload for offset, (_, payload) in contents.items() if offset in active} == active
    assert sorted(topic for offset, (topic, _) in contents.items() if offset not in active) == [b"t/1", b"t/2", b"t/3"]


def test_a_tombstone_is_removed_after_its_retention_together_with_older_records():
    harness = opened()
    fill(harness, 20)
    tombstone = append(harness, b"t/1", b"")
    fill(harness, 8, topics=1)
    compact(harness)
    assert found(harness)[tombstone] == (b"t/1", b"")
    assert [topic for topic, _ in found(harness).values()].count(b"t/1") == 1
    harness.advance(2 * HOUR_MS / 1000, step=600)
    for segment in harness.log("a").writer.segments[:-1]:
        segment.tidy = False  # as after a restart
    compact(harness)
    assert b"t/1" not in [topic for topic, _ in found(harness).values()]
    assert isinstance(harness.fetch("a", tombstone), OffsetGapError)


def test_a_tombstone_is_kept_while_damage_may_hide_older_records():
    harness = opened(compression="none")
    fill(harness, 20)
    tombstone = append(harness, b"t/1", b"")
    fill(harness, 8, topics=1)
    harness.log("a").roll(lambda: None)
    harness.settle()
    first = harness.log("a").writer.segments[0]
    fd = harness.filesystem.open(first.path, write=True)
    harness.filesystem.pwrite(fd, b"damage", SEGMENT_HEADER_BYTES + 100)
    harness.filesystem.close(fd)
    before = harness.filesystem.content(first.path)
    harness.advance(2 * HOUR_MS / 1000, step=600)
    compact(harness)
    assert harness.filesystem.content(first.path) == before, "a damaged segment must not change"
    assert found(harness)[tombstone] == (b"t/1", b"")


def test_records_that_are_not_visible_yet_replace_no_older_ones():
    harness = opened(delay_ms=10 * HOUR_MS)
    sent = fill(harness, 20)
    harness.advance(11 * HOUR_MS / 1000, step=600)
    hidden = fill(harness, 20)
    compact(harness)
    contents = found(harness)
    assert set(newest(sent)) <= set(contents)
    assert set(hidden) <= set(contents)
    assert len(contents) < 40


def test_a_delayed_record_survives_the_compaction_of_its_segment():
    harness = opened(delay_ms=60_000, segment_bytes=10_000)
    visible = fill(harness, 2, topics=1)
    harness.advance(61, step=10)
    delayed = fill(harness, 1, topics=1)
    compact(harness)
    assert found(harness) == newest(visible) | delayed


def test_a_tombstone_is_kept_if_an_older_segment_is_damaged_during_the_compaction(monkeypatch):
    harness = opened(tombstone_ms=1000)
    fill(harness, 20)
    tombstone = append(harness, b"t/1", b"")
    harness.advance(2)
    first = harness.log("a").writer.segments[0]

    def damage_and_rewrite(segment, disk, *arguments):
        if segment is first:
            disk.overwrite(first.path, disk.content(first.path)[:-4] + b"oops")
        return rewrite(segment, disk, *arguments)

    monkeypatch.setattr(compaction, "rewrite", damage_and_rewrite)
    compact(harness)
    assert found(harness)[tombstone] == (b"t/1", b"")


@pytest.mark.parametrize("fault", ["owner", "sector", "sector during the rewrite", "checksum"])
def test_a_segment_that_can_not_be_compacted_displaces_no_quiet_topic(monkeypatch, fault):
    """Its outdated values must not count against `retention_bytes`."""
    harness = opened(segment_bytes=20_000, retention_bytes=3000, compression="none")
    quiet = append(harness, b"quiet", b"1")
    compact(harness)
    busy = fill(harness, 60, size=100)
    disk, bad = harness.filesystem, harness.log("a").writer.segments[1]
    harness.log("a").roll(lambda: None)
    harness.settle()
    assert bad.length > 3000

    def break_and_rewrite(segment, *arguments):
        disk.make_unreadable(bad.path, SEGMENT_HEADER_BYTES, bad.length)
        return rewrite(segment, *arguments)

    with monkeypatch.context() as patch:
        if fault == "owner":
            disk.wear_of(bad.path).owner = Owner.OTHER
        elif fault == "sector":
            disk.make_unreadable(bad.path, SEGMENT_HEADER_BYTES, bad.length)
        elif fault == "checksum":
            disk.overwrite(bad.path, disk.content(bad.path)[:-4] + b"oops")
        else:
            patch.setattr(compaction, "rewrite", break_and_rewrite)
        compact(harness)
    disk.end_wear()
    harness.storage.reap()
    harness.settle()
    assert harness.log("a").log_start_offset == quiet
    if fault != "checksum":  # the next compaction tries again
        busy |= fill(harness, 1)
        compact(harness)
        assert found(harness) == {quiet: (b"quiet", b"1")} | newest(busy)


@pytest.mark.parametrize("fault", ["passing", "checksum"])
def test_a_skipped_segment_takes_no_space_from_those_that_await_compaction(caplog, fault):
    harness = opened(segment_bytes=6000, retention_bytes=1500, compression="none")
    quiet = append(harness, b"quiet", b"1")
    compact(harness)
    disk, writer = harness.filesystem, harness.log("a").writer
    while len(writer.segments) < 3:
        fill(harness, 4, size=100)
    bad = writer.segments[1]
    if fault == "passing":
        disk.make_unreadable(bad.path, SEGMENT_HEADER_BYTES, bad.length)
    else:
        disk.overwrite(bad.path, disk.content(bad.path)[:-4] + b"oops")
    compact(harness)
    disk.end_wear()
    logged = {record.levelname for record in caplog.records if record.msg.startswith("segment not compacted")}
    assert ("WARNING" in logged) == (fault == "passing")

    skipped_and_compacted = harness.log("a").stored_bytes
    while harness.log("a").stored_bytes < skipped_and_compacted + 11_000:
        fill(harness, 4, size=100)
    harness.storage.reap()
    harness.settle()
    assert harness.log("a").log_start_offset == quiet


def test_damage_that_only_the_rewrite_finds_displaces_no_quiet_topic(monkeypatch):
    """Retention may run between any two steps of a compaction."""
    harness = opened(segment_bytes=20_000, retention_bytes=3000, compression="none")
    quiet = append(harness, b"quiet", b"1")
    compact(harness)
    fill(harness, 60, size=100)
    disk, bad = harness.filesystem, harness.log("a").writer.segments[1]

    def damage_and_rewrite(segment, *arguments):
        disk.overwrite(bad.path, disk.content(bad.path)[:-4] + b"oops")
        return rewrite(segment, *arguments)

    monkeypatch.setattr(compaction, "rewrite", damage_and_rewrite)
    compact(harness, rounds=0)
    harness.storage.maintainer.begin_round()
    harness.settle()
    while harness.storage.maintainer.running:
        harness.storage.reap()
        harness.advance(1e-4, step=1e-4)
    assert bad.was_skipped
    assert harness.log("a").log_start_offset == quiet


def test_a_bad_sector_causes_no_further_compaction_of_an_idle_log():
    harness = opened(segment_bytes=20_000, tombstone_ms=1000)
    append(harness, b"gone", b"")
    compact(harness)
    fill(harness, 60)
    harness.advance(2)
    disk, bad = harness.filesystem, harness.log("a").writer.segments[1]
    disk.make_unreadable(bad.path, SEGMENT_HEADER_BYTES, bad.length)
    compact(harness)
    operations = []
    disk.on_operation = operations.append
    maintain(harness)
    assert not operations


def test_topics_above_the_limit_of_a_round_are_not_compacted(monkeypatch):
    monkeypatch.setattr(compaction, "MAX_TOPICS", 2)
    harness = opened()
    sent = fill(harness, 40)
    compact(harness)
    contents = found(harness)
    assert set(newest(sent)) <= set(contents)
    assert [topic for topic, _ in contents.values()].count(b"t/0") == 1
    assert [topic for topic, _ in contents.values()].count(b"t/3") == 10


def test_compaction_waits_until_enough_records_are_new():
    harness = opened(segment_bytes=10_000)
    fill(harness, 40, topics=40)
    compact(harness)
    segments = harness.log("a").writer.segments
    length = segments[0].length
    assert segments[0].tidy
    fill(harness, 10, topics=10)
    compact(harness)
    assert not segments[1].tidy, f"{segments[1].length} new bytes are not worth rewriting {length} bytes"
    fill(harness, 20, topics=20)
    compact(harness)
    assert all(segment.tidy for segment in segments[:-1])


def test_a_log_that_becomes_compacted_is_compacted_completely():
    harness = opened(cleanup="delete")
    sent = fill(harness, 60)
    compact(harness)
    assert all(segment.tidy for segment in harness.log("a").writer.segments[:-1])
    assert found(harness) == sent
    harness.storage.change_logs([replace(harness.log("a").settings, cleanup="compact")])
    maintain(harness)
    assert found(harness) == newest(sent)


def test_a_log_that_is_no_longer_compacted_keeps_its_records():
    harness = opened()
    sent = fill(harness, 60)
    harness.log("a").roll(lambda: None)
    harness.settle()
    for _ in range(log_writer.SETTLING_CHECKPOINTS):
        assert harness.checkpoint()
    harness.storage.maintainer.begin_round()
    harness.storage.change_logs([replace(harness.log("a").settings, cleanup="delete")])
    harness.settle()
    while harness.storage.maintainer.running:
        harness.advance(0.5, step=0.1)
    assert found(harness) == sent


@pytest.mark.slow
@pytest.mark.parametrize("failure", [Failure.ENOSPC, Failure.EIO])
def test_a_disk_error_at_any_operation_loses_no_records(failure):
    for number in range(1, 40, 3):
        harness = opened()
        sent = fill(harness, 30)
        harness.log("a").roll(lambda: None)
        harness.settle()
        for _ in range(log_writer.SETTLING_CHECKPOINTS):
            assert harness.checkpoint()
        harness.storage.maintainer.begin_round()
        harness.filesystem.fail(number, failure)
        harness.advance(1.0, step=0.1)
        harness.filesystem.heal()
        contents = found(harness)
        assert newest(sent).items() <= contents.items() <= sent.items(), number
        harness.kill()
        harness.reopen()
        assert newest(sent).items() <= found(harness).items() <= sent.items(), number


def resurrected(sent, contents):
    """Return the topics whose older records reappeared although their last record, a tombstone, is gone."""
    last = {topic: offset for offset, (topic, _) in sorted(sent.items())}
    there = {topic for topic, _ in contents.values()}
    return [
        topic for topic, offset in last.items() if not sent[offset][1] and offset not in contents and topic in there
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(3))
def test_a_crash_at_any_operation_keeps_the_newest_records_and_restores_no_deleted_ones(seed):
    rng = random.Random(seed)
    harness = opened(replace(SMALL, reaper_interval_ms=10**9))  # no maintenance before the tombstones are old
    sent = fill(harness, 24)
    for topic in (b"t/1", b"t/3"):
        sent[append(harness, topic, b"")] = (topic, b"")
    for number in range(10):
        payload = b"later %d" % number
        sent[append(harness, b"t/0", payload)] = (b"t/0", payload)
    harness.advance(2 * HOUR_MS / 1000, step=600)
    harness.log("a").roll(lambda: None)
    harness.settle()
    for _ in range(log_writer.SETTLING_CHECKPOINTS):
        assert harness.checkpoint()
    states = []

    def hook(operation):
        label = f"before operation {operation.index} ({operation.kind} {operation.path.name})"
        mode = rng.choice(list(Crash))
        states.append((f"{label}: {mode.name}", harness.filesystem.crash(mode, rng)))
        if rng.random() < 0.3:
            states.append((f"{label}: kill", harness.filesystem.kill()))

    harness.filesystem.on_operation = hook
    for _ in range(3):
        maintain(harness)
    harness.filesystem.on_operation = None
    states += [(f"at the end: {mode.name}", harness.filesystem.crash(mode, rng)) for mode in Crash]
    assert len(states) > 40
    live = {offset: record for offset, record in newest(sent).items() if record[1]}
    sizes = set()
    for label, filesystem in states:
        after = StorageHarness(filesystem)
        after.configured = harness.configured
        after.clock.advance(10_000)
        after.reopen()
        assert not after.storage.report.damaged, label
        contents = found(after)
        assert live.items() <= contents.items() <= sent.items(), label
        assert not resurrected(sent, contents), label
        assert not after.log("a").gaps, label
        assert append(after, b"t/0", b"next") == 36, label
        sizes.add(len(contents))
    assert min(sizes) == len(live)
    assert max(sizes) == len(sent)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".log", ".idx"])
def test_a_damaged_byte_of_a_compacted_segment_never_yields_a_wrong_record(suffix):
    harness = opened()
    fill(harness, 60)
    compact(harness)
    harness.close()
    sent = None
    damaged = 0
    names = [name for name in harness.filesystem.listdir(harness.log("a").writer._directory) if name.endswith(suffix)]
    path = harness.log("a").writer._directory / sorted(names)[-2 if suffix == ".log" else -1]
    for position in range(len(harness.filesystem.content(path))):
        filesystem = harness.filesystem.kill()
        fd = filesystem.open(path, write=True)
        before = filesystem.pread(fd, 1, position)
        if sent is not None:
            filesystem.pwrite(fd, bytes([before[0] ^ 0xFF]), position)
        filesystem.close(fd)
        after = StorageHarness(filesystem)
        after.configured = harness.configured
        after.clock.advance(100)
        after.reopen()
        contents = found(after)
        sent = contents if sent is None else sent
        assert contents.items() <= sent.items(), position
        if contents != sent:
            damaged += 1
            assert after.log("a").gaps, position
        after.close()
    assert bool(damaged) == (suffix == ".log"), "a damaged index can be rebuilt"
