"""Sealed segments with small frames are rewritten in the background, without an effect on readers."""

import random
from collections import deque
from dataclasses import replace
from functools import partial

import pytest

from highway.errors import DiskFullError
from highway.storage import Durability, LogSettings, RecordBatch
from highway.storage.log import writer as log_writer
from highway.storage.maintenance import maintainer, segment_rewriter
from highway.storage.segment.format import SEGMENT_HEADER_BYTES
from highway.storage.segment.segment import Segment
from tests.harness.depth import seeds
from tests.storage.harness import SMALL, StorageHarness
from tests.storage.simulated_filesystem import Crash, Failure

SAFE = Durability.SAFE
KEEP = {"retention_ms": None}


def one_by_one(harness, count, topic=b"t"):
    """Append records with one frame each."""
    for number in range(count):
        harness.append("a", b"payload %d" % number, topic=topic)
        harness.settle()
        harness.log("a").drain()
        harness.settle()


def roll(harness):
    harness.log("a").roll(lambda: None)
    harness.settle()


def settle_segments(harness):
    """Write checkpoints until none names a sealed segment as the active one."""
    for _ in range(log_writer.SETTLING_CHECKPOINTS):
        assert harness.checkpoint()


def maintain(harness, seconds=10.0):
    harness.storage.maintainer.begin_round()
    harness.advance(seconds, step=0.1)


def ready(count=60, settings=SMALL, **values):
    """Return a harness with a sealed segment of small frames that can be rewritten."""
    harness = StorageHarness(settings=settings)
    harness.open([LogSettings("a", SAFE, **KEEP | values)])
    one_by_one(harness, count)
    roll(harness)
    settle_segments(harness)
    harness.storage._core.cache.discard_below(harness.log("a").log_id, 1 << 62)
    return harness


def frames(harness, number=0):
    return harness.log("a").writer.segments[number].index.frames


def contents(count):
    return {number: b"payload %d" % number for number in range(count)}


def test_small_frames_of_a_sealed_segment_are_joined():
    harness = ready()
    assert frames(harness) == 60
    before = harness.log("a").writer.segments[0].length
    records = harness.records("a")
    harness.storage._core.cache.discard_below(harness.log("a").log_id, 1 << 62)
    maintain(harness)
    assert frames(harness) == 1
    assert harness.log("a").writer.segments[0].length < before / 4
    assert harness.records("a") == records
    assert not harness.faults
    harness.close()
    harness.power_cut()
    harness.reopen()
    assert harness.contents("a") == contents(60)
    assert frames(harness) == 1


def test_a_retention_round_starts_the_maintenance():
    harness = ready()
    harness.advance(40.0, step=1.0)
    assert frames(harness) == 1


def test_a_segment_is_not_rewritten_while_a_checkpoint_names_it_as_active():
    harness = StorageHarness()
    harness.open([LogSettings("a", SAFE, **KEEP)])
    one_by_one(harness, 60)
    roll(harness)
    checkpoints = harness.storage._committer.checkpoints
    harness.storage.maintainer.begin_round()
    harness.settle()
    assert frames(harness) == 60
    assert harness.storage._committer.checkpoints == checkpoints + 1, "the maintenance must request a checkpoint"
    for _ in range(4):
        harness.storage.maintainer.begin_round()
        harness.advance(1.0)
    assert frames(harness) == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2))
def test_a_crash_at_any_operation_of_a_rewriting_loses_nothing(seed):
    rng = random.Random(seed)
    harness = StorageHarness()
    harness.open([LogSettings("a", SAFE, **KEEP)])
    one_by_one(harness, 40)
    harness.checkpoint()
    states = []

    def hook(operation):
        mode = rng.choice(list(Crash))
        states.append(
            (f"before {operation.kind} {operation.path.name}: {mode.name}", harness.filesystem.crash(mode, rng))
        )
        if rng.random() < 0.3:
            states.append((f"before {operation.kind} {operation.path.name}: kill", harness.filesystem.kill()))

    harness.filesystem.on_operation = hook
    roll(harness)
    for _ in range(5):
        maintain(harness, 1.0)
    harness.filesystem.on_operation = None
    assert frames(harness) == 1
    states += [(f"at the end: {mode.name}", harness.filesystem.crash(mode, rng)) for mode in Crash]
    seen = set()
    for label, after in states:
        found = StorageHarness(after)
        found.configured = harness.configured
        found.clock.advance(1000)
        found.reopen()
        assert not found.storage.report.damaged, label
        assert found.contents("a") == contents(40), label
        assert not found.log("a").gaps, label
        assert not [name for name in after.listdir(found.log("a").writer._directory) if name.endswith(".tmp")], label
        seen.add(frames(found))
        found.append("a", b"next")
        found.settle()
        assert found.contents("a")[found.log("a").high_watermark - 1] == b"next", label
    assert {1, 40} <= seen


def test_a_reader_receives_everything_during_a_rewriting(monkeypatch):
    monkeypatch.setattr(maintainer, "RATE", 20_000)
    harness = ready(300, settings=replace(SMALL, cache_bytes=1))
    harness.storage.maintainer.begin_round()
    log, got, seen = harness.log("a"), {}, set()
    offset = 0
    while offset < 300:
        batch = harness.load("a", offset)
        assert isinstance(batch, RecordBatch)
        got |= {record[0]: record[5] for record in batch.records()}
        offset = batch.end_offset
        seen.add(batch.count)
        harness.advance(0.05)
        harness.storage._core.cache.discard_below(log.log_id, 1 << 62)
    assert got == contents(300)
    assert len(seen) > 1, "the segment must change while it is read"
    assert not harness.faults


def test_a_rewriting_keeps_to_its_rate(monkeypatch):
    monkeypatch.setattr(segment_rewriter, "_STEP_BYTES", 500)
    monkeypatch.setattr(maintainer, "RATE", 1000)
    harness = ready(200)
    length = harness.log("a").writer.segments[0].length
    harness.storage.maintainer.begin_round()
    harness.settle()
    harness.advance(length / 1000 - 1)
    assert harness.storage.maintainer.running
    assert frames(harness) == 200
    harness.advance(1 + length / 1000 * 0.2)  # the harness runs timers up to 50 ms late
    assert not harness.storage.maintainer.running
    assert frames(harness) == 1


def test_a_stop_during_a_rewriting_leaves_the_segment_unchanged(monkeypatch):
    monkeypatch.setattr(segment_rewriter, "_STEP_BYTES", 500)
    monkeypatch.setattr(maintainer, "RATE", 1000)
    harness = ready(200)
    directory = harness.log("a").writer._directory
    harness.storage.maintainer.begin_round()
    harness.settle()
    harness.advance(2)
    assert [name for name in harness.filesystem.listdir(directory) if name.endswith(".tmp")]
    harness.close()
    assert not [name for name in harness.filesystem.listdir(directory) if name.endswith(".tmp")]
    assert harness.filesystem.open_descriptors() == 0
    harness.reopen()
    assert harness.storage.report.clean
    assert harness.contents("a") == contents(200)


class Steps:
    """Replaces the maintainer's pool and timers. Work and its results wait until the test continues them."""

    def __init__(self, maintainer):
        self.waiting = deque()
        maintainer._core = maintainer._core._replace(pool=self, scheduler=self)

    def submit(self, work, done):
        self.waiting.append(lambda: self.waiting.append(partial(done, work())))

    def call_later(self, _, callback, *arguments):
        self.waiting.append(partial(callback, *arguments))

    def go_on(self):
        self.waiting.popleft()()


def two_logs():
    """Return a harness with a segment to rewrite in each of two logs, and the steps of its maintainer."""
    harness = StorageHarness()
    harness.open([LogSettings(name, SAFE, **KEEP) for name in "ab"])
    for name in "ab":
        for number in range(16):
            harness.append(name, b"payload %d" % number)
            harness.settle()
            harness.log(name).drain()
            harness.settle()
        harness.log(name).roll(lambda: None)
        harness.settle()
    settle_segments(harness)
    return harness, Steps(harness.storage.maintainer)


def temporary_files(harness):
    directories = [harness.log(name).writer._directory for name in "ab"]
    return [name for path in directories for name in harness.filesystem.listdir(path) if name.endswith(".tmp")]


def points_of_life():
    """Return the number of steps in which both segments are rewritten."""
    harness, steps = two_logs()
    harness.storage.maintainer.begin_round()
    points = 0
    while steps.waiting:
        steps.go_on()
        points += 1
    return points


@pytest.mark.slow
def test_a_round_that_starts_at_any_step_starts_no_second_task(monkeypatch):
    monkeypatch.setattr(segment_rewriter, "_STEP_FRAMES", 8)
    points = points_of_life()
    assert points > 15
    for chosen in [*([point] for point in range(points)), range(points)]:
        harness, steps = two_logs()
        maintainer = harness.storage.maintainer
        maintainer.begin_round()
        point = 0
        while steps.waiting:
            if point in chosen:
                maintainer.begin_round()
            assert len(steps.waiting) == 1, f"a second task at step {point}, rounds at {chosen}"
            assert len(temporary_files(harness)) <= 1
            steps.go_on()
            point += 1
        assert not maintainer.running
        harness.kill()
        harness.reopen()
        assert [harness.log(name).writer.segments[0].index.frames for name in "ab"] == [1, 1]
        assert harness.contents("a") == harness.contents("b") == contents(16)


@pytest.mark.slow
def test_a_close_at_any_step_leaves_no_partial_file(monkeypatch):
    monkeypatch.setattr(segment_rewriter, "_STEP_FRAMES", 8)
    for chosen in range(points_of_life()):
        harness, steps = two_logs()
        maintainer = harness.storage.maintainer
        maintainer.begin_round()
        for _ in range(chosen):
            steps.go_on()
        maintainer.close()
        maintainer.begin_round()
        while steps.waiting:
            steps.go_on()
        assert not maintainer.running
        assert not temporary_files(harness), f"closed at step {chosen}"
        harness.close()
        assert harness.filesystem.open_descriptors() == 0
        harness.reopen()
        assert harness.storage.report.clean
        assert harness.contents("a") == harness.contents("b") == contents(16)


def test_the_partial_file_of_a_rewriting_is_deleted_when_the_disk_is_full(monkeypatch):
    monkeypatch.setattr(segment_rewriter, "_STEP_FRAMES", 8)
    harness, steps = two_logs()
    harness.storage.maintainer.begin_round()
    steps.go_on()
    assert temporary_files(harness)
    harness.storage._space.hit(DiskFullError("no space", "free some space"))
    while steps.waiting:
        steps.go_on()
    assert not temporary_files(harness)
    assert frames(harness) == 16


def test_a_rewriting_that_fails_on_a_full_disk_is_repeated_later():
    harness = ready()
    harness.filesystem.fail(2, Failure.ENOSPC, kinds={"pwrite"})
    maintain(harness, 1.0)
    assert frames(harness) == 60
    assert harness.contents("a") == contents(60)
    harness.advance(1.0)
    maintain(harness)
    assert frames(harness) == 1


def test_an_unexpected_error_in_one_log_does_not_stop_the_maintenance_of_others(monkeypatch):
    harness = StorageHarness()
    harness.open([LogSettings(name, SAFE, **KEEP) for name in "ab"])
    for name in "ab":
        for _ in range(20):
            harness.append(name, b"payload")
            harness.settle()
            harness.log(name).drain()
            harness.settle()
        harness.log(name).roll(lambda: None)
        harness.settle()
    settle_segments(harness)
    broken = harness.log("a").writer.segments[0]
    read = Segment.frames

    def frames(segment):
        if segment is broken:
            raise ValueError("unexpected")
        return read(segment)

    monkeypatch.setattr(Segment, "frames", frames)
    maintain(harness)
    assert [harness.log(name).writer.segments[0].index.frames for name in "ab"] == [20, 1]


def test_a_damaged_segment_is_not_rewritten():
    harness = ready()
    segment = harness.log("a").writer.segments[0]
    fd = harness.filesystem.open(segment.path, write=True)
    harness.filesystem.pwrite(fd, b"damage", SEGMENT_HEADER_BYTES + 2000)
    harness.filesystem.close(fd)
    maintain(harness)
    before = len(harness.filesystem.operations)
    assert frames(harness) == 60
    maintain(harness)
    assert len(harness.filesystem.operations) == before
    assert len(harness.contents("a")) == 59


def test_retention_can_delete_a_segment_that_is_being_rewritten(monkeypatch):
    monkeypatch.setattr(segment_rewriter, "_STEP_BYTES", 500)
    monkeypatch.setattr(maintainer, "RATE", 1000)
    harness = ready(200, retention_bytes=1)
    directory = harness.log("a").writer._directory
    harness.storage.maintainer.begin_round()
    harness.settle()
    harness.advance(2)
    harness.store("a", b"newest")  # a size limit never deletes the newest message
    harness.log("a").drain()
    harness.settle()
    assert harness.storage.maintainer.running
    harness.storage.reap()
    harness.settle()
    assert harness.log("a").log_start_offset == 200
    harness.advance(60)
    assert not harness.storage.maintainer.running
    assert harness.filesystem.listdir(directory) == [f"{200:020d}.log"]
    harness.append("a", b"next")
    harness.settle()
    assert harness.contents("a") == {200: b"newest", 201: b"next"}


def test_large_frames_are_not_rewritten():
    harness = StorageHarness()
    harness.open([LogSettings("a", SAFE, **KEEP)])
    for _ in range(20):
        harness.append("a", *[bytes(10)] * 300)
        harness.settle()
        harness.log("a").drain()
        harness.settle()
    roll(harness)
    settle_segments(harness)
    inode = harness.filesystem.content(harness.log("a").writer.segments[0].path)
    maintain(harness)
    assert harness.filesystem.content(harness.log("a").writer.segments[0].path) == inode
    assert harness.log("a").writer.segments[0].tidy


def test_an_active_segment_with_many_small_frames_is_sealed_early(monkeypatch):
    monkeypatch.setattr(log_writer, "_MAX_SMALL_FRAMES", 50)
    harness = StorageHarness()
    harness.open([LogSettings("a", SAFE, **KEEP)])
    one_by_one(harness, 120)
    assert [segment.base_offset for segment in harness.log("a").writer.segments] == [0, 50, 100]
    settle_segments(harness)
    maintain(harness)
    assert [frames(harness, number) for number in range(3)] == [1, 1, 20]
    assert harness.contents("a") == contents(120)


def test_a_rewritten_segment_has_postings():
    harness = StorageHarness()
    harness.open([LogSettings("a", SAFE, **KEEP)])
    for number in range(60):
        harness.append("a", b"%d" % number, topic=b"t/%d" % (number % 2))
        harness.settle()
        harness.log("a").drain()
        harness.settle()
    roll(harness)
    settle_segments(harness)
    maintain(harness)
    assert frames(harness) == 1
    for topic in (b"t/0", b"t/1", b"t/none"):
        harness.storage._core.cache.discard_below(harness.log("a").log_id, 1 << 62)
        found = [record[5] for record in harness.records("a", frozenset([topic])) if record[3] == topic]
        assert len(found) == (0 if topic == b"t/none" else 30)


def test_segments_with_small_frames_are_recognised():
    harness = ready()
    index = harness.log("a").writer.segments[0].index
    assert segment_rewriter.has_small_frames(index)
    index.records = index.frames * 256
    assert not segment_rewriter.has_small_frames(index)
    index.records = 60
    index.frames = 15
    assert not segment_rewriter.has_small_frames(index)
