import pytest
from hypothesis import given, strategies as st

from highway.errors import CorruptionError
from highway.storage.segment.format import HEADER_COPY_BYTES, SEGMENT_HEADER_BYTES, FrameHeader, SegmentHeader
from highway.storage.segment.index import INDEX_INTERVAL_BYTES, INDEX_INTERVAL_RECORDS, SparseIndex
from highway.storage.segment.postings import TopicPostings
from tests.harness.records import entries_with, index_content

HEADER = SegmentHeader(bytes(16), 0, 0, 0, 1).encode()[:HEADER_COPY_BYTES]


def header(count, base_offset, length, min_ms, max_ms) -> FrameHeader:
    return FrameHeader(0, count, base_offset, length * 3, length - 51, 1, min_ms, max_ms, 51)


frames = st.lists(
    st.tuples(
        st.integers(1, 600),  # records
        st.integers(0, 5),  # unused offsets before the frame
        st.sampled_from([65, 300, 1000, 2500, 5000]),  # length
        st.integers(-3, 20),  # time since the previous frame
    ),
    max_size=40,
)


def build(drawn) -> tuple[SparseIndex, list[tuple[FrameHeader, int]]]:
    index = SparseIndex()
    added = []
    offset, position, now = 0, SEGMENT_HEADER_BYTES, 1000
    for count, hole, length, since in drawn:
        offset += hole
        now += since
        added.append((header(count, offset, length, now, now + 2), position))
        index.add(*added[-1])
        offset += count
        position += length
    return index, added


@pytest.mark.slow
@given(frames, st.integers(-1, 5000))
def test_an_offset_is_located_in_the_entry_of_its_frame(drawn, offset):
    index, added = build(drawn)
    holding = [position for frame, position in added if frame.base_offset <= offset < frame.end_offset]
    entry = index.locate(offset)
    if holding:
        start, end = index.region(entry)
        assert start <= holding[0] < end
        assert index.locate_position(holding[0]) == entry


@pytest.mark.slow
@given(frames, st.integers(900, 2000))
def test_a_time_is_located_in_the_entry_of_the_first_frame_that_reaches_it(drawn, timestamp_ms):
    index, added = build(drawn)
    reaching = [position for frame, position in added if frame.max_ms >= timestamp_ms]
    entry = index.locate_time(timestamp_ms)
    if reaching:
        start, end = index.region(entry)
        assert start <= reaching[0] < end
    else:
        assert entry == len(index)


@pytest.mark.slow
@given(frames)
def test_entries_cover_all_frames_and_are_small(drawn):
    index, added = build(drawn)
    regions = [index.region(entry) for entry in range(len(index))]
    assert [start for start, _ in regions[1:]] == [end for _, end in regions[:-1]]
    for start, end in regions:
        inside = [frame for frame, position in added if start <= position < end]
        assert len(inside) == 1 or end - start <= INDEX_INTERVAL_BYTES
        assert len(inside) == 1 or sum(frame.record_count for frame in inside) <= INDEX_INTERVAL_RECORDS
    assert index.frames == len(added)
    assert index.records == sum(frame.record_count for frame, _ in added)
    assert index.raw_bytes == sum(frame.uncompressed_length for frame, _ in added)
    assert list(index._max_ms) == sorted(index._max_ms)


@pytest.mark.slow
@given(frames)
def test_an_index_can_be_encoded_and_decoded(drawn):
    index, _ = build(drawn)
    data = index.encode(HEADER)
    decoded = SparseIndex.decode(data, "p")
    assert (index_content(decoded[1]), decoded[0]) == (index_content(index), HEADER)


def test_frames_can_be_added_to_an_index_that_was_read_back():
    index, _ = build([(5, 0, 65, 1)] * 3)
    restored = SparseIndex.decode(index.encode(HEADER), "p")[1]
    restored.add(header(1, 15, 65, 2000, 2000), index.end_position)
    assert restored.locate(15) == len(restored) - 1
    assert restored.records == 16


@pytest.mark.slow
@given(frames)
def test_the_topics_of_a_frame_are_added_to_its_entry(drawn):
    index, added = build(drawn)
    with_topics = SparseIndex()
    with_topics.topics = TopicPostings()
    for number, (frame, position) in enumerate(added):
        with_topics.add(frame, position, {b"odd" if number % 2 else b"even"})
    for remainder, topic in enumerate((b"even", b"odd")):
        holding = {index.locate_position(position) for _, position in added[remainder::2]}
        assert set(entries_with(with_topics.topics, [topic])) == holding
    data = with_topics.encode(HEADER)
    copy, stored = SparseIndex.load(lambda length, position: data[position : position + length], len(data), "p")
    assert index_content(stored) == index_content(with_topics)
    assert copy == HEADER
    for topic in (b"even", b"odd", b"none"):
        assert entries_with(stored.topics, [topic]) == entries_with(with_topics.topics, [topic])
    assert index_content(SparseIndex.decode(data, "p")[1]) == index_content(with_topics)


def test_every_damaged_byte_is_noticed_when_only_parts_of_an_index_are_read():
    index = SparseIndex()
    index.topics = TopicPostings()
    for number in range(40):
        index.add(header(5, number * 5, 5000, 1000, 1000), 64 + number * 5000, {b"t/%d" % (number % 7)})
    good = index.encode(HEADER)
    expected = [(n % 7, m) for n in range(7) for m in range(n, 40, 7)]
    refused = without = 0
    for at in range(len(good) - 4):  # the last checksum covers the whole file and is not read here
        bad = bytearray(good)
        bad[at] ^= 0x11
        data = bytes(bad)
        try:
            copy, found = SparseIndex.load(
                lambda length, position, data=data: data[position : position + length], len(data), "p"
            )
            assert (index_content(found), copy) == (index_content(index), HEADER)
            if found.topics is None:
                without += 1
                continue
            got = [(n, m) for n in range(7) for m in entries_with(found.topics, [b"t/%d" % n])]
        except CorruptionError:
            refused += 1
        else:
            assert got == expected, at
    assert refused + without > len(good) - 20, "only damage to unread bytes may go unnoticed"


def test_every_damaged_byte_of_an_index_file_is_noticed():
    index, _ = build([(5, 0, 5000, 1)] * 3)
    good = index.encode(HEADER)
    for at in range(len(good)):
        for flip in (0x01, 0x10, 0x80, 0xFF):
            bad = bytearray(good)
            bad[at] ^= flip
            with pytest.raises(CorruptionError):
                SparseIndex.decode(bytes(bad), "p")
    for length in range(len(good)):
        with pytest.raises(CorruptionError):
            SparseIndex.decode(good[:length], "p")
