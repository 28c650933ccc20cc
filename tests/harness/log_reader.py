"""Read stored messages back over MQTT, each with its offset."""

import itertools
import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Self

from tests.harness import packets
from tests.harness.raw_client import PUBLISH, RawClient

__all__ = ["LogReader", "StoredRecord", "delivered_records", "log_range", "parse_log_topic", "read_log"]


_serial = itertools.count()


@dataclass(frozen=True, slots=True)
class StoredRecord:
    """One message as the log holds it."""

    offset: int
    topic: str
    payload: bytes


class LogReader:
    """Reads the records that match a topic filter, from an offset to the current end of the log.

    The reader finds the end by publishing an end marker first. After the iteration, `end_marker` is the marker's record
    and `gaps` lists the ranges that the broker reported as lost, as (first offset, end offset).
    """

    def __init__(self, port: int, topic_filter: str, start: int | str = "earliest") -> None:
        self.end_marker: StoredRecord | None = None
        self.gaps: list[tuple[int, int]] = []
        self._payload = b"end %d" % next(_serial)
        self._client = RawClient.connected(port, f"reader-{next(_serial)}")
        self._client.publish(topic_filter.replace("#", "end").replace("+", "end"), self._payload)
        assert self._client.subscribe(("$gap/#", 0), (f"$log/{start}/+/{topic_filter}", 0)) == [0, 0]

    def __iter__(self) -> Iterator[StoredRecord]:
        while True:
            message = self._client.message()
            if message.topic.startswith("$gap/"):
                gap = json.loads(message.payload)
                self.gaps.append((gap["from"], gap["to"] + 1))
                continue
            record = parse_log_topic(message.topic, message.payload)
            if record.payload == self._payload:
                self.end_marker = record
                return
            yield record

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._client.close()


def read_log(port: int, topic_filter: str, *, start: int | str = "earliest") -> list[StoredRecord]:
    """Return the records that match the filter, without the end markers of this and earlier calls."""
    with LogReader(port, topic_filter, start) as reader:
        records = list(reader)
    assert reader.end_marker is not None
    return [record for record in records if record.topic != reader.end_marker.topic]


def log_range(port: int, topic: str) -> dict[str, Any]:
    """Return the answer to `$range` for the topic's log."""
    with RawClient.connected(port, f"range-{next(_serial)}") as client:
        assert client.subscribe((f"$range/{topic}", 0)) == [0]
        answer: dict[str, Any] = json.loads(client.message().payload)
        return answer


def parse_log_topic(topic: str, payload: bytes) -> StoredRecord:
    """Return the record of a message under `$log/<from>/<offset>/<topic>`."""
    root, _, offset, name = topic.split("/", 3)
    assert root == "$log", topic
    return StoredRecord(int(offset), name, payload)


def delivered_records(subscriber: RawClient) -> list[StoredRecord]:
    """Return the records that a live subscriber of `$log` topics received before its connection ended."""
    received = [
        packets.parse_publish(first_byte, body)
        for first_byte, body in subscriber.expect_closed()
        if first_byte & 0xF0 == PUBLISH
    ]
    return [
        parse_log_topic(message.topic, message.payload) for message in received if message.topic.startswith("$log/")
    ]
