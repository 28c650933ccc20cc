"""Send the messages of a topic in order, even if it has moved to another log. See `moved_topics` for subscribers.

A message must follow its topic's older messages in a former log. While the bridge makes progress in the former log, the
reader of the new log stops before the message. If the former log is delayed or unreadable, or the other broker refuses
the topic, only that topic waits, as after a refusal.

Readers can't deadlock: a range reader waits only for lower offsets and for retries, and a retry reader never stops.

Owner: the event loop.
"""

import asyncio
from collections.abc import Sequence

from highway.broker.logs.feed import Feed
from highway.broker.logs.former_log_lists import FormerLog, FormerLogs
from highway.forwarding.policy import SendFailure
from highway.forwarding.positions import Positions
from highway.forwarding.readers import NO_END, RangeReader, SourceReader, SourceTrack
from highway.forwarding.sources import LogSource
from highway.foundations.record_fields import OFFSET, TOPIC
from highway.storage import Record


class Order:
    """Reads for one connection, and leaves out the messages that would overtake older ones."""

    def __init__(self, positions: Positions) -> None:
        self._positions = positions
        # The stopped readers, keyed by the former log, then by the offset that they wait for and whether they read live
        # messages.
        self._stopped: dict[Feed, dict[tuple[int, bool], set[SourceReader]]] = {}

    async def read(self, reader: SourceReader, most: int) -> Sequence[Record]:
        """Return the next messages of a reader in `Positions.ready` that may be sent now. Raises StorageError."""
        source = reader.track.source
        if not isinstance(source, LogSource):
            return await self._positions.read(reader, most)
        if source.feed.former_logs:
            await self._positions.look_for_logs()  # the former log may be new, too
            if reader not in self._positions.ready:
                return ()
        records = await self._positions.read(reader, most)
        if not records:
            self._resume(source.feed)
        elif formers := FormerLogs(one for one in source.feed.former_logs if self._is_unfinished(one, reader)):
            records = self._without_overtaking(reader, records, formers)
            if not records:
                await asyncio.sleep(0)
        return records

    def answered(self, track: SourceTrack) -> None:
        """Resume the readers that were waiting for the acknowledgements of a log's messages."""
        if self._stopped and isinstance(track.source, LogSource):
            self._resume(track.source.feed)

    def resume_all(self) -> None:
        """Resume all readers that no longer need to wait, for example because their former log was deleted."""
        for feed in list(self._stopped):
            self._resume(feed)

    def _resume(self, feed: Feed) -> None:
        by_end = self._stopped.pop(feed, {})
        for end, is_live in list(by_end):
            if not self._advances(feed, end, is_live=is_live):
                for reader in by_end.pop((end, is_live)):
                    self._positions.notify(reader)
        if by_end:
            self._stopped[feed] = by_end

    def _without_overtaking(self, reader: SourceReader, records: Sequence[Record], formers: FormerLogs) -> list[Record]:
        is_live = _is_live(reader)
        chosen: list[Record] = []
        for record in records:
            offset, topic_name = record[OFFSET], record[TOPIC]
            older = self._positions.broker.logs.narrowed(formers.before(topic_name, offset), topic_name)
            former = next((one for one in older if self._may_have(one, topic_name, reader)), None)
            if former is None:
                chosen.append(record)
            elif reader is not reader.track.retry and self._advances(former.feed, former.end, is_live=is_live):
                reader.unread(offset)
                self._stopped.setdefault(former.feed, {}).setdefault((former.end, is_live), set()).add(reader)
                self._release(former)
                return chosen
            else:
                reason = f"older messages of the topic wait in log {former.feed.log.name}"
                reader.track.refusals.refuse(offset, topic_name, SendFailure.CORRECTABLE, reason)
        if not chosen:  # if there are messages, `Outbound` marks the reader as ready after sending them
            self._positions.notify(reader)
        return chosen

    def _release(self, former: FormerLog) -> None:
        """Send a former log's messages without waiting for `send_interval`, because a newer message is due."""
        for reader in self._positions.logs[former.feed].ranges:
            if reader.gate is not None and reader.next_offset < former.end:
                reader.gate.release()

    def _is_unfinished(self, former: FormerLog, reader: SourceReader) -> bool:
        """Return whether a former log has unsent, unacknowledged or refused messages, on any topic."""
        track = self._positions.logs.get(former.feed)
        if track is None:
            return False
        return _has_waiting(track, former.end) or bool(_unsent(track, former.end, is_live=_is_live(reader)))

    def _may_have(self, former: FormerLog, topic_name: bytes, reader: SourceReader) -> bool:
        """Return whether a former log may have unsent, unacknowledged or refused messages on this topic."""
        track = self._positions.logs[former.feed]
        if track.refusals.blocked.get(topic_name, NO_END) < former.end or _is_retrying(track, former.end):
            return True
        return bool(_unsent(track, former.end, is_live=_is_live(reader)))

    def _advances(self, feed: Feed, end: int, *, is_live: bool) -> bool:
        """Return whether the bridge is sending messages of a log below an offset."""
        track = self._positions.logs.get(feed)
        if track is None or any(reader in self._positions.unreadable for reader in (track.retry, *track.ranges)):
            return False
        return _is_retrying(track, end) or any(reader.lag for reader in _unsent(track, end, is_live=is_live))


def _is_live(reader: SourceReader) -> bool:
    return reader.end == NO_END


def _unsent(track: SourceTrack, end: int, *, is_live: bool) -> list[RangeReader]:
    """Return the ranges with unsent messages below `end`. A live reader ignores the `live_first` backlog."""
    ranges = track.ranges[-1:] if is_live else track.ranges
    return [reader for reader in ranges if track.source.count(reader.position, min(end, reader.end))]


def _has_waiting(track: SourceTrack, end: int) -> bool:
    first = track.refusals.waiting.first_from(0)
    return first is not None and first < end


def _is_retrying(track: SourceTrack, end: int) -> bool:
    """Return whether refused messages below `end` are being resent. Any topic may be among them."""
    return track.retry.is_busy and _has_waiting(track, end)
