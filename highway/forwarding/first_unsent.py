"""Find the oldest message that a bridge or sink has yet to send from a log, so that retention and edits wait for it.

A position alone would keep a busy log for a paused sink whose own topics got nothing. Owner: the event loop.
"""

import asyncio
from collections.abc import Callable
from functools import lru_cache

from highway.broker.logs.feed import Feed
from highway.foundations.record_fields import OFFSET, TOPIC
from highway.storage import Record

from .filter_periods import MAX_CACHED_TOPICS
from .positions import Positions
from .readers import RangeReader
from .sources import SCAN_RECORDS


async def first_unsent(positions: Positions, feed: Feed, end: int, is_too_old: Callable[[Record], bool]) -> int:
    """Return the offset of the first message below `end` that is still to be sent, or `end`. Raises StorageError.

    A message that waits for a retry counts, but a dead letter doesn't.
    """
    await positions.look_for_logs()
    if (track := positions.logs.get(feed)) is None:
        return end
    if (refused := track.refusals.waiting.first_from(track.source.start)) is not None:
        end = min(end, refused)
    sends = lru_cache(MAX_CACHED_TOPICS)(lambda topic: any(one.selects(topic) for one in positions.selectors))
    for reader in list(track.ranges):
        end = await _first_of(reader, end, lambda record: sends(record[TOPIC]) and not is_too_old(record))
    return end


async def unsent_count(positions: Positions) -> int:
    """Return `Positions.unsent`, but 0 if only other topics have messages after the positions. Raises StorageError."""
    await positions.look_for_logs()
    for feed, track in list(positions.logs.items()):
        end, readable_end = feed.log.log_end_offset, feed.log.high_watermark  # what can't be read yet counts
        if track.refusals.dead_letters or await first_unsent(positions, feed, readable_end, lambda _: False) < end:
            return positions.unsent
    return 0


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
