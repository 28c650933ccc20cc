"""Find the retained values and deletions that a bridge has yet to send from a log. Owner: the event loop."""

import asyncio
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence

from highway.broker.message import Message
from highway.errors import StorageError
from highway.forwarding.positions import Positions
from highway.forwarding.readers import SourceTrack
from highway.forwarding.sources import SCAN_RECORDS
from highway.foundations.record_fields import COMMIT_MS
from highway.storage import FLAG_RETAIN, Record

MAX_APPEND_MS = 1000  # a message's commit time is at most this much later than the `stored_ms` of its retained value


def is_unsent(track: SourceTrack, offset: int) -> bool:
    """Return whether a message exists, and is unread, in flight, waiting for a retry, or a dead letter."""
    return offset >= track.source.start and (track.is_pending(offset) or offset in track.refusals.dead_letters)


class UnsentValues:
    """Finds the retained values whose messages are still waiting in a log.

    A deletion has no known offset, and neither has a value after a restart. Both need a search of the unsent messages.
    """

    def __init__(self, positions: Positions) -> None:
        self._positions = positions
        self._logs = positions.broker.logs
        # Caches the search results of the last call of `among`.
        self._found: dict[Message, tuple[SourceTrack, int]] = {}

    async def among(self, messages: Sequence[Message]) -> set[bytes]:
        """Return the topics of those messages that are still to be sent from a log."""
        known, self._found = self._found, {}
        unsent: set[bytes] = set()
        sought: dict[SourceTrack, dict[bytes, Message]] = defaultdict(dict)
        for number, message in enumerate(messages, 1):
            if number % SCAN_RECORDS == 0:
                await asyncio.sleep(0)
            feeds = self._logs.holding([message.topic_name])
            for track in filter(None, map(self._positions.logs.get, feeds)):
                if message.offset >= 0:
                    if message.log == track.source.name and is_unsent(track, message.offset):
                        unsent.add(message.topic_name)
                elif message in known and is_unsent(*known[message]):
                    self._found[message] = known[message]
                elif len(feeds) == 1 and await _is_in_backlog(track, message):
                    unsent.add(message.topic_name)
                else:
                    sought[track][message.topic_name] = message
        for track, wanted in sought.items():
            self._found |= {message: (track, offset) for message, offset in (await _search(track, wanted)).items()}
        return unsent | {message.topic_name for message in self._found}


async def _is_in_backlog(track: SourceTrack, message: Message) -> bool:
    """Return True if the time of a value shows that it is unsent, which spares a search through a long backlog."""
    if len(track.ranges) != 1 or track.refusals.waiting:
        return False
    oldest_ms = await track.oldest_ms()
    return oldest_ms is not None and message.stored_ms > oldest_ms


async def _search(track: SourceTrack, wanted: dict[bytes, Message]) -> dict[Message, int]:
    """Search a log's unsent messages for the `wanted` retained values, and return the offsets of those found.

    A match is discarded if the search finds a later unsent message with RETAIN on the same topic.
    """
    until_ms = max(one.stored_ms + MAX_APPEND_MS if one.payload else math.inf for one in wanted.values())
    found: dict[Message, int] = {}
    async for records in _unsent_batches(track):
        for offset, flags, commit_ms, topic_name, _, payload in records:
            if flags & FLAG_RETAIN and topic_name in wanted and is_unsent(track, offset):
                message = wanted[topic_name]
                found.pop(message, None)
                if payload == message.payload and commit_ms >= message.stored_ms:
                    found[message] = offset
        if records and records[-1][COMMIT_MS] > until_ms:
            break
    return found


async def _unsent_batches(track: SourceTrack) -> AsyncIterator[Sequence[Record]]:
    """Yield the unsent messages of a log in order, and some of their neighbours."""
    offset, end, refusals = track.source.start, track.source.end, track.refusals
    while True:
        starts = [refusals.waiting.first_from(offset), refusals.dead_letters.first_from(offset)]
        starts += [max(offset, reader.position) for reader in track.ranges if offset < reader.end]
        offset = max(min((one for one in starts if one is not None), default=end), track.source.start)
        if offset >= end:
            return
        try:
            records, offset = await track.source.read(offset, end, SCAN_RECORDS)
        except StorageError:
            return  # the values are then sent separately; a duplicate is better than a missing value
        yield records
        await asyncio.sleep(0)
