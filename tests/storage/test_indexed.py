"""Topic postings tell in which frames of a segment a topic occurs. Readers must never miss a frame because of them."""

import random
from pathlib import Path

import pytest

from highway.errors import CorruptionError, OffsetNotFoundError
from highway.storage import Durability, LogSettings
from highway.storage.segment.format import CODEC_NONE, SEGMENT_HEADER_BYTES, SegmentHeader
from highway.storage.segment.index import SparseIndex
from highway.storage.segment.postings import StoredPostings, TopicPostings
from highway.storage.segment.records import RecordBatch
from highway.storage.segment.segment import INDEX_SUFFIX, Segment
from highway.storage.settings import MIB, StorageSettings
from tests.harness.records import encode_records, entries_with
from tests.storage.harness import StorageHarness
from tests.storage.simulated_filesystem import Failure

ROOT = Path("/data")
FRAME_RECORDS = 40
TOPICS = 10  # one per frame, in turn
USUAL = StorageSettings(journal_file_bytes=4 * MIB, reserve_bytes=MIB)  # only the fs are smaller, to save time


def append(segment, number):
    """Append a frame with topic t/<number % 10> that is too large to share an index entry."""
    topic = b"t/%d" % (number % TOPICS)
    data = encode_records([(topic, 0, i, b"", bytes(100)) for i in range(FRAME_RECORDS)])
    batch = RecordBatch(segment.next_offset, FRAME_RECORDS, number, number + FRAME_RECORDS, data)
    segment.append_frame(batch, 1, CODEC_NONE)


def filled(fs, frames=30):
    segment = Segment.create(ROOT, fs, SegmentHeader(bytes(16), 0, 0, 1))
    for number in range(frames):
        append(segment, number)
    return segment


def reopened(segment, fs):
    """Return the segment as the next start opens it, still active."""
    segment.sync()
    segment.close()
    return Segment.open_active(segment.path, fs, segment.durable_length, segment.next_offset)


def frames_of(segment, topic):
    """Return the numbers of the frames with `topic`, and check that reading backwards finds the same."""
    forward, backward = [], []
    offset = 0
    while (batch := segment.read_at(offset, [topic])) is not None:
        forward.append(batch.base_offset // FRAME_RECORDS)
        offset = batch.end_offset
    offset = segment.index.end_offset
    while (batch := segment.read_before(offset, [topic])) is not None:
        backward.append(batch.base_offset // FRAME_RECORDS)
        offset = batch.base_offset
    assert backward == forward[::-1]
    return forward


def index_path(segment):
    return segment.path.with_suffix(INDEX_SUFFIX)


def change(fs, path, position, data):
    fd = fs.open(path, write=True)
    fs.pwrite(fd, data, position)
    fs.close(fd)


def read(fs, path):
    fd = fs.open(path)
    try:
        return fs.pread(fd, fs.size(fd), 0)
    finally:
        fs.close(fd)


def test_reading_one_topic_returns_only_its_frames(fs):
    segment = filled(fs)
    assert frames_of(segment, b"t/3") == [3, 13, 23]
    assert frames_of(segment, b"t/none") == []
    segment.seal()
    assert isinstance(segment.index.topics, StoredPostings)
    assert frames_of(segment, b"t/3") == [3, 13, 23]
    assert frames_of(Segment.open_sealed(segment.path, fs), b"t/9") == [9, 19, 29]


def test_reading_all_topics_reads_no_postings(fs):
    segment = filled(fs, 300)
    segment.seal()
    read_bytes = []
    pread = fs.pread
    fs.pread = lambda fd, length, position: read_bytes.append(length) or pread(fd, length, position)
    sealed = Segment.open_sealed(segment.path, fs)
    assert sealed.index.records == 300 * FRAME_RECORDS
    assert max(read_bytes) <= 64 * 1024


@pytest.mark.parametrize("loss", ["index", "postings", "section"])
def test_missing_postings_of_a_sealed_segment_are_rebuilt_once(fs, loss):
    segment = filled(fs)
    segment.seal()
    good = read(fs, index_path(segment))
    if loss == "index":
        fs.unlink(index_path(segment))
    elif loss == "postings":
        change(fs, index_path(segment), len(good) - 10, b"\0\0")
    else:  # an index of an earlier version
        index = SparseIndex.decode(good, "x")[1]
        fs.unlink(index_path(segment))
        old = Segment.open_sealed(segment.path, fs)
        data = index.encode(old.header.encode())
        fs.close(fs.open(index_path(segment), create=True))
        change(fs, index_path(segment), 0, data)
    found = Segment.open_sealed(segment.path, fs)
    assert frames_of(found, b"t/3") == [3, 13, 23]
    assert read(fs, index_path(segment)) == good
    fs.pread, pread = None, fs.pread  # from now on, only the index and the requested frames may be read
    fs.pread = lambda fd, length, position: pread(fd, length, position) if length < 70_000 else pytest.fail("all of it")
    assert frames_of(Segment.open_sealed(segment.path, fs), b"t/4") == [4, 14, 24]


def test_topics_can_be_read_although_the_index_can_not_be_written(fs):
    segment = filled(fs)
    segment.seal()
    fs.unlink(index_path(segment))
    fs.fail(1, Failure.ENOSPC, kinds={"pwrite"})
    assert frames_of(Segment.open_sealed(segment.path, fs), b"t/3") == [3, 13, 23]


def test_the_postings_of_an_active_segment_are_rebuilt_after_a_start(fs):
    segment = reopened(filled(fs), fs)
    for number in range(30, 35):
        append(segment, number)
    assert frames_of(segment, b"t/3") == [3, 13, 23, 33]
    for number in range(35, 50):
        append(segment, number)
    assert isinstance(segment.index.topics, TopicPostings)
    assert frames_of(segment, b"t/3") == [3, 13, 23, 33, 43]
    segment.seal()
    assert frames_of(Segment.open_sealed(segment.path, fs), b"t/3") == [3, 13, 23, 33, 43]


def test_a_segment_that_is_sealed_after_a_start_has_complete_postings(fs):
    segment = reopened(filled(fs), fs)
    append(segment, 30)
    segment.seal()
    assert isinstance(Segment.open_sealed(segment.path, fs).index.topics, StoredPostings)
    assert frames_of(segment, b"t/0") == [0, 10, 20, 30]


def test_frames_appended_while_postings_are_rebuilt_are_included(fs):
    segment = reopened(filled(fs), fs)
    topics_of = segment._topics_of
    late = [30, 31, 32]

    def slow(index, entry):
        found = topics_of(index, entry)
        if late:
            append(segment, late.pop(0))
        return found

    type(segment)._topics_of, original = (lambda _, index, entry: slow(index, entry)), type(segment)._topics_of
    try:
        assert frames_of(segment, b"t/2") == [2, 12, 22, 32]
    finally:
        type(segment)._topics_of = original


@pytest.mark.parametrize("late", [30, 31, 32])
def test_several_frames_appended_during_one_step_of_a_rebuild_are_included(fs, monkeypatch, late):
    segment = reopened(filled(fs), fs)
    topics_of = segment._topics_of

    def append_meanwhile(index, entry):
        if entry == len(index) - 1:  # the step that would have been the last
            for number in range(len(index), 33):
                append(segment, number)
        return topics_of(index, entry)

    monkeypatch.setattr(segment, "_topics_of", append_meanwhile)
    assert frames_of(segment, b"t/%d" % (late % TOPICS)) == [late - 30, late - 20, late - 10, late]


def test_a_damaged_frame_is_reported_to_readers_of_every_topic(fs):
    segment = filled(fs)
    position = segment.index.region(5)[0]
    segment.seal()
    fs.unlink(index_path(segment))
    change(fs, segment.path, position + 100, b"damage")
    found = Segment.open_sealed(segment.path, fs)
    with pytest.raises(CorruptionError):
        frames_of(found, b"t/3")
    assert found.read_at(0, [b"t/3"]).base_offset == 0  # no frame is skipped


def test_damage_behind_the_last_intact_frame_is_reported_to_readers_of_every_topic(fs):
    segment = filled(fs)
    position = segment.index.region(29)[0]
    segment.seal()
    fs.unlink(index_path(segment))
    change(fs, segment.path, position + 4, b"damage")
    found = Segment.open_sealed(segment.path, fs)
    assert found.read_at(0, [b"t/3"]).base_offset == 0
    with pytest.raises(CorruptionError):
        found.read_at(29 * FRAME_RECORDS, [b"t/3"])


# Logs.


def log_of(harness, frames=12, **settings):
    """Open a log whose frames have the topics t/0, t/1 and t/2 in turn. All are in segments, none in the cache."""
    harness.open([LogSettings("a", flush_bytes=1, compression="none", **settings)])
    log = harness.log("a")
    for number in range(frames):
        harness.append("a", *[bytes(1500)] * 3, topic=b"t/%d" % (number % 3))
        harness.settle()
    assert harness.checkpoint()
    harness.storage._core.cache.discard_below(log.log_id, 1 << 62)
    return log


@pytest.mark.slow
@pytest.mark.parametrize("frames", [12, 40])
def test_a_clean_stop_seals_only_a_long_segment(frames):
    """Then the next start finds its index."""
    harness = StorageHarness(settings=USUAL)
    log_of(harness, frames)
    harness.close()
    harness.kill()
    harness.reopen()
    (segment,) = harness.log("a").writer.segments
    assert segment.sealed == harness.filesystem.exists(index_path(segment)) == (frames == 40)
    assert len(harness.records("a", frozenset([b"t/0"]))) >= frames
    harness.append("a", b"next")
    assert harness.checkpoint()
    harness.close()
    harness.reopen()
    assert max(harness.contents("a").items()) == (3 * frames, b"next")


def loaded_frames(harness, *topic_filters):
    """Return the numbers of the frames that a reader of a log from `log_of` gets."""
    harness.storage._core.cache.discard_below(harness.log("a").log_id, 1 << 62)
    return sorted({record[0] // 3 for record in harness.records("a", frozenset(topic_filters))})


@pytest.mark.parametrize("topic_filter", [b"t/1", b"+/1", b"t/1/#", b"+/1/#"])
def test_a_filter_skips_frames_in_sealed_and_active_segments(topic_filter):
    harness = StorageHarness()
    log = log_of(harness, segment_bytes=20_000)
    assert len(log.writer.segments) > 1
    assert harness.batch_before("a", 30, frozenset([topic_filter])).base_offset == 21
    assert loaded_frames(harness, topic_filter) == [1, 4, 7, 10]


@pytest.mark.parametrize("topic_filter", [b"#", b"t/#", b"+/+"])
def test_a_reader_of_every_frame_does_not_wait_for_postings(topic_filter):
    harness = StorageHarness()
    log_of(harness)
    harness.kill()
    harness.reopen()
    assert loaded_frames(harness, topic_filter) == list(range(12))
    assert harness.log("a").writer.segments[0].index.topics is None


def test_the_postings_of_a_long_active_segment_are_rebuilt_right_after_a_crash():
    harness = StorageHarness(settings=USUAL)
    log_of(harness, 70)
    harness.kill()
    harness.reopen()
    harness.advance(1)
    assert isinstance(harness.log("a").writer.segments[0].index.topics, TopicPostings)
    assert loaded_frames(harness, b"+/1") == list(range(1, 70, 3))


@pytest.mark.parametrize("waits", [False, True], ids=["by a reader", "in the background"])
def test_postings_of_version_1_are_not_trusted_but_rebuilt(monkeypatch, waits):
    harness = StorageHarness(settings=USUAL)
    with monkeypatch.context() as earlier:
        earlier.setattr("highway.storage.segment.index._POSTINGS_VERSION", 1)
        earlier.setattr(TopicPostings, "add", lambda *_: None)
        log_of(harness, 40)
        harness.close()
    harness.reopen()
    (segment,) = harness.log("a").writer.segments
    assert segment.stored_index().topics is None
    if waits:
        harness.advance(35, step=0.5)
    else:
        assert loaded_frames(harness, b"t/1") == list(range(1, 40, 3))
    assert entries_with(segment.stored_index().topics, [b"+/1"]) == list(range(1, 40, 3))


def test_a_segment_with_large_postings_is_sealed(monkeypatch):
    monkeypatch.setattr("highway.storage.segment.postings._ENOUGH_PAIRS", 50)
    harness = StorageHarness(settings=USUAL)
    assert [len(segment.index) for segment in log_of(harness, 60).writer.segments] == [50, 10]


def damage(harness, log, frame):
    segment = log.writer.segments[0]
    change(
        harness.filesystem, segment.path, SEGMENT_HEADER_BYTES + frame * (segment.length - 64) // 12 + 300, b"damage"
    )


def test_a_damaged_frame_does_not_affect_readers_of_other_topics():
    harness = StorageHarness()
    log = log_of(harness)
    damage(harness, log, 4)
    assert [r[0] for r in harness.records("a", frozenset([b"t/0"])) if r[3] == b"t/0"] == [
        0,
        1,
        2,
        9,
        10,
        11,
        18,
        19,
        20,
        27,
        28,
        29,
    ]
    assert not log.gaps


def test_damage_is_reported_to_a_reader_of_one_topic_with_its_exact_offsets():
    harness = StorageHarness()
    log = log_of(harness)
    damage(harness, log, 7)
    assert [r[0] for r in harness.records("a", frozenset([b"t/1"])) if r[3] == b"t/1"] == [
        3,
        4,
        5,
        12,
        13,
        14,
        30,
        31,
        32,
    ]
    assert [(gap.from_offset, gap.to_offset) for gap in log.gaps] == [(21, 24)]


def test_damage_is_reported_with_its_exact_offsets_when_reading_backwards():
    harness = StorageHarness()
    log = log_of(harness)
    damage(harness, log, 7)
    batch = harness.batch_before("a", 30, frozenset([b"t/1"]))
    assert batch.base_offset == 12
    assert [(gap.from_offset, gap.to_offset) for gap in log.gaps] == [(21, 24)]


def test_reads_of_different_topics_at_one_offset_have_separate_results():
    harness = StorageHarness()
    log = log_of(harness)
    answers = {}
    for topic in (b"t/0", b"t/1", b"t/2"):
        log.load(1, lambda batch, topic=topic: answers.setdefault(topic, batch.base_offset), frozenset([topic]))
    log.load(1, lambda batch: answers.setdefault(None, batch.base_offset))
    harness.settle()
    assert answers == {b"t/0": 0, b"t/1": 3, b"t/2": 6, None: 0}


def test_reading_behind_the_last_frame_of_a_topic_needs_no_disk():
    harness = StorageHarness()
    log = log_of(harness)
    results = []
    log.load(31, results.append, frozenset([b"t/0"]))
    harness.settle()
    assert isinstance(results[0], OffsetNotFoundError)
    harness.storage._checkpointer.closed = True  # keeps new records in memory
    log.settings = log.writer.settings = LogSettings("a")
    harness.append("a", b"in the tail", topic=b"t/none")
    log.load(31, results.append, frozenset([b"t/0"]))
    harness.settle()
    assert isinstance(results[1], RecordBatch)
    assert results[1].base_offset == 36, "records in memory are not filtered by topic"


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 400], ids=["one by one", "together"])
@pytest.mark.parametrize("is_killed", [False, True], ids=["written", "recovered"])
def test_a_damaged_byte_loses_at_most_1000_records(count, is_killed):
    harness = StorageHarness(settings=USUAL)
    harness.open([LogSettings("a", Durability.SAFE, flush_records=1 << 20)])
    payloads = [b"%d" % number for number in range(6000)]
    for start in range(0, 6000, count):
        harness.append("a", *payloads[start : start + count])
    harness.settle()
    if is_killed:
        harness.kill()
        harness.reopen()
    assert harness.checkpoint()
    (segment,) = harness.log("a").writer.segments
    harness.close()
    middle = segment.length // 2
    change(harness.filesystem, segment.path, middle, bytes([read(harness.filesystem, segment.path)[middle] ^ 1]))
    harness.open()
    found = harness.contents("a")
    assert 5000 <= len(found) < 6000
    assert found.items() <= dict(enumerate(payloads)).items()


def test_a_disk_that_becomes_full_between_two_frames_keeps_the_first_and_writes_the_rest_later():
    harness = StorageHarness(settings=USUAL)
    harness.open([LogSettings("a", flush_records=1 << 20, flush_bytes=1 << 20)])
    log = harness.log("a")
    for number in range(2048):
        harness.append("a", b"%d" % number, topic=b"sensor/%d" % number)
    harness.settle()
    harness.filesystem.fail(4, Failure.ENOSPC, kinds={"pwrite"})  # after the segment header and two frames
    assert log.drain()
    harness.settle()
    assert log.writer.segments[0].index.frames == 2
    assert log.drain()
    harness.settle()
    assert log.writer.segments[0].index.records == 2048
    harness.storage._core.cache.discard_below(log.log_id, 1 << 62)
    assert harness.contents("a") == {number: b"%d" % number for number in range(2048)}


@pytest.mark.slow
def test_reading_one_of_20_000_topics_reads_less_than_a_tenth_of_the_log():
    harness = StorageHarness(settings=USUAL)
    harness.open([LogSettings("a")])
    log = harness.log("a")
    topics = [number * 7919 % 60_013 % 20_000 for number in range(60_000)]
    rng = random.Random(3)
    for number, topic in enumerate(topics):
        log.append([b"highway/A%d/telemetry" % topic], [0], [b""], [rng.randbytes(40)])
        if not number % 4096:
            harness.settle()
    harness.settle()
    assert harness.checkpoint()
    log.roll(lambda: None)
    harness.settle()
    harness.storage._core.cache.discard_below(log.log_id, 1 << 62)
    whole = sum(len(read(harness.filesystem, segment.path)) for segment in log.writer.segments)
    got = []
    pread = harness.filesystem.pread

    def counting(fd, length, position):
        data = pread(fd, length, position)
        got.append(len(data))
        return data

    harness.filesystem.pread = counting
    found = [
        record
        for record in harness.records("a", frozenset([b"highway/A77/telemetry"]))
        if record[3].endswith(b"A77/telemetry")
    ]
    assert [record[0] for record in found] == [number for number in range(60_000) if topics[number] == 77]
    assert len(found) in range(3, 12)
    assert sum(got) < whole / 10
