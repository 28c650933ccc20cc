import contextlib
import struct
from dataclasses import replace

import pytest
import zstandard
from crc32c import crc32c
from hypothesis import given, strategies as st

from highway.errors import CorruptionError, DataDirectoryError
from highway.storage.segment.format import (
    CODEC_NONE,
    CODEC_ZSTD,
    FRAME_FIXED_BYTES,
    FRAME_HEADER_BYTES,
    MAX_FRAME_BYTES,
    MAX_FRAME_HEADER_BYTES,
    SEGMENT_HEADER_BYTES,
    FrameHeader,
    SegmentHeader,
    encode_frame,
    parse_frame_header,
    unpack_payload,
)
from highway.storage.segment.records import RecordBatch, SparseBatch
from tests.harness.records import encode_records

SALT = 0xC0FFEE01
HEADER = SegmentHeader(bytes(range(16)), 1000, 1_790_000_000_000, 3, SALT)
DATA = encode_records([(b"highway/A1/telemetry", 1, 0, b"", b"payload %d" % i) for i in range(20)])


def frame(data=DATA, count=20, salt=SALT, codec=CODEC_ZSTD) -> bytes:
    return b"".join(encode_frame(RecordBatch(1000, count, 5, 9, data), 3, salt, codec)[1:])


def forged(  # a frame with valid checksums but arbitrary fields
    *,
    flags=0x20,
    count=1,
    base_offset=0,
    uncompressed=None,
    payload=b"x" * 20,
    compressed=None,
    salt=SALT,
    times=(1, 1),
) -> bytes:
    uncompressed = len(payload) if uncompressed is None else uncompressed
    compressed = len(payload) if compressed is None else compressed
    fixed = struct.pack(">2sBiqII", b"\xca\xfe", flags, count, base_offset, uncompressed, compressed)
    extension = struct.pack(">Iqq", 0, *times)
    extension += struct.pack(">I", crc32c(extension, crc32c(fixed, salt)))
    if not flags & 0x20:
        extension = b""
    crc = crc32c(payload, crc32c(extension, crc32c(fixed[2:], salt)))
    return fixed + struct.pack(">I", crc) + extension + payload


def decode_frame(data: bytes, salt: int) -> tuple[FrameHeader, bytes]:
    """Return the header and the records of the frame at the start of `data`."""
    header = parse_frame_header(data, salt)
    payload = data[header.length : header.frame_length]
    return header, unpack_payload(header, data[: header.length], payload, salt)


# The segment header.


@pytest.mark.slow
@given(
    st.builds(
        SegmentHeader,
        st.binary(min_size=16, max_size=16),
        st.integers(0, (1 << 63) - 1),
        st.integers(-(1 << 63), (1 << 63) - 1),
        st.integers(0, 0xFFFF_FFFF),
        st.integers(0, 0xFFFF_FFFF),
    )
)
def test_a_segment_header_can_be_encoded_and_decoded(header):
    data = header.encode()
    assert len(data) == SEGMENT_HEADER_BYTES
    assert SegmentHeader.decode(data, "p") == header


@pytest.mark.parametrize(("version", "length"), [(1, 64), (2, 128)])
def test_the_layout_of_a_segment_header_is_fixed(version, length):
    data = replace(HEADER, version=version).encode()
    copy = bytes.fromhex(
        "8948 5759 4c4f 470a"
        f"000{version}"
        f"{length:04x}"
        "00000000"
        "000102030405060708090a0b0c0d0e0f"
        "00000000000003e8"
        "000001a0c4506c00"
        "00000003"
        "c0ffee01"
        "00000000"
    )
    assert data == (copy + struct.pack(">I", crc32c(copy))) * (length // 64)
    assert SegmentHeader.decode(data + b"a frame", "p") == replace(HEADER, version=version)


def test_a_damaged_copy_of_a_segment_header_costs_nothing():
    good = HEADER.encode()
    for at in range(SEGMENT_HEADER_BYTES):
        for flip in (0x01, 0x80, 0xFF):
            bad = bytearray(good)
            bad[at] ^= flip
            assert SegmentHeader.decode(bytes(bad), "p") == HEADER
            bad[(at + 64) % 128] ^= flip
            with pytest.raises(CorruptionError):
                SegmentHeader.decode(bytes(bad), "p")


@pytest.mark.parametrize("length", [0, 1, 8, 63])
def test_a_short_segment_header_is_refused(length):
    with pytest.raises(CorruptionError, match="p: at byte 0: the segment header is damaged"):
        SegmentHeader.decode(HEADER.encode()[:length], "p")


@pytest.mark.parametrize(("at", "value"), [(8, b"\x00\x03"), (8, b"\x00\x00"), (10, b"\x00\x40"), (12, b"\x80\0\0\0")])
def test_a_segment_header_of_another_format_is_reported_as_such(at, value):
    data = bytearray(HEADER.encode()[:64])
    data[at : at + len(value)] = value
    data[60:] = struct.pack(">I", crc32c(bytes(data[:60])))
    with pytest.raises(DataDirectoryError, match="this version reads formats up to 2"):
        SegmentHeader.decode(bytes(data), "p")


def test_a_base_offset_above_the_maximum_is_refused():
    with pytest.raises(CorruptionError, match="out of range"):
        SegmentHeader.decode(SegmentHeader(bytes(16), 1 << 63, 0, 0, 1).encode(), "p")


# Frames.


@pytest.mark.slow
@given(
    st.binary(min_size=14, max_size=2000),
    st.sampled_from([CODEC_NONE, CODEC_ZSTD]),
    st.integers(0, 1 << 62),
    st.integers(0, 0xFFFF_FFFF),
    st.integers(0, 1 << 45),
    st.binary(max_size=10),
)
def test_a_frame_can_be_encoded_and_decoded(data, codec, base_offset, salt, min_ms, behind):
    written, head, payload = encode_frame(RecordBatch(base_offset, 1, min_ms, min_ms + 1, data), salt, salt, codec)
    header, decoded = decode_frame(head + payload + behind, salt)
    assert decoded == data
    assert len(head) == FRAME_HEADER_BYTES == header.length
    assert header.frame_length == len(head) + len(payload)
    assert (header.base_offset, header.end_offset, header.epoch) == (base_offset, base_offset + 1, salt)
    assert (header.min_ms, header.max_ms) == (min_ms, min_ms + 1)
    assert header == written


def test_the_layout_of_a_frame_is_fixed():
    data = b"R" * 14
    assert frame(data, count=1, codec=CODEC_NONE)[:23] == bytes.fromhex(
        "cafe200000000100000000000003e80000000e0000000e"
    )
    assert frame(data, count=1, codec=CODEC_NONE)[27:47] == bytes.fromhex("0000000300000000000000050000000000000009")
    assert frame(data, count=1, codec=CODEC_NONE)[51:] == data


def test_data_that_compression_does_not_shrink_is_stored_uncompressed():
    data = bytes(range(256))
    header, decoded = decode_frame(frame(data, count=1), SALT)
    assert header.codec == CODEC_NONE
    assert decoded == data
    assert decode_frame(frame(), SALT)[0].codec == CODEC_ZSTD


def test_every_damaged_byte_of_a_frame_is_noticed():
    for codec in (CODEC_NONE, CODEC_ZSTD):
        good = frame(codec=codec)
        for at in range(len(good)):
            for flip in (0x01, 0x20, 0x80, 0xFF):
                bad = bytearray(good)
                bad[at] ^= flip
                with pytest.raises(CorruptionError):
                    decode_frame(bytes(bad), SALT)


def test_a_truncated_frame_is_refused():
    good = frame()
    for length in range(len(good)):
        with pytest.raises(CorruptionError):
            decode_frame(good[:length], SALT)


def test_a_frame_of_another_segment_is_refused():
    with pytest.raises(CorruptionError, match="checksum"):
        decode_frame(frame(), SALT + 1)
    with pytest.raises(CorruptionError, match="checksum"):
        decode_frame(frame(), 0)


def test_zeros_are_not_a_frame():
    with pytest.raises(CorruptionError, match="magic 0000, expected cafe"):
        decode_frame(bytes(4096), SALT)
    with pytest.raises(CorruptionError, match="magic 0000, expected cafe"):
        decode_frame(bytes(4096), 0)


def test_a_frame_of_an_earlier_version_can_be_read():
    data = forged(flags=0)
    header, payload = decode_frame(data + b"behind", SALT)
    assert (header.length, header.epoch, header.min_ms, header.max_ms) == (FRAME_FIXED_BYTES, 0, 0, 0)
    assert payload == b"x" * 20
    assert not header.extended
    with pytest.raises(CorruptionError, match="frame checksum"):
        decode_frame(data[:-1] + b"y", SALT)


@pytest.mark.parametrize("bit", [0x08, 0x10, 0x80])
def test_a_frame_with_an_unknown_flag_is_refused(bit):
    with pytest.raises(CorruptionError, match="unknown codec or bit"):
        decode_frame(forged(flags=0x20 | bit), SALT)


# Frames with sparse offsets.


TWO = bytes(8) + encode_records([(b"t", 1, 0, b"", b"1"), (b"t", 1, 0, b"", b"2")])


def sparse(data=TWO, count=2, end_offset=1010, codec=CODEC_ZSTD) -> bytes:
    return b"".join(encode_frame(SparseBatch(1000, end_offset, count, 5, 9, data), 3, SALT, codec)[1:])


@pytest.mark.parametrize("codec", [CODEC_NONE, CODEC_ZSTD])
def test_a_frame_with_sparse_offsets_can_be_encoded_and_decoded(codec):
    data = bytes(80) + DATA
    header, payload = decode_frame(sparse(data, 20, 5000, codec=codec) + b"behind", SALT)
    assert header.length == MAX_FRAME_HEADER_BYTES == FRAME_HEADER_BYTES + 8
    assert (header.sparse, header.extended, header.codec) == (True, True, codec)
    assert (header.base_offset, header.end_offset, header.record_count) == (1000, 5000, 20)
    assert payload == data
    assert not parse_frame_header(frame(), SALT).sparse


def test_a_frame_can_mark_a_range_of_offsets_as_empty():
    data = sparse(b"", 0, 1001)
    assert len(data) == MAX_FRAME_HEADER_BYTES
    header, payload = decode_frame(data, SALT)
    assert (header.record_count, header.end_offset, payload) == (0, 1001, b"")


def test_every_damaged_byte_of_a_sparse_frame_is_noticed():
    good = sparse()
    for at in range(len(good)):
        for flip in (0x01, 0x40, 0xFF):
            bad = bytearray(good)
            bad[at] ^= flip
            with pytest.raises(CorruptionError):
                decode_frame(bytes(bad), SALT)
            if at < MAX_FRAME_HEADER_BYTES and not 23 <= at < 27:
                with pytest.raises(CorruptionError):
                    parse_frame_header(bytes(bad[:MAX_FRAME_HEADER_BYTES]), SALT)
    for length in range(len(good)):
        with pytest.raises(CorruptionError):
            decode_frame(good[:length], SALT)


@pytest.mark.parametrize(
    ("count", "end_offset"), [(2, 1001), (2, 1000), (0, 1000), (0, 999), (2, (1 << 63) - 1), (3, 1010), (-1, 1010)]
)
def test_a_sparse_frame_with_impossible_offsets_is_refused(count, end_offset):
    if end_offset == (1 << 63) - 1:
        assert parse_frame_header(sparse(end_offset=end_offset), SALT).end_offset == end_offset
        return
    with pytest.raises(CorruptionError, match="frame header: "):
        parse_frame_header(sparse(count=count, end_offset=end_offset), SALT)


def test_sparse_offsets_need_the_extended_header():
    with pytest.raises(CorruptionError, match="without extension"):
        decode_frame(forged(flags=0x40), SALT)


@pytest.mark.parametrize("codec", range(2, 8))
def test_a_frame_with_an_unknown_codec_is_refused(codec):
    with pytest.raises(CorruptionError, match="unknown codec or bit"):
        decode_frame(forged(flags=0x20 | codec), SALT)


@pytest.mark.parametrize(
    "values",
    [
        {"uncompressed": MAX_FRAME_BYTES + 1, "compressed": MAX_FRAME_BYTES + 1},
        {"uncompressed": 0xFFFF_FFFF, "compressed": 0xFFFF_FFFF},
        {"flags": 0x21, "uncompressed": 0xFFFF_FFFF},
        {"flags": 0x21, "uncompressed": 19},  # larger after its compression
        {"uncompressed": 21},  # uncompressed, but with another length
        {"count": 0},
        {"count": -1},
        {"count": 2},  # 20 bytes are too few for two records
        {"count": 0x7FFF_FFFF},
        {"base_offset": -1},
        {"base_offset": (1 << 63) - 1},
        {"times": (2, 1)},
        {"flags": 0, "uncompressed": 0xFFFF_FFFF, "compressed": 0xFFFF_FFFF},
        {"flags": 0, "count": 0},
    ],
)
def test_a_frame_header_with_impossible_values_is_refused(values):
    with pytest.raises(CorruptionError, match="frame header: "):
        parse_frame_header(forged(**values), SALT)


def test_a_zstd_bomb_is_refused_before_it_is_decompressed():
    bomb = zstandard.ZstdCompressor().compress(bytes(64 * 1024 * 1024))
    assert len(bomb) < 10_000
    with pytest.raises(CorruptionError, match="zstd announces 67108864 B, the frame's header 20000"):
        decode_frame(forged(flags=0x21, payload=bomb, uncompressed=20_000), SALT)


def test_zstd_data_without_its_size_is_refused():
    compressor = zstandard.ZstdCompressor(write_content_size=False)
    with pytest.raises(CorruptionError, match="zstd announces"):
        decode_frame(forged(flags=0x21, payload=compressor.compress(bytes(1000)), uncompressed=1000), SALT)


def test_bytes_behind_zstd_data_are_refused():
    payload = zstandard.ZstdCompressor().compress(bytes(1000)) + b"behind"
    with pytest.raises(CorruptionError, match="zstd"):
        decode_frame(forged(flags=0x21, payload=payload, uncompressed=1000), SALT)


def test_invalid_zstd_data_is_refused():
    with pytest.raises(CorruptionError, match="zstd"):
        decode_frame(forged(flags=0x21, uncompressed=1000), SALT)


@pytest.mark.parametrize("data", [b""])
def test_an_empty_frame_can_not_be_written(data):
    with pytest.raises(ValueError, match="a frame holds 1 to"):
        frame(data)


@pytest.mark.slow
@given(st.binary(max_size=120), st.integers(0, 60))
def test_arbitrary_bytes_raise_only_corruption_errors(noise, at):
    good = frame()
    with contextlib.suppress(CorruptionError):
        assert decode_frame(good[:at] + noise, SALT)[1] == DATA
