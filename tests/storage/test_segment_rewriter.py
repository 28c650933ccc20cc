"""A rewritten segment has the same records, and a crash at any moment leaves the old or the new file."""

import math
import random
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st

from highway.errors import CorruptionError
from highway.storage import LogSettings
from highway.storage.maintenance import segment_rewriter
from highway.storage.segment.format import CODEC_NONE, SEGMENT_HEADER_BYTES, SegmentHeader
from highway.storage.segment.postings import StoredPostings
from highway.storage.segment.records import RecordBatch, SparseBatch
from highway.storage.segment.segment import INDEX_SUFFIX, Segment
from tests.harness.depth import scaled, seeds
from tests.harness.records import encode_records, index_content, scan
from tests.storage.simulated_filesystem import Crash, Failure, SimulatedFileSystem

ROOT = Path("/data")
SETTINGS = LogSettings("a")
TOPICS = [b"a", b"bb", b"ccc"]

# Frames: (records by topic, unused offsets before them, time since the previous frame, whether a start came before).
frames = st.lists(
    st.tuples(
        st.lists(st.sampled_from(TOPICS), min_size=1, max_size=12),
        st.sampled_from([0, 0, 0, 3]),
        st.sampled_from([0, 1, 40, 5_000_000_000, -90_000_000]),
        st.sampled_from([0, 0, 0, 0, 1]),
    ),
    min_size=1,
    max_size=25,
)


@pytest.fixture(autouse=True, scope="module")
def always_worth_it():
    """Let every segment be rewritten, however small it is."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(segment_rewriter, "has_small_frames", lambda _: True)
        patch.setattr(segment_rewriter, "_is_split_by_crashes", lambda _: False)
        patch.setattr(segment_rewriter, "_WORTH_IT", math.inf)
        yield


def create(fs, base_offset=0, root=ROOT):
    return Segment.create(root, fs, SegmentHeader(bytes(range(16)), base_offset, 5, 1))


def fill(segment, drawn, **values):
    """Append the generated frames."""
    now, epoch = 1_000_000_000_000, 1
    for number, (topics, hole, later, restart) in enumerate(drawn):
        now += later
        epoch += restart
        data = encode_records([(topic, 1, i, b"", b"%d.%d" % (number, i)) for i, topic in enumerate(topics)])
        base = segment.next_offset + hole
        batch = RecordBatch(base, len(topics), now, now + len(topics) - 1, data)
        segment.append_frame(batch, epoch, **values)
    return segment


def records_of(segment):
    return [record for _, batch in segment.frames() for record in batch.records()]


def coverage(segment):
    """Return all offsets that a frame covers."""
    covered_offsets = set()
    for header, _ in segment.frames():
        covered_offsets |= set(range(header.base_offset, header.end_offset))
    return covered_offsets


def epochs(segment):
    return {
        offset: header.epoch
        for header, _ in segment.frames()
        for offset in range(header.base_offset, header.end_offset)
    }


def rewrite(segment, fs, keep=None, settings=SETTINGS):
    """Rewrite a segment; return the one that is in use afterwards."""
    for step in segment_rewriter.rewrite(segment, fs, settings, keep):
        if isinstance(step, segment_rewriter.Rewritten):
            segment = step.segment
    return segment


def test_frames_are_joined_if_their_base_time_is_before_their_first_record():
    """A log uses a base time for a second or longer."""
    fs = SimulatedFileSystem()
    segment = create(fs)
    for number in range(40):
        data = encode_records([(b"a", 1, 100 + number, b"", b"x")])
        segment.append_frame(RecordBatch(number, 1, 1000, 1100 + number, data), 1)
    segment.seal()
    before = records_of(segment)
    segment = rewrite(segment, fs)
    assert records_of(segment) == before
    assert segment.index.frames == 1


def test_joined_frames_stay_small_with_long_properties():
    fs = SimulatedFileSystem()
    segment = create(fs)
    for number in range(40):
        data = encode_records([(b"a", 1, 0, bytes(60_000), b"")])
        segment.append_frame(RecordBatch(number, 1, 5, 5, data), 1)
    segment.seal()
    segment = rewrite(segment, fs)
    assert 1 < segment.index.frames < 40
    assert all(header.uncompressed_length <= 1 << 20 for header, _ in segment.frames())


@pytest.mark.slow
@settings(max_examples=scaled(150), deadline=None)
@given(frames, st.none() | st.randoms(use_true_random=False))
def test_kept_records_do_not_change(drawn, chance):
    fs = SimulatedFileSystem()
    segment = fill(create(fs), drawn)
    segment.seal()
    before, offsets, end = records_of(segment), coverage(segment), segment.index.end_offset
    epochs_before, salt = epochs(segment), segment.header.salt
    kept = {record[0] for record in before if chance is None or chance.random() < 0.4}
    segment = rewrite(segment, fs, None if chance is None else lambda record: record[0] in kept)
    again = Segment.open_sealed(segment.path, fs)
    expected = [record for record in before if record[0] in kept]
    for found in (segment, again):
        assert records_of(found) == expected
        assert coverage(found) == offsets
        assert found.index.end_offset == end
        assert not scan(found.walk()).damaged
        assert {offset: epoch for offset, epoch in epochs(found).items() if offset in kept} == {
            offset: epoch for offset, epoch in epochs_before.items() if offset in kept
        }
    assert segment.header.salt != salt, "the old index must not match the new file"
    assert segment.index.frames <= max(1, len(drawn) + len(drawn) // 2)
    fs.unlink(segment.path.with_suffix(INDEX_SUFFIX))
    rebuilt = Segment.open_sealed(segment.path, fs).index
    assert index_content(rebuilt) == index_content(segment.index)


@pytest.mark.slow
@settings(max_examples=scaled(60), deadline=None)
@given(frames, st.randoms(use_true_random=False), st.integers(0, 400))
def test_all_ways_of_reading_agree_on_a_segment_with_removed_records(drawn, chance, offset):
    fs = SimulatedFileSystem()
    segment = fill(create(fs), drawn)
    segment.seal()
    kept = {record[0] for record in records_of(segment) if chance.random() < 0.3}
    segment = rewrite(segment, fs, lambda record: record[0] in kept)
    records = records_of(segment)
    batch = segment.read_at(offset)
    following = [record for record in records if record[0] >= offset]
    if batch is not None:
        assert batch.end_offset > offset
        inside = [record for record in batch.records() if record[0] >= offset]
        assert inside == following[: len(inside)]
        assert all(record[0] >= batch.end_offset for record in following[len(inside) :])
        assert [batch.record_at(record[0]) for record in inside] == inside
    else:
        assert not following
    before = segment.read_before(offset)
    below = [record for record in records if record[0] < offset]
    assert (before is None) == (not below)
    if before is not None:
        assert [record for record in before.records() if record[0] < offset][-1] == below[-1]
    for topic in TOPICS:
        found, at = [], 0
        while (batch := segment.read_at(at, [topic])) is not None:
            found += [record for record in batch.records() if record[3] == topic and record[0] >= at]
            at = batch.end_offset
        assert found == [record for record in records if record[3] == topic]
    times = [record[2] for record in records]
    if times and times == sorted(times):
        time_ms = chance.choice(times) + chance.choice([-1, 0, 1])
        first = next((record[0] for record in records if record[2] >= time_ms), None)
        assert segment.offset_at(time_ms) == first


@pytest.mark.slow
def test_small_frames_are_joined_to_frames_of_1000_records(fs):
    segment = fill(create(fs), [([b"a"], 0, 1000, 0)] * 5000)
    segment.seal()
    size = segment.length
    segment = rewrite(segment, fs)
    assert [header.record_count for header, _ in segment.frames()] == [1000] * 5
    assert segment.length < size / 10
    assert isinstance(segment.index.topics, StoredPostings)


@pytest.mark.slow
def test_records_take_the_same_disk_space_whether_appended_one_by_one_or_together(fs):
    """With a million readings of about 110 bytes, it is about 30 bytes each."""
    rng = random.Random(7)
    segment = create(fs)
    for number in range(3000):
        reading = (
            b'{"ts":%d,"sensor":"A1-%03d","speed_kmh":%.1f,"temp_c":%.2f,"lane":%d,"vehicle":"%s","batt":%.3f}'
            % (
                1790000000000 + number * 1000,
                number % 17,
                rng.uniform(40, 130),
                rng.gauss(21, 4),
                rng.randrange(4),
                rng.choice([b"car", b"truck", b"bus", b"moto"]),
                rng.uniform(3.1, 4.2),
            )
        )
        data = encode_records([(b"highway/A1/telemetry", 1, 0, b"", reading)])
        time_ms = 1790000000000 + number * 1000
        segment.append_frame(RecordBatch(number, 1, time_ms, time_ms, data), 1)
    segment.seal()
    assert segment.length > 150 * 3000
    segment = rewrite(segment, fs)
    index = len(fs.content(segment.path.with_suffix(INDEX_SUFFIX)))
    assert segment.length + index < 27 * 3000


def test_large_frames_are_copied_unchanged(fs):
    segment = fill(create(fs), [([b"a"] * 600, 0, 1, 0), ([b"a"], 0, 1, 0), ([b"a"], 0, 1, 0), ([b"a"] * 600, 0, 1, 0)])
    segment.seal()
    before = [(header, batch.data) for header, batch in segment.frames() if header.record_count == 600]
    segment = rewrite(segment, fs)
    assert [header.record_count for header, _ in segment.frames()] == [600, 2, 600]
    assert [(header, batch.data) for header, batch in segment.frames() if header.record_count == 600] == before


def test_a_segment_without_any_kept_records_still_covers_its_offsets(fs):
    segment = fill(create(fs), [([b"a"] * 5, 0, 1, 0)] * 3 + [([b"a"] * 5, 2, 1, 0)])
    segment.seal()
    segment = rewrite(segment, fs, lambda _: False)
    assert [(header.base_offset, header.end_offset) for header, _ in segment.frames()] == [(0, 15), (17, 22)]
    assert records_of(segment) == []
    assert segment.read_at(3).records() == []
    assert segment.read_before(22) is None
    assert segment.offset_at(0) is None


def test_records_of_version_2_keep_their_time(fs):
    segment = create(fs)
    for number in range(3):
        key, payload = b"a/b", b"payload %d" % number
        body = bytes((2, len(key))) + key + (7000 + number).to_bytes(8, "big") + payload
        data = len(body).to_bytes(4, "big") + body
        segment.append_frame(RecordBatch(number, 1, 7000 + number, 7000 + number, data), 1)
    segment.seal()
    before = records_of(segment)
    segment = rewrite(segment, fs)
    assert segment.index.frames == 1
    assert records_of(segment) == before
    assert [record[2] for record in before] == [7000, 7001, 7002]


def test_damaged_frames_are_copied_unchanged(fs):
    segment = fill(create(fs), [([b"a"] * 5, 0, 1, 0)] * 30, codec=CODEC_NONE)
    segment.seal()
    fd = fs.open(segment.path, write=True)
    fs.pwrite(fd, b"damage", SEGMENT_HEADER_BYTES + 200)
    fs.close(fd)
    before = fs.content(segment.path)
    assert rewrite(segment, fs) is segment
    assert fs.content(segment.path) == before
    assert fs.listdir(ROOT) == [segment.path.with_suffix(INDEX_SUFFIX).name, segment.path.name]


def test_a_read_while_the_file_is_replaced_is_repeated(fs):
    segment = fill(create(fs), [([b"a"] * 5, 0, 1, 0)] * 30)
    segment.seal()
    stale_at = []
    fs.on_operation = lambda operation: stale_at.append((operation.kind, segment.stale))
    new = rewrite(segment, fs)
    assert stale_at.index(("rename", True)) == stale_at.index(next(item for item in stale_at if item[1])), stale_at
    assert not new.stale


def test_a_reader_of_a_replaced_segment_stops_at_the_end_of_the_shorter_file(fs, monkeypatch):
    segment = fill(create(fs), [([b"a"] * 5, 0, 1, 0)] * 30)
    segment.seal()
    rewrite(segment, fs, lambda _: False)
    reads = []
    pread = segment.pread
    monkeypatch.setattr(segment, "pread", lambda *where: reads.append(where) or pread(*where))
    with pytest.raises(CorruptionError):
        segment.read_at(segment.base_offset)
    assert len(reads) < 10


def test_a_segment_that_was_deleted_during_its_rewriting_stays_deleted(fs, monkeypatch):
    monkeypatch.setattr(segment_rewriter, "_STEP_FRAMES", 8)
    segment = fill(create(fs), [([b"a"] * 5, 0, 1, 0)] * 30)
    segment.seal()
    steps = segment_rewriter.rewrite(segment, fs, SETTINGS)
    next(steps)
    segment.delete()
    assert not any(isinstance(step, segment_rewriter.Rewritten) for step in steps)
    assert fs.listdir(ROOT) == []


def test_deleting_a_segment_after_its_replacement_deletes_the_new_file(fs):
    segment = fill(create(fs), [([b"a"] * 5, 0, 1, 0)] * 30)
    segment.seal()
    rewrite(segment, fs)
    segment.delete()
    assert fs.listdir(ROOT) == []


def crash_states(drawn, keep, seed):
    """Yield (label, file system) of crashes before every operation of a rewriting and after the last one."""
    fs = SimulatedFileSystem()
    segment = fill(create(fs), drawn)
    segment.seal()
    fs.sync_dir(ROOT)
    rng = random.Random(seed)
    states = []

    def hook(operation):
        label = f"before {operation.kind} {operation.path.name}"
        states.extend((f"{label}: {mode.name}", fs.crash(mode, rng)) for mode in Crash)
        states.append((f"{label}: kill", fs.kill()))

    fs.on_operation = hook
    segment = rewrite(segment, fs, keep)
    fs.on_operation = None
    return segment.path, [*states, *((f"after: {mode.name}", fs.crash(mode, rng)) for mode in Crash)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(3))
@pytest.mark.parametrize("compacting", [False, True])
def test_a_crash_at_any_operation_leaves_the_old_or_the_new_segment(seed, compacting):
    rng = random.Random(seed)
    drawn = [([rng.choice(TOPICS) for _ in range(rng.randrange(1, 6))], 0, rng.randrange(9), 0) for _ in range(40)]
    wanted = {number for number in range(200) if rng.random() < 0.5}
    keep = (lambda record: record[0] in wanted) if compacting else None
    plain = fill(create(SimulatedFileSystem()), drawn)
    old = records_of(plain)
    new = [record for record in old if keep is None or keep(record)]
    path, states = crash_states(drawn, keep, seed)
    assert len(states) > 40
    seen = set()
    for label, after in states:
        fs = after
        found = Segment.open_sealed(path, fs)
        records = records_of(found)
        assert records in (old, new), label
        assert not scan(found.walk()).damaged, label
        for topic in TOPICS:
            batch = found.read_at(0, [topic])
            assert batch is not None, label
        seen.add((len(records), found.index.frames > 20))
    assert len(seen) == 2


def test_a_failure_at_any_operation_changes_nothing_for_readers():
    for number in range(1, 14):
        fs = SimulatedFileSystem()
        segment = fill(create(fs), [([b"a"] * 3, 0, 1, 0)] * 40)
        segment.seal()
        before = records_of(segment)
        current = segment
        fs.fail(number, Failure.ENOSPC)
        with suppress(OSError):
            for step in segment_rewriter.rewrite(segment, fs, SETTINGS):
                current = step.segment if isinstance(step, segment_rewriter.Rewritten) else current
        fs.heal()
        assert records_of(current) == before
        assert records_of(Segment.open_sealed(segment.path, fs.kill())) == before
        assert not [name for name in fs.listdir(ROOT) if name.endswith(".log.tmp")]


def test_a_damaged_header_beside_an_outdated_index_is_recovered_from_the_frames(fs):
    segment = fill(create(fs), [([b"a"] * 3, 0, 1, 0)] * 40)
    segment.seal()
    stale = fs.content(segment.path.with_suffix(INDEX_SUFFIX))
    segment = rewrite(segment, fs)
    before = records_of(segment)
    for path, position, data in ((segment.path.with_suffix(INDEX_SUFFIX), 0, stale), (segment.path, 30, b"\xff\xff")):
        fd = fs.open(path, write=True)
        fs.truncate(fd, max(len(data), fs.size(fd)) if position else len(data))
        fs.pwrite(fd, data, position)
        fs.close(fd)
    assert records_of(Segment.open_sealed(segment.path, fs.kill())) == before


# Sparse batches and joined reads.


@pytest.mark.slow
def test_a_sparse_batch_with_invalid_offsets_is_refused():
    data = encode_records([(b"a", 0, 0, b"", b"1"), (b"a", 0, 0, b"", b"2")])
    good = SparseBatch(10, 20, 2, 0, 0, bytes.fromhex("0000000300000006") + data)
    assert [record[0] for record in good.records()] == [13, 19]
    assert good.record_at(14) is None
    assert good.record_at(19) == good.records()[1]
    assert not good.begins_before(13)
    assert good.begins_before(14)
    for distances in ("0000000300000000", "0000000300000007", "ffffffff00000001"):
        with pytest.raises(CorruptionError, match="don't ascend"):
            SparseBatch(10, 20, 2, 0, 0, bytes.fromhex(distances) + data).records()
