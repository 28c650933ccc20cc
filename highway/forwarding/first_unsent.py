"""Search the logs for the messages that a bridge or sink has yet to send: find the oldest one, or count them.

Retention and edits wait for the oldest one, and operators see the number. A position alone would keep a busy log, and
show a backlog, for a paused sink whose own topics got nothing. Owner: the event loop.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache

from highway.broker.logs.feed import Feed
from highway.errors import StorageError
from highway.foundations.record_fields import OFFSET, TOPIC
from highway.storage import Record

from .filter_periods import MAX_CACHED_TOPICS
from .positions import Positions
from .readers import RangeReader
from .sources import SCAN_RECORDS

ANSWER_S = 0.1  # how long an answer to an operator waits for the count


async def first_unsent(positions: Positions, feed: Feed, end: int, is_too_old: Callable[[Record], bool]) -> int:
    """Return the offset of the first message below `end` that is still to be sent, or `end`. Raises StorageError.

    A message that waits for a retry counts, but a dead letter doesn't.
    """
    await positions.look_for_logs()
    if (track := positions.logs.get(feed)) is None:
        return end
    if (refused := track.refusals.waiting.first_from(track.source.start)) is not None:
        end = min(end, refused)
    sends = _own_topics(positions)
    for reader in list(track.ranges):
        end = await _first_of(reader, end, lambda record: sends(record[TOPIC]) and not is_too_old(record))
    return end


async def unsent_count(positions: Positions) -> int:
    """Return `Positions.unsent`, but 0 if only other topics have messages after the positions. Raises StorageError."""
    await positions.look_for_logs()
    await count_own(positions, ANSWER_S)
    for feed, track in list(positions.logs.items()):
        end, readable_end = feed.log.log_end_offset, feed.log.high_watermark  # what can't be read yet counts
        if track.refusals.dead_letters or await first_unsent(positions, feed, readable_end, lambda _: False) < end:
            return positions.unsent
    return 0


async def count_own(positions: Positions, within_s: float) -> None:
    """Continue the search that takes other topics out of each `SourceTrack.backlog`, for about `within_s`.

    Each message is read only once. What isn't searched yet, or can't be read, leaves the backlog an upper bound.
    """
    monotonic, sends = positions.broker.core.clock.monotonic, _own_topics(positions)
    deadline = monotonic() + within_s
    for reader in [reader for track in positions.logs.values() for reader in track.ranges if reader.lag]:
        own, source, end = reader.own, reader.track.source, reader.visible_end
        own.begin_at(reader.position)
        with suppress(StorageError):  # the forwarder's own read reports the error
            while (offset := own.searched.stop) < end and monotonic() < deadline:
                records, following = await source.read(offset, end, SCAN_RECORDS)
                own.extend(range(offset, following), (record[OFFSET] for record in records if sends(record[TOPIC])))
                await asyncio.sleep(0)


def _own_topics(positions: Positions) -> Callable[[bytes], bool]:
    return lru_cache(MAX_CACHED_TOPICS)(lambda topic: any(one.selects(topic) for one in positions.selectors))


async def _first_of(reader: RangeReader, end: int, is_wanted: Callable[[Record], bool]) -> int:
    source = reader.track.source
    start = max(reader.position, source.start)
    offset = reader.unwanted.stop if start in reader.unwanted else start
    stop = min(end, reader.end)
    while offset < stop:
        records, following = await source.read(offset, stop, SCAN_RECORDS)
        found = next((record[OFFSET] for record in records if is_wanted(record)), None)
        offset = following if found is None else found
        reader.unwanted = range(start, offset)
        if found is not None:
            return found
        await asyncio.sleep(0)
    return end
