import itertools
import random
import threading
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st

from highway.errors import CorruptionError, DataDirectoryError, StorageError
from highway.storage.disk.filesystem import FileSystem
from highway.storage.log.reader import load_at
from highway.storage.segment.format import (
    CODEC_NONE,
    CODEC_ZSTD,
    FRAME_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    SegmentHeader,
    encode_frame,
)
from highway.storage.segment.records import RecordBatch
from highway.storage.segment.segment import INDEX_SUFFIX, Segment, segment_path
from tests.harness.depth import scaled
from tests.harness.records import encode_records, index_content, scan
from tests.storage.simulated_filesystem import Failure, SimulatedFileSystem

ROOT = Path("/data")
BASE = 1000
SALT = 0xC0FFEE01
UUID = bytes(range(16))


def create(fs: FileSystem, *, root: Path = ROOT, base_offset: int = BASE, salt: int | None = SALT) -> Segment:
    header = SegmentHeader(UUID, base_offset, 1_000_000, 1, *([] if salt is None else [salt]))
    return Segment.create(root, fs, header)


def append(
    segment: Segment, payloads: list[bytes], *, now: int = 0, codec: int = CODEC_NONE, base_offset: int = -1
) -> int:
    """Append a frame of records with topic `t`. By default, its time is the segment's next offset."""
    now = now or segment.next_offset
    data = encode_records([(b"t", 1, i, b"", payload) for i, payload in enumerate(payloads)])
    base_offset = segment.next_offset if base_offset < 0 else base_offset
    batch = RecordBatch(base_offset, len(payloads), now, now + len(payloads) - 1, data)
    return segment.append_frame(batch, 1, codec)


def fill(segment: Segment, frames: int, *, codec: int = CODEC_NONE) -> dict[int, bytes]:
    """Append frames of one, two, three, one, ... records; return {offset: payload}."""
    written = {}
    for number in range(frames):
        payloads = [b"payload %d.%d" % (number, i) for i in range(1 + number % 3)]
        written |= dict(enumerate(payloads, segment.next_offset))
        append(segment, payloads, codec=codec)
    return written


def read_all(segment: Segment) -> dict[int, bytes]:
    """Return {offset: payload} of every readable record, skipping damage like the log does."""
    found = {}
    offset = segment.base_offset
    while True:
        try:
            batch = segment.read_at(offset)
        except CorruptionError as error:
            damage = segment.damage_at(error.position)
            if damage.to_offset <= offset:
                return found
            offset = damage.to_offset
            continue
        if batch is None:
            return found
        found |= {record[0]: record[5] for record in batch.records()}
        offset = batch.end_offset


def reopened(
    content: bytes, index: bytes | None = None, *, base_offset: int = BASE
) -> tuple[Path, SimulatedFileSystem]:
    """Return a path and descriptors of a new disk with this segment file."""
    fs = SimulatedFileSystem()
    path = segment_path(ROOT, base_offset)
    fs.overwrite(path, content)
    if index is not None:
        fs.overwrite(path.with_suffix(INDEX_SUFFIX), index)
    return path, fs


# Creating, appending, syncing and sealing.


def test_the_first_sync_makes_header_and_name_durable(fs):
    segment = create(fs)
    assert segment.path == ROOT / "00000000000000001000.log"
    assert [operation.kind for operation in fs.operations] == ["create", "pwrite"]
    assert not segment.named
    segment.sync()
    assert [operation.kind for operation in fs.operations[2:]] == ["fdatasync", "sync_dir", "sync_dir"]
    assert segment.named
    assert fs.is_durable(segment.path)
    assert (segment.length, segment.next_offset, segment.durable_length) == (
        SEGMENT_HEADER_BYTES,
        BASE,
        SEGMENT_HEADER_BYTES,
    )
    with pytest.raises(FileExistsError):
        create(fs)


def test_each_segment_has_its_own_salt(fs):
    salts = {create(fs, base_offset=number, salt=None).header.salt for number in range(8)}
    assert len(salts) == 8
    assert 0 not in salts


def test_frames_are_appended_and_durable_after_a_sync(fs):
    segment = create(fs)
    first = append(segment, [b"a"])
    second = append(segment, [b"b", b"c"])
    assert first == SEGMENT_HEADER_BYTES
    assert second == first + FRAME_HEADER_BYTES + 16
    assert [record[5] for record in segment.read_at(BASE + 1).records()] == [b"b", b"c"]
    assert segment.next_offset == BASE + 3
    assert segment.durable_length == SEGMENT_HEADER_BYTES
    assert not fs.is_durable(segment.path)
    segment.sync()
    assert segment.durable_length == segment.length == segment.file_size()
    assert fs.is_durable(segment.path)
    count = len(fs.operations)
    segment.sync()
    assert len(fs.operations) == count


def test_an_offset_below_the_end_is_refused(fs):
    segment = create(fs)
    append(segment, [b"a", b"b"])
    with pytest.raises(StorageError, match="offset 1001: the next offset is 1002"):
        append(segment, [b"c"], base_offset=BASE + 1)
    append(segment, [b"c"], base_offset=BASE + 50)
    assert segment.next_offset == BASE + 51


def test_a_sealed_segment_accepts_no_frames(fs):
    segment = create(fs)
    fill(segment, 3)
    segment.seal()
    with pytest.raises(StorageError, match="sealed"):
        append(segment, [b"x"])
    assert fs.is_durable(segment.path)
    assert fs.is_durable(segment.path.with_suffix(INDEX_SUFFIX))
    kinds = [(operation.kind, operation.path.suffix) for operation in fs.operations]
    assert kinds.index(("fdatasync", ".log")) < kinds.index(("create", ".tmp"))
    assert kinds[-3:] == [("fsync", ".tmp"), ("rename", ".tmp"), ("sync_dir", "")]


def test_a_segment_can_be_sealed_without_space_for_its_index(fs):
    segment = create(fs)
    written = fill(segment, 3)
    fs.fail(1, Failure.ENOSPC, kinds={"create"})
    segment.seal()
    assert segment.sealed
    assert fs.is_durable(segment.path)
    assert fs.listdir(ROOT) == [segment.path.name], "no partial index may be left"
    assert read_all(Segment.open_sealed(segment.path, fs)) == written


@pytest.mark.parametrize("failure", [Failure.ENOSPC, Failure.SHORT_WRITE, Failure.EIO])
def test_the_next_append_overwrites_the_rest_of_a_failed_one(fs, failure):
    segment = create(fs)
    written = fill(segment, 2)
    before = segment.length, segment.next_offset
    fs.fail(1, failure, kinds={"pwrite"})
    with pytest.raises(OSError, match=r"space|error"):
        append(segment, [b"a long payload that is not going to be in the file"])
    assert (segment.length, segment.next_offset) == before
    append(segment, [b"x"])
    segment.seal()
    assert segment.file_size() == segment.length
    assert read_all(Segment.open_sealed(segment.path, fs)) == written | {BASE + 3: b"x"}


def test_sealing_removes_the_rest_of_a_failed_append(fs):
    segment = create(fs)
    written = fill(segment, 2)
    fs.fail(1, Failure.SHORT_WRITE, kinds={"pwrite"})
    with pytest.raises(OSError, match="space"):
        append(segment, [b"x" * 300])
    assert segment.file_size() > segment.length
    segment.seal()
    sealed = Segment.open_sealed(segment.path, fs)
    assert not scan(sealed.walk()).damaged
    assert read_all(sealed) == written


def test_a_failed_sync_does_not_change_the_durable_length(fs):
    segment = create(fs)
    fill(segment, 1)
    fs.fail(1, Failure.EIO, kinds={"fdatasync"})
    with pytest.raises(OSError, match="Input/output"):
        segment.sync()
    assert segment.durable_length == SEGMENT_HEADER_BYTES


def test_an_unsynced_file_stays_open(fs):
    one, two = create(fs), create(fs, base_offset=5000)
    append(one, [b"a"])
    append(two, [b"b"])
    assert fs.open_descriptors() == 2
    one.sync()
    two.mark_durable()
    assert fs.open_descriptors() == 0
    append(one, [b"c"])
    assert fs.open_descriptors() == 1
    one.close()
    two.close()
    assert fs.open_descriptors() == 0


def test_delete_removes_the_segment_and_its_index(fs):
    segment = create(fs)
    fill(segment, 1)
    segment.seal()
    other = create(fs, base_offset=2000)
    fill(other, 1)
    segment.delete()
    other.delete()
    assert fs.listdir(ROOT) == []
    assert fs.open_descriptors() == 0


# Reading.


@pytest.mark.slow
@settings(max_examples=scaled(60), deadline=None)
@given(
    st.lists(
        st.tuples(st.integers(1, 5), st.integers(0, 3), st.integers(0, 2000), st.integers(0, 4)),
        min_size=1,
        max_size=25,
    ),
    st.sampled_from([CODEC_NONE, CODEC_ZSTD]),
    st.sampled_from(["active", "sealed", "without index"]),
)
def test_every_record_is_found_by_offset_by_time_and_backwards(drawn, codec, state):
    fs = SimulatedFileSystem()
    segment = create(fs)
    records = []
    now = 10_000
    for count, hole, length, since in drawn:
        base_offset = segment.next_offset + hole
        now += since
        records += [(base_offset + i, now + i, b"%d" % i * length) for i in range(count)]
        append(segment, [b"%d" % i * length for i in range(count)], now=now, base_offset=base_offset, codec=codec)
        now += count - 1
    if state != "active":
        segment.seal()
        if state == "without index":
            fs.unlink(segment.path.with_suffix(INDEX_SUFFIX))
        segment = Segment.open_sealed(segment.path, fs)
    for offset in range(BASE - 1, records[-1][0] + 2):
        following = [record for record in records if record[0] >= offset]
        batch = segment.read_at(offset)
        assert (batch is None) == (not following)
        if batch is not None:
            first = next(record for record in batch.records() if record[0] >= offset)
            assert (first[0], first[2], first[5]) == following[0]
        before = [record for record in records if record[0] < offset]
        batch = segment.read_before(offset)
        assert (batch is None) == (not before)
        if batch is not None:
            last = [record for record in batch.records() if record[0] < offset][-1]
            assert (last[0], last[2], last[5]) == before[-1]
    for timestamp_ms in range(9_999, now + 2):
        expected = next((offset for offset, at, _ in records if at >= timestamp_ms), None)
        assert segment.offset_at(timestamp_ms) == expected


def test_an_empty_segment_can_be_read(fs):
    segment = create(fs)
    assert segment.read_at(BASE) is None
    assert segment.read_before(BASE + 1) is None
    assert segment.offset_at(0) is None
    segment.seal()
    sealed = Segment.open_sealed(segment.path, fs)
    assert sealed.read_at(BASE) is None
    assert (sealed.length, sealed.next_offset) == (SEGMENT_HEADER_BYTES, BASE)
    assert not scan(sealed.walk()).damaged


def test_opening_a_sealed_segment_reads_only_its_index(fs):
    segment = create(fs)
    written = fill(segment, 5)
    segment.seal()
    segment.close()
    sealed = Segment.open_sealed(segment.path, fs)
    assert fs.open_descriptors() == 0
    assert (sealed.base_offset, sealed.sealed) == (BASE, True)
    assert index_content(sealed.index) == index_content(segment.index)
    assert (sealed.length, sealed.next_offset) == (segment.length, segment.next_offset)
    assert read_all(sealed) == written


def test_an_active_segment_continues_after_reopening(fs):
    segment = create(fs)
    written = fill(segment, 5)
    segment.sync()
    again = Segment.open_active(segment.path, fs, segment.durable_length, segment.next_offset)
    assert again.length == again.durable_length == segment.length
    more = fill(again, 3)
    assert again.index.records == 9 + 6
    assert read_all(again) == written | more


def test_a_bad_sector_is_an_error_for_its_readers_but_not_damage():
    fs = SimulatedFileSystem()
    segment = create(fs)
    written = {}
    for number in range(120):
        written[segment.next_offset] = b"%d" % number * 300
        append(segment, [written[segment.next_offset]])
    segment.seal()
    for start in (4096, 8192, 40_960):
        fs.make_unreadable(segment.path, start, start + 4096)
        again = Segment.open_sealed(segment.path, fs)
        refused = []
        for offset, payload in written.items():
            try:
                assert again.read_at(offset).record_at(offset)[5] == payload
            except OSError:
                refused.append(offset)
        assert 4 <= len(refused) <= 20
        assert refused == list(range(refused[0], refused[-1] + 1))
        fs.end_wear()
        assert read_all(again) == written
        assert not scan(again.walk()).damaged


@pytest.mark.slow
def test_a_segment_can_be_read_while_it_is_written(tmp_path):
    fs = FileSystem()
    segment = create(fs, root=tmp_path)
    faults = []
    done = threading.Event()

    def read():
        rng = random.Random(1)
        while not done.is_set():
            end = segment.next_offset
            if end == BASE:
                continue
            offset = rng.randrange(BASE, end)
            batch = segment.read_at(offset)
            if batch is None or batch.record_at(offset)[0] != offset:
                faults.append((offset, batch))

    threads = [threading.Thread(target=read) for _ in range(2)]
    for thread in threads:
        thread.start()
    written = fill(segment, 400, codec=CODEC_ZSTD)
    segment.seal()
    done.set()
    for thread in threads:
        thread.join()
    assert faults == []
    assert read_all(Segment.open_sealed(segment.path, fs)) == written


# Torn writes: a segment of 6 frames, cut at every byte, with four kinds of bytes behind the cut.


def six_frames() -> tuple[bytes, list[tuple[int, int, dict[int, bytes]]]]:
    """Return a segment's bytes and, for each number of complete frames, (length, next offset, payload by offset)."""
    fs = SimulatedFileSystem()
    segment = create(fs)
    states = [(segment.length, segment.next_offset, {})]
    for number in range(6):
        payloads = [b"%d" % number * (i * 7) for i in range(number % 3 + 1)]
        written = states[-1][2] | dict(enumerate(payloads, segment.next_offset))
        append(segment, payloads, codec=number % 2)
        states.append((segment.length, segment.next_offset, written))
    return fs.content(segment.path), states


def behind_the_tear(kind: str, content: bytes, length: int, rng: random.Random) -> bytes:
    missing = len(content) - length
    if kind == "zeros":
        return bytes(missing)
    if kind == "random":
        return rng.randbytes(missing)
    if kind == "stale":  # older frames of the same segment, from an arbitrary byte on
        return content[SEGMENT_HEADER_BYTES:][:missing]
    if kind == "misaligned":
        return content[SEGMENT_HEADER_BYTES + 1 :][:missing]
    return b""


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["nothing", "zeros", "random", "stale", "misaligned"])
def test_bytes_above_the_durable_length_are_ignored_and_overwritten(kind):
    content, states = six_frames()
    rng = random.Random(7)
    for length in range(SEGMENT_HEADER_BYTES, len(content)):
        torn = content[:length] + behind_the_tear(kind, content, length, rng)
        durable_length, next_offset, written = [state for state in states if state[0] <= length][-1]
        path, fs = reopened(torn)
        segment = Segment.open_active(path, fs, durable_length, next_offset)
        assert read_all(segment) == written
        append(segment, [b"after"])
        segment.seal()
        sealed = Segment.open_sealed(path, fs)
        assert read_all(sealed) == written | {next_offset: b"after"}
        assert not scan(sealed.walk()).damaged


def test_a_torn_segment_header_is_reported():
    content, _ = six_frames()
    for length in range(SEGMENT_HEADER_BYTES):
        for torn in (content[:length], content[:length] + bytes(200)):
            if length >= 60 and torn[:64] == content[:64]:
                continue
            path, fs = reopened(torn)
            with pytest.raises(CorruptionError, match="segment header"):
                Segment.open_sealed(path, fs).walk()


def test_a_power_cut_keeps_synced_frames():
    fs = SimulatedFileSystem()
    rng = random.Random(3)
    states = []

    def cut(_operation):
        states.extend(
            (segment.durable_length, dict(synced), dict(written), after)
            for _, after in fs.crash_states(rng, samples=2, single=3)
        )

    segment = create(fs)
    segment.sync()
    synced: dict[int, bytes] = {}
    written: dict[int, bytes] = {}
    fs.on_operation = cut
    for round_ in range(4):
        for _ in range(3):
            payloads = [rng.randbytes(rng.randrange(900)) for _ in range(2)]
            written |= dict(enumerate(payloads, segment.next_offset))
            append(segment, payloads)
        if round_ < 3:
            segment.sync()
            synced |= written
    segment.seal()
    assert len(states) > 150
    for durable_length, promised, sent, after in states:
        found = read_all(Segment.open_active(segment.path, after, durable_length, 1 << 20))
        assert promised.items() <= found.items() <= sent.items()
        assert sorted(found) == list(range(BASE, BASE + len(found)))


# Damage: every byte of a small segment and of its index is changed, in turn a little and a lot.


def sealed_segment() -> tuple[bytes, bytes, dict[int, bytes]]:
    fs = SimulatedFileSystem()
    segment = create(fs)
    written = fill(segment, 3, codec=CODEC_NONE) | fill(segment, 1, codec=CODEC_ZSTD) | fill(segment, 2)
    segment.seal()
    return fs.content(segment.path), fs.content(segment.path.with_suffix(INDEX_SUFFIX)), written


def flips(data: bytes):
    for at, mask in zip(range(len(data)), itertools.cycle((0x01, 0xFF))):
        yield data[:at] + bytes([data[at] ^ mask]) + data[at + 1 :]


@pytest.mark.slow
@pytest.mark.parametrize("with_index", [True, False])
def test_a_damaged_byte_of_a_segment_loses_one_frame_and_is_reported(with_index):
    content, index, written = sealed_segment()
    for damaged in flips(content):
        path, fs = reopened(damaged, index if with_index else None)
        segment = Segment.open_sealed(path, fs)
        found = read_all(segment)
        assert found.items() <= written.items()
        lost = written.keys() - found.keys()
        result = scan(segment.walk())
        assert (damaged[SEGMENT_HEADER_BYTES:] == content[SEGMENT_HEADER_BYTES:]) == (not result.damaged) == (not lost)
        reported = {
            offset
            for gap in result.damaged
            for offset in range(gap.from_offset, min(gap.to_offset, BASE + len(written)))
        }
        assert reported == lost
        assert len(lost) <= 3
        for offset in lost:
            with pytest.raises(CorruptionError):
                segment.read_at(offset)
            with pytest.raises(CorruptionError):
                segment.read_before(offset + 1)


@pytest.mark.slow
def test_a_damaged_byte_of_an_index_loses_nothing():
    content, index, written = sealed_segment()
    for damaged in flips(index):
        path, fs = reopened(content, damaged)
        segment = Segment.open_sealed(path, fs)
        assert read_all(segment) == written
        assert segment.damaged == []


@pytest.mark.parametrize("kind", ["empty", "other segment", "older"])
def test_an_index_of_another_segment_is_not_used(kind):
    content, index, written = sealed_segment()
    if kind == "empty":
        index = b""
    elif kind == "other segment":
        other = create(SimulatedFileSystem(), salt=77)
        append(other, [b"x" * (len(content) - SEGMENT_HEADER_BYTES - FRAME_HEADER_BYTES - 15)])
        assert other.length == len(content)
        index = other.index.encode(other.header.encode())
    else:
        path, fs = reopened(content[:-100])
        shorter = Segment.open_sealed(path, fs)
        index = shorter.index.encode(shorter.header.encode())
    path, fs = reopened(content, index)
    segment = Segment.open_sealed(path, fs)
    assert read_all(segment) == written
    assert segment.index.records == len(written)


def test_damage_found_while_an_index_is_rebuilt_is_reported():
    content, _, written = sealed_segment()
    start = SEGMENT_HEADER_BYTES
    damaged = content[:start] + b"\0" + content[start + 1 :]
    path, fs = reopened(damaged)
    segment = Segment.open_sealed(path, fs)
    assert len(segment.index) == 1
    (lost,) = segment.damaged
    assert (lost.position, lost.from_offset, lost.to_offset) == (start, BASE, BASE + 1)
    assert "magic 00fe" in lost.reason
    assert read_all(segment) == {offset: written[offset] for offset in written if offset != BASE}


def test_a_frame_that_is_intact_at_the_second_read_is_not_damaged(fs):
    segment = create(fs)
    fill(segment, 3)
    with pytest.raises(OSError, match="valid in the next"):
        segment.damage_at(SEGMENT_HEADER_BYTES)


@pytest.mark.parametrize(
    ("damaged", "asked", "lost", "found"),
    [
        ([0], BASE + 3, [(BASE, BASE + 10)], BASE + 10),  # the header would say where the frame ended
        ([0, 2], BASE + 12, [(BASE + 12, BASE + 14)], BASE + 14),  # frames that share an index entry
        ([2, 3], BASE + 12, [(BASE + 12, BASE + 16)], None),
    ],
)
def test_damage_loses_only_the_damaged_frames(damaged, asked, lost, found):
    content, _, _ = sealed_segment()
    path, fs = reopened(content[:SEGMENT_HEADER_BYTES])
    segment = Segment.open_active(path, fs, SEGMENT_HEADER_BYTES, BASE)
    positions = [
        append(segment, [b"first", b"second"], base_offset=base) for base in (BASE, BASE + 10, BASE + 12, BASE + 14)
    ]
    segment.seal()
    data = bytearray(fs.content(path))
    for frame in damaged:
        data[positions[frame] + 10] ^= 1
    fs.overwrite(path, bytes(data))
    sealed = Segment.open_sealed(path, fs)
    loaded = load_at([sealed], asked, BASE + 16)
    assert [(item.from_offset, item.to_offset) for item in loaded.lost] == lost
    assert found == (None if loaded.batch is None else loaded.batch.base_offset)


def test_a_segment_with_the_wrong_name_is_refused():
    content, _, _ = sealed_segment()
    path, fs = reopened(content, base_offset=BASE + 1)
    with pytest.raises(CorruptionError, match="base offset 1000, but 1001 in the file name"):
        Segment.open_sealed(path, fs).walk()


def test_a_segment_of_a_newer_format_is_refused_as_such(monkeypatch):
    path, fs = reopened(sealed_segment()[0])
    monkeypatch.setattr("highway.storage.segment.format.FORMAT_VERSION", 1)
    with pytest.raises(DataDirectoryError, match="segment format 2"):
        Segment.open_sealed(path, fs).walk()


# Payloads that look like frames.


def test_a_payload_that_looks_like_a_frame_is_not_read_behind_damage():
    """Its offsets and epoch are correct. Only the salt in the checksum prevents that it is taken for the next frame."""
    fs = SimulatedFileSystem()
    segment = create(fs)
    forgery = RecordBatch(BASE + 1, 1, 1, 1, encode_records([(b"t", 1, 0, b"", b"forged")]))
    for guess in (0, 1, SALT ^ 1, 0xFFFF_FFFF):
        payload = b"".join(encode_frame(forgery, 1, guess, CODEC_NONE)[1:]) * 3
        append(segment, [payload, payload])
    append(segment, [b"good"])
    last = segment.next_offset - 1
    content = bytearray(fs.content(segment.path))
    for entry in range(4):
        content[segment_position(bytes(content), entry)] ^= 0xFF
    path, fs = reopened(bytes(content))
    damaged = Segment.open_sealed(path, fs)
    assert read_all(damaged) == {last: b"good"}
    # With the correct salt, it is a valid frame.
    assert scan(damaged.walk()).damaged


def segment_position(content: bytes, number: int) -> int:
    """Return the position of a frame in a segment whose later frames are intact."""
    position = SEGMENT_HEADER_BYTES
    for _ in range(number):
        position += FRAME_HEADER_BYTES + int.from_bytes(content[position + 19 : position + 23], "big")
    return position


def test_a_payload_with_the_right_salt_would_be_read_as_a_frame():
    """This proves that the test above depends on nothing but the salt."""
    fs = SimulatedFileSystem()
    segment = create(fs)
    batch = RecordBatch(BASE + 1, 1, 1, 1, encode_records([(b"t", 1, 0, b"", b"forged")]))
    forgery = b"".join(encode_frame(batch, 1, SALT, CODEC_NONE)[1:])
    append(segment, [forgery, forgery])
    content = bytearray(fs.content(segment.path))
    content[SEGMENT_HEADER_BYTES] ^= 0xFF
    path, fs = reopened(bytes(content))
    assert read_all(Segment.open_sealed(path, fs)) == {BASE + 1: b"forged"}


@pytest.mark.parametrize(
    "payload",
    [
        b"\xca\xfe" * 3000,
        (b"\xca\xfe\x20" + b"\x7f" * 48) * 100,
        (b"\xca\xfe\x00\x00\x00\x00\x01" + bytes(8) + b"\x0f\xff\xff\xff" * 2 + bytes(4)) * 200,  # an earlier version
        b"\xca" * 2000,
    ],
)
def test_payloads_full_of_frame_magic_are_not_read_behind_damage(payload):
    fs = SimulatedFileSystem()
    segment = create(fs)
    append(segment, [payload])
    append(segment, [b"good"])
    content = bytearray(fs.content(segment.path))
    content[SEGMENT_HEADER_BYTES + 2] ^= 0x01
    path, fs = reopened(bytes(content))
    damaged = Segment.open_sealed(path, fs)
    assert read_all(damaged) == {BASE + 1: b"good"}
    result = scan(damaged.walk())
    assert [(gap.from_offset, gap.to_offset) for gap in result.damaged] == [(BASE, BASE + 1)]
