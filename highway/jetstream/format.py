"""What a message of a stream holds: the records and puts of one or more appends.

      0   1        9        17       25       33       41       49       57      61
     +---+--------+--------+--------+--------+--------+--------+--------+-------+------+------+---------+
     | 4 | writer | number | after  |  end   | floor  | first  |  last  | count | puts | puts | records |
     |u8 |  u64   |  u64   |  u64   |  u64   |  u64   | ms u64 | ms u64 |  u32  |length|      |         |
     +---+--------+--------+--------+--------+--------+--------+--------+-------+------+------+---------+

The node compresses the puts and the records together if they have 8 KiB or more. Compressed data begins with
the magic number of Zstandard, other data with 0.

A stream numbers its messages, and a log its records. When the writer published the message, the log ended at offset
`end` after message `after` of the stream. So a reader can begin anywhere: it reads on from `after` and counts. Only the
messages that several writers sent at the same time lie between `after` and the message itself.

The records begin at the end of the message before, or at `floor` if that is higher. They are encoded as in segments (see
`highway/storage/segment/records.py`). Their commit time is the time of the message, and `first` and `last` are 0.

Records that `highway migrate` has moved here keep their times, from `first` to `last`, and their offsets, from `floor`
on. If the log has these offsets already, the message is a repetition: its writer was killed while it sent the same one.

The puts of each append follow its number, because the puts of a key are in several streams: the highest number is the
last value. They are in up to three sections, each with the number (u64), and its kind and length (2 and 30 bits):

    0   puts of the state that all nodes follow. Messages of format 3 have all puts here
    1   puts of the keys of the writer's clients, which other nodes skip
    2   clients that have arrived from another node, as keys without values: see `clients.py`

A key with `PLACED` (see `highway/storage/interface.py`) ends with the index of a record in the message.

A message with number 0 is a mark: it only names a position. If it has a writer, it is a fence for that node.
"""

import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple

from zstandard import FRAME_HEADER, ZstdCompressor, ZstdDecompressor, ZstdError, frame_content_size

from highway.errors import CorruptionError
from highway.storage import RecordBatch
from highway.storage.journal.format import PutEntry, decode_entries, encode_put

Put = tuple[bytes, bytes | None]

_VERSION = 4
_READABLE = (3, _VERSION)
_MIN_COMPRESSED_BYTES = 8192
_HEAD = struct.Struct(">BQQQQQQQII")
_PUTS = struct.Struct(">QI")  # number of the append; kind and length of the section
_LENGTH_BITS = 30
_CHUNK_BYTES = 256 * 1024
_PUT_BYTES = 32  # more than a put takes beside its key and value

HEAD_BYTES = _HEAD.size
MAX_RECORDS = 1 << 16  # appends are joined to a message up to this number


class Section(IntEnum):
    """The kinds of puts."""

    SHARED = 0
    CLIENTS = 1
    ARRIVALS = 2


class Position(NamedTuple):
    """A position in a log: the message after `sequence` begins at `offset`, or higher if it has a higher floor."""

    sequence: int
    offset: int


class Stored(NamedTuple):
    """One message of a stream, and the time at which the servers stored it."""

    sequence: int
    time_ms: int
    data: bytes


class Entry(NamedTuple):
    """The content of one message."""

    writer: int
    number: int
    after: Position
    floor: int
    first_ms: int
    last_ms: int
    records: int  # their number
    puts: bytes
    data: bytes  # the records
    topics: Collection[bytes] | None = None  # of the records, if this node has encoded them
    is_packed: bool = False  # whether `data` is still compressed


class PackedBatch(RecordBatch):
    """Records that are decompressed when they are first used. A node without readers only counts them."""

    __slots__ = ("_stored",)

    _stored: bytes

    @property
    def data(self) -> bytes:
        stored = self._stored  # read once, because threads use it too
        if stored.startswith(FRAME_HEADER):
            stored = self._stored = _decompress(stored, f"batch of offset {self.base_offset}")
        return stored

    @data.setter
    def data(self, stored: bytes) -> None:
        self._stored = stored

    @property
    def size(self) -> int:
        stored = self._stored
        return frame_content_size(stored) if stored.startswith(FRAME_HEADER) else len(stored)


def size_of(batch: RecordBatch) -> int:
    """Return the bytes of some records, without decompressing them."""
    return batch.size if isinstance(batch, PackedBatch) else len(batch.data)


def _decompress(body: bytes, where: str) -> bytes:
    try:
        return ZstdDecompressor().decompress(body)
    except ZstdError as error:
        raise CorruptionError(where, HEAD_BYTES, f"the message can't be decompressed: {error}") from error


def encode_puts(number: int, puts: Iterable[Put], section: Section = Section.SHARED) -> bytes:
    """Return a section of append `number`."""
    encoded = b"".join([encode_put(key, value) for key, value in puts])
    return _PUTS.pack(number, section << _LENGTH_BITS | len(encoded)) + encoded if encoded else b""


def decode_puts(data: bytes, section: Section = Section.SHARED) -> Iterator[tuple[int, list[Put]]]:
    """Yield the number and the puts of each append that has a section."""
    end = 0
    while end < len(data):
        number, kind_and_length = _PUTS.unpack_from(data, end)
        kind, length = divmod(kind_and_length, 1 << _LENGTH_BITS)
        end += _PUTS.size + length
        if kind != section:
            continue
        puts: list[Put] = []
        for entry in decode_entries(data[end - length : end], f"puts of append {number}"):
            assert isinstance(entry, PutEntry)
            puts.append((entry.key, entry.value))
        yield number, puts


def decode_arrivals(data: bytes) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the number and the clients of each append with which clients have arrived at its node."""
    for number, puts in decode_puts(data, Section.ARRIVALS):
        yield number, [client for client, _ in puts]


def in_chunks(puts: Iterable[Put], max_bytes: int) -> Iterator[list[Put]]:
    """Yield some puts at a time that fit into a message. A large one comes alone."""
    chunk: list[Put] = []
    size, limit = 0, min(max_bytes, _CHUNK_BYTES)
    for key, value in puts:
        length = _PUT_BYTES + len(key) + len(value or b"")
        if chunk and size + length > limit:
            yield chunk
            chunk, size = [], 0
        chunk.append((key, value))
        size += length
    if chunk:
        yield chunk


def encode_entry(entry: Entry) -> bytes:
    """Return the message with this content."""
    writer, number, after, *numbers, puts, data, _, _ = entry
    body = puts + data
    if len(body) >= _MIN_COMPRESSED_BYTES:
        body = min(body, ZstdCompressor(1).compress(body), key=len)
    return _HEAD.pack(_VERSION, writer, number, *after, *numbers, len(puts)) + body


def encode_mark(after: Position, fenced: int = 0) -> bytes:
    """Return a message without content; `fenced` is the writer whose appends it ends."""
    return encode_entry(Entry(fenced, 0, after, 0, 0, 0, 0, b"", b""))


def decode_entry(data: bytes, where: str) -> Entry:
    """Return the content of a message; raises CorruptionError, with `where`, if it isn't one of this format."""
    if len(data) < HEAD_BYTES or data[0] not in _READABLE:
        raise CorruptionError(where, 0, f"a message of {len(data)} B isn't one of Highway, or of a newer version")
    _, writer, number, sequence, offset, floor, first_ms, last_ms, records, length = _HEAD.unpack_from(data)
    body = data[HEAD_BYTES:]
    is_packed = body.startswith(FRAME_HEADER)
    if is_packed and length:  # every node needs the puts
        body, is_packed = _decompress(body, where), False
    after = Position(sequence, offset)
    return Entry(
        writer, number, after, floor, first_ms, last_ms, records, body[:length], body[length:], None, is_packed
    )


def first_offset(message: Stored, entry: Entry, before: Position | None) -> int | None:
    """Return the offset of the first record in a message, or None if it can't be determined.

    That needs the end of the message directly before: either `before`, or the end that the writer of `message` knew.
    """
    known = [one.offset for one in (entry.after, before) if one is not None and one.sequence + 1 == message.sequence]
    return max(entry.after.offset, entry.floor, *known) if known else None


def batches(
    messages: Sequence[Stored], before: Position | None, where: str, sent: tuple[bytes, Entry | None] = (b"", None)
) -> Iterator[tuple[Entry, RecordBatch, Position]]:
    """Yield the content, the records and the end of each message whose offset is known; see `first_offset`.

    `sent` is the last message of this node with its content, which needn't be decoded.
    """
    for message in messages:
        entry = sent[1] if message.data == sent[0] else None
        if entry is None:
            entry = decode_entry(message.data, f"{where}, message {message.sequence}")
        offset = first_offset(message, entry, before)
        if offset is None:
            continue
        is_repetition = entry.last_ms and offset > entry.floor
        # A writer that knew later messages wrote to a stream that had lost its end, and acknowledged nothing.
        if is_repetition or entry.after.sequence >= message.sequence:
            entry = entry._replace(records=0, data=b"", topics=None)
        first_ms, last_ms = entry.first_ms or message.time_ms, entry.last_ms or message.time_ms
        kind = PackedBatch if entry.is_packed else RecordBatch
        batch = kind(offset, entry.records, first_ms, last_ms, entry.data, entry.topics)
        before = Position(message.sequence, batch.end_offset)
        yield entry, batch, before
