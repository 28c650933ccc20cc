"""`highway sink test` for an `unpack` sink: what the newest stored message would become. It stores nothing."""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from highway.broker import Broker
from highway.broker.logs.feed import Feed
from highway.config.forwarders.sinks import SinkSection
from highway.forwarding.sources import SCAN_RECORDS, LogSource
from highway.foundations.record_fields import COMMIT_MS, FLAGS, OFFSET, PAYLOAD, PROPERTIES, TOPIC
from highway.mqtt import matches
from highway.storage import Record

from .formats import format_of
from .origins import origin_of
from .readings import PackedMessage, Unpacked


class Trial(NamedTuple):
    """A message, and what it becomes."""

    message: PackedMessage
    unpacked: Unpacked


async def try_unpacking(broker: Broker, name: str, section: SinkSection) -> Trial | None:
    """Unpack a sink's newest source message as a dry run; None if there is no message. Raises HighwayError."""
    core = broker.core
    decoder = await format_of(core, name, section)
    topic_filters = frozenset(topic_filter.encode() for topic_filter in section.topics)

    def is_wanted(record: Record) -> bool:
        is_source = any(matches(topic_filter, record[TOPIC]) for topic_filter in topic_filters)
        has_content = bool(record[PAYLOAD]) or decoder.decodes_empty(record[FLAGS], record[PROPERTIES])
        return is_source and has_content and decoder.wants(record[TOPIC])

    newest: dict[Feed, Record] = {}
    for feed in broker.logs.holding(topic_filters):
        if record := await _last(LogSource(feed, topic_filters), is_wanted):
            newest[feed] = record
    if not newest:
        return None

    feed = max(newest, key=lambda one: (newest[one][COMMIT_MS], newest[one][OFFSET]))
    offset, flags, commit_ms, topic_name, properties, payload = newest[feed]
    await decoder.follow(feed, offset + 1, is_skipped=lambda *_: False)
    time_ms = origin_of(core, flags, commit_ms, properties).time_ms
    message = PackedMessage(feed.log.name, offset, topic_name, payload, time_ms)
    unpacked = decoder.unpack(message, core.settings.max_packet_bytes)
    readings, unpacked.readings = unpacked.readings, []
    for reading in readings:
        if limit := broker.router.exceeded_by(reading.topic_name):
            unpacked.leave_out(f"the topic would exceed `limits.{limit}`")
        else:
            unpacked.readings.append(reading)
    return Trial(message, unpacked)


async def _last(source: LogSource, is_wanted: Callable[[Record], bool]) -> Record | None:
    """Return a log's last wanted record, or None. Reads go forwards, so search ranges of doubling size from the end."""
    end, length = source.end, SCAN_RECORDS
    while end > source.start:
        start = offset = max(source.start, end - length)
        found = None
        while offset < end:
            records, offset = await source.read(offset, end, SCAN_RECORDS)
            found = next(filter(is_wanted, reversed(records)), found)
            await asyncio.sleep(0)
        if found is not None:
            return found
        end, length = start, 2 * length
    return None
