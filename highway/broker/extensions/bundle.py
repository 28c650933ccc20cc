"""Bundles: many small messages in one PUBLISH, which the bridge of another Highway sends.

One acknowledgement confirms all the messages. The topic is `$bridge`. The user properties `producer` and `sequence` are
those of the first message. The payload is compressed with zstd, and its numbers are big-endian:

    header            number of messages u32, number of property blocks u16, size of the topic names u32
    message columns   all sequences u64, all flags of the stored records u8, the index of each message's property block
                      u16, all payload lengths u32
    property blocks   their lengths u16, then the blocks
    topic names       separated by NUL
    payloads

Equal property blocks are included only once; messages that were stored in the same millisecond mostly have equal
blocks. For the size limit of a bundle, a block counts once for each message that uses it, as it does in a log.

If some messages are refused, the others are still stored. This keeps the messages of a topic in order while further
bundles are in flight. The acknowledgement then has a reason code, and lists the sequences of the refused messages in
the user property `refused`.
"""

import struct
from collections.abc import Sequence
from io import BytesIO
from itertools import chain
from struct import calcsize, pack, unpack_from
from typing import NamedTuple

import zstandard

from highway.broker.special_topics import BUNDLE_TOPIC
from highway.errors import MqttError, ProtocolError
from highway.foundations.compression import compress, decompressor
from highway.mqtt import PublishPacket, ReasonCode, check_stored_properties
from highway.storage import FLAG_RETAIN, MAX_PROPERTIES_BYTES, pick

MAX_BUNDLE_BYTES = 80 * 1024  # the sender's limit for the topic names, properties and payloads in one bundle
# The receiver's limit for the size of the messages, and for the decompressed payload.
MAX_ACCEPTED_BYTES = 2 * MAX_BUNDLE_BYTES
MAX_MESSAGES = 1000  # per bundle, so that the sequences of refused messages fit into one user property

_ALL_FLAGS = bytes(retain | qos for retain in (0, FLAG_RETAIN) for qos in range(3))
_HEAD = ">IHI"


class BundleTooLargeError(ProtocolError):
    """A bundle expands to more than MAX_ACCEPTED_BYTES."""

    def __init__(self, why: str) -> None:
        super().__init__(f"invalid bundle: {why}: send fewer in one", ReasonCode.PAYLOAD_FORMAT_INVALID)


class Bundle(NamedTuple):
    """The messages of a bundle as columns."""

    sequences: Sequence[int]
    flags: Sequence[int]
    topic_names: Sequence[bytes]
    properties: Sequence[bytes]
    payloads: Sequence[bytes]

    @property
    def size(self) -> int:
        """The bytes of all topic names, properties and payloads."""
        return sum(map(len, chain(self.topic_names, self.properties, self.payloads)))

    def select(self, indexes: Sequence[int]) -> Bundle:
        """Return the messages at `indexes`, in this order."""
        return Bundle._make(pick(column, indexes) for column in self)


def _arrays(count: int, blocks: int) -> str:
    return f">{count}Q{count}s{count}H{count}I{blocks}H"


def encode_bundle(bundle: Bundle, zstd_level: int = 1) -> bytes:
    """Encode a bundle as a compressed payload. The caller must keep its size within MAX_BUNDLE_BYTES."""
    sequences, flags, topic_names, properties, payloads = bundle
    topics = b"\0".join(topic_names)
    numbers = {block: number for number, block in enumerate(dict.fromkeys(properties))}
    columns = chain(
        sequences, (bytes(flags),), map(numbers.__getitem__, properties), map(len, payloads), map(len, numbers)
    )
    head = pack(_HEAD, len(payloads), len(numbers), len(topics))
    arrays = pack(_arrays(len(payloads), len(numbers)), *columns)
    return compress(b"".join([head, arrays, *numbers, topics, *payloads]), zstd_level)


def is_bundle(packet: PublishPacket) -> bool:
    """Return whether a PUBLISH carries a bundle."""
    return packet.topic_name == BUNDLE_TOPIC and packet.qos == 1


def decode_bundle(payload: bytes) -> Bundle:
    """Return the messages in a payload. Raises ProtocolError if it is invalid or too large."""
    try:
        if not 0 < zstandard.get_frame_parameters(payload).content_size <= MAX_ACCEPTED_BYTES:
            raise BundleTooLargeError(f"its size is unknown, or above {MAX_ACCEPTED_BYTES} bytes")
        data = decompressor().decompress(payload)
        count, block_count, topics_length = unpack_from(_HEAD, data)
        if not block_count <= count <= MAX_MESSAGES or not count:
            raise ValueError("the number of messages is wrong")
        form = _arrays(count, block_count)
        numbers = unpack_from(form, data, calcsize(_HEAD))
        sequences, flags = numbers[:count], numbers[count]
        block_indexes = numbers[count + 1 : 2 * count + 1]
        lengths = numbers[2 * count + 1 : 3 * count + 1]
        block_lengths = numbers[3 * count + 1 :]
        size = topics_length + sum(lengths) + sum(map(block_lengths.__getitem__, block_indexes))
        if size > MAX_ACCEPTED_BYTES:
            raise BundleTooLargeError(f"its messages have {size} bytes, the limit is {MAX_ACCEPTED_BYTES}")
        stream = BytesIO(data)
        stream.seek(calcsize(_HEAD) + calcsize(form))
        blocks = list(map(stream.read, block_lengths))
        topic_names = stream.read(topics_length).split(b"\0")
        if len(topic_names) != count or stream.tell() + sum(lengths) != len(data):
            raise ValueError("the lengths don't match the size")
        if flags.translate(None, _ALL_FLAGS):
            raise ValueError("the flags of a message are wrong")
        for block in blocks:
            check_stored_properties(block)
            if len(block) > MAX_PROPERTIES_BYTES:
                raise ValueError("the properties of a message are too long")
        properties = list(map(blocks.__getitem__, block_indexes))
    except BundleTooLargeError:
        raise
    except (ValueError, IndexError, struct.error, zstandard.ZstdError, MqttError) as error:
        raise ProtocolError(f"invalid bundle: {error}", ReasonCode.PAYLOAD_FORMAT_INVALID) from None
    return Bundle(sequences, flags, topic_names, properties, list(map(stream.read, lengths)))
