"""Convert a sink's rows to Kafka records."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from highway.broker.message import without_publisher
from highway.config.forwarders.sinks import SinkSection
from highway.foundations.record_fields import OFFSET, PAYLOAD, PROPERTIES, TOPIC
from highway.mqtt import publish_properties
from highway.sinks.json_rows import row_as_json
from highway.sinks.rows import Row

# Consumers rely on these headers to drop repeats, so a publisher's user properties can't set them.
_OWN_HEADERS = frozenset(("log", "offset", "index"))
# Upper bounds for the bytes that Kafka's record format adds: lengths, and a record's offset and timestamp.
_RECORD_OVERHEAD = 36
_HEADER_OVERHEAD = 10


class KafkaRecord(NamedTuple):
    """A record, and the row that it is made from."""

    row: Row
    key: bytes
    value: bytes  # never None, which would delete the key in a compacted topic
    headers: list[tuple[str, bytes]]
    size: int  # upper bound for its bytes in a record batch


class RefusedRecord(NamedTuple):
    """A record that wasn't stored, because of its own content or that of another record in its batch."""

    record: KafkaRecord
    reason: str
    is_about_timestamp: bool = False


def records_of(rows: Sequence[Row], section: SinkSection) -> Iterator[KafkaRecord]:
    """Yield the records for the rows of one message. Without `columns`, the only row is the unchanged message."""
    message = without_publisher(rows[0].record)
    key = message[TOPIC]
    headers = _publisher_headers(message[PROPERTIES], is_json_row=bool(section.columns))
    headers += ("log", rows[0].log.encode()), ("offset", b"%d" % message[OFFSET])
    if not section.columns:
        yield _record(rows[0], key, message[PAYLOAD], headers)
        return
    for index, row in enumerate(rows):
        value = row_as_json(row, section).encode(errors="replace")
        yield _record(row, key, value, [*headers, ("index", b"%d" % index)])


def _publisher_headers(encoded: bytes, *, is_json_row: bool) -> list[tuple[str, bytes]]:
    """Return the user properties and the content type of a message, given its encoded properties."""
    headers = []
    content_type = None
    if encoded:
        properties = publish_properties(encoded)
        headers = [(name, value.encode()) for name, value in properties.user_properties if name not in _OWN_HEADERS]
        content_type = properties.content_type
    if content_type is not None:
        headers.append(("content-type", b"application/json" if is_json_row else content_type.encode()))
    return headers


def _record(row: Row, key: bytes, value: bytes, headers: list[tuple[str, bytes]]) -> KafkaRecord:
    size = _RECORD_OVERHEAD + len(key) + len(value)
    for name, content in headers:
        size += _HEADER_OVERHEAD + len(name.encode()) + len(content)
    return KafkaRecord(row, key, value, headers, size)
