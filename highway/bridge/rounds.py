"""Let the messages of a bridge with `send_interval` wait in their logs, and release them in rounds.

A round is a run of offsets in one log. It starts with a message that may wait, and ends

    with its interval of commit time,
    with a message that can't wait (see `send_modes`), or
    at the log's end when the bridge connects, is reloaded or stops.

With `send: latest`, a message is thinned (left out) if a later message of its round replaces it. Each log is therefore
read twice: a scan finds the rounds and each topic's last offset, and the reader follows once a round has ended. Keeping
the messages instead would save the second read, but their memory would have no useful limit.

Nothing is stored. After a crash, the scan finds the same rounds again, or joins some, but never splits one. That
matters: a split could send a thinned message after its replacement, which the other broker then drops as a duplicate.
A power cut that takes the end of a sent round would split it too, so a round with `latest` is synced before it is sent.

Owner: the event loop.
"""

import asyncio
import logging
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from zlib import crc32

from highway.broker.extensions.bundle import MAX_BUNDLE_BYTES
from highway.broker.logs.feed import Feed
from highway.broker.publishing.requests import WINDOW
from highway.config.forwarders.bridges import BridgeSection
from highway.errors import StorageError
from highway.forwarding.readers import NO_END, Gate, RangeReader
from highway.forwarding.sources import SCAN_RECORDS
from highway.foundations.log_lines import about
from highway.foundations.record_fields import COMMIT_MS, OFFSET, PAYLOAD
from highway.storage import FLAG_RETAIN, Durability, Engine, Record
from highway.storage_access.callbacks import result_of

from .hops import Hops
from .send_modes import SendModes

logger = logging.getLogger("highway.bridge")

# The memory for the topics of one round: about 50,000 names of 40 bytes. Further topics are sent unthinned.
MAX_ROUND_BYTES = 8 * 1024 * 1024
_ENTRY_BYTES = 128  # what a topic takes in a dict, besides its name
# After this many records, the other logs get their turn, so that an alarm doesn't wait for the scan of a long round.
TURN_RECORDS = 16 * SCAN_RECORDS


class Rounds:
    """What the logs of one bridge share: the intervals, the early ends of rounds, and the count of thinned messages."""

    def __init__(self, storage: Engine, name: str, section: BridgeSection, client_id: str, hops: Hops) -> None:
        assert section.send_interval
        self.modes = SendModes(name, section, hops)
        self.thinned = 0
        self._storage = storage
        self._time = storage.time
        self._name = name
        self._interval_ms = section.send_interval
        self._phase_ms = crc32(client_id.encode()) % self._interval_ms  # a fleet must not send in the same second
        self._noticed_interval = self.current_interval()
        self._early_ends: dict[str, int] = {}  # keyed by log name, because a new log may have no reader yet
        self._has_warned = False

    def new_gate(self, feed: Feed, reader: RangeReader) -> Gate:
        return _RoundGate(self, feed, reader)

    def interval_at(self, commit_ms: int) -> int:
        """Return the number of the interval that contains a commit time."""
        return (commit_ms - self._phase_ms) // self._interval_ms

    def current_interval(self) -> int:
        return self.interval_at(self._time.now_ms())

    def has_interval_ended(self) -> bool:
        """Return whether an interval has ended since the last call."""
        before = self._noticed_interval
        self._noticed_interval = self.current_interval()
        return self._noticed_interval != before

    def end_all(self, feeds: Iterable[Feed]) -> None:
        """End the rounds of all the bridge's logs. The caller must wake their readers."""
        self._early_ends.clear()  # forgets deleted logs
        for feed in feeds:
            self.end(feed)

    def end(self, feed: Feed) -> None:
        """End a log's round. It includes the messages that are being written, but not those within their `delay`."""
        self._early_ends[feed.log.name] = feed.visible_end if feed.is_delayed else feed.log.log_end_offset

    def early_end(self, log: str) -> int:
        """Return the offset at which `end` has last ended a log's round; 0 if it never has."""
        return self._early_ends.get(log, 0)

    async def sync(self) -> None:
        """Wait until a power cut can't take the stored messages."""
        with suppress(StorageError):  # with a full or failed disk, sending is the only way to save the messages
            await result_of(partial(self._storage.after, Durability.SAFE))

    def warn_of_full_round(self, log: str) -> None:
        if self._has_warned:
            return
        self._has_warned = True
        logger.warning(
            "bridge %s: a round has too many topics with `send: latest`, so some are sent unthinned; "
            "use `send: all` for topics that never repeat, or spread the topics over several topic entries",
            self._name,
            extra=about(log=log),
        )


@dataclass(slots=True)
class _Round:
    """The offsets of one round, and the last offset of each of its topics with `send: latest`."""

    interval: int
    start: int
    end: int = NO_END
    _last: dict[bytes, int] = field(default_factory=dict)
    _last_retained: dict[bytes, int] = field(default_factory=dict)
    _bytes: int = 0

    @property
    def has_latest(self) -> bool:
        return bool(self._last or self._last_retained)

    def note_latest(self, record: Record) -> bool:
        """Let a message replace the earlier ones of its topic. Return False if the round can't take another topic."""
        offset, flags, _, topic_name, _, _ = record
        offsets = self._last_retained if flags & FLAG_RETAIN else self._last
        if topic_name not in offsets:
            if self._bytes >= MAX_ROUND_BYTES:
                return False
            self._bytes += _ENTRY_BYTES + len(topic_name)
        offsets[topic_name] = offset
        return True

    def replaces(self, record: Record) -> bool:
        """Return whether a later message replaces this one. Only a retained message replaces a retained one."""
        offset, flags, _, topic_name, _, _ = record
        if offset < self._last_retained.get(topic_name, 0):
            return True
        return not flags & FLAG_RETAIN and offset < self._last.get(topic_name, 0)


_END = attrgetter("end")


class _RoundGate(Gate):
    """Finds the rounds ahead of one reader, and lets it read those that have ended."""

    def __init__(self, rounds: Rounds, feed: Feed, reader: RangeReader) -> None:
        self._rounds = rounds
        self._feed = feed
        self._reader = reader
        self._source = reader.track.source
        # The rounds between these two offsets are known: `_ended`, the oldest first, and then `_open`.
        self._known_start = self._known_end = reader.next_offset
        self._ended: list[_Round] = []
        self._open: _Round | None = None
        self._counted_end = 0  # `Rounds.thinned` includes the messages below this offset, even if they are read again
        self._synced_end = 0  # the messages below this offset survive a power cut

    @property
    def _released_end(self) -> int:
        """The end of the offsets that don't wait."""
        return self._known_end if self._open is None else self._open.start

    @property
    def has_more(self) -> bool:
        return self._reader.next_offset < self._released_end or self._known_end < self._reader.visible_end

    def release(self) -> None:
        self._rounds.end(self._feed)
        self._reader.track.notify(self._reader)

    async def read(self, offset: int, most: int) -> tuple[Sequence[Record], int]:
        self._move_to(offset)
        await self._scan(offset + WINDOW)  # several short rounds of a backlog can share a bundle
        await self._sync_replacements()
        return await self._gather(offset, most)

    async def _sync_replacements(self) -> None:
        """Sync the ended rounds with `latest`. If a replacement were lost, the next run would send an older value."""
        first_unsynced = bisect_right(self._ended, self._synced_end, key=_END)
        if any(one.has_latest for one in self._ended[first_unsynced:]):
            end = self._reader.visible_end  # one sync serves a whole backlog
            await self._rounds.sync()
            self._synced_end = end

    def _move_to(self, offset: int) -> None:
        """Forget the rounds that the reader has passed, or all rounds if the reader has left the known offsets."""
        if self._known_start <= offset <= self._known_end:
            del self._ended[: bisect_right(self._ended, offset, key=_END)]
        else:
            self._ended.clear()
            self._open = None
            self._known_end = offset
        self._known_start = offset

    # Finding the rounds.

    async def _scan(self, wanted_end: int) -> None:
        """Examine new messages for one turn, or until the offsets below `wanted_end` are released."""
        reader = self._reader
        examined = 0
        while self._known_end < reader.visible_end and self._released_end < wanted_end and examined < TURN_RECORDS:
            if examined:
                await asyncio.sleep(0)
            records, following = await self._source.read(self._known_end, reader.visible_end, SCAN_RECORDS)
            for record in records:
                self._examine(record)
            self._known_end = following
            examined += len(records) or SCAN_RECORDS
        if self._known_end >= reader.end:  # a range that `live_first` has left behind gets no further messages
            self._end_round(self._known_end)
        elif self._known_end >= reader.visible_end:
            self._end_round_if_due(self._known_end, self._rounds.current_interval())

    def _examine(self, record: Record) -> None:
        offset = record[OFFSET]
        delay_ms = self._feed.delay_ms
        interval = self._rounds.interval_at(record[COMMIT_MS] + delay_ms)
        self._end_round_if_due(offset, interval)
        mode = self._rounds.modes.of_record(record, delay_ms)
        if mode is None:
            return
        if mode == "immediately":
            self._end_round(offset)
            return
        if self._open is None:
            self._open = _Round(interval, offset)
        if mode == "latest" and not self._open.note_latest(record):
            self._rounds.warn_of_full_round(self._source.name)

    def _end_round_if_due(self, offset: int, interval: int) -> None:
        """End the open round, unless a message with this offset and interval would still belong to it."""
        if self._open is None:
            return
        has_ended_early = self._open.start < self._rounds.early_end(self._source.name) <= offset
        if has_ended_early or interval > self._open.interval:
            self._end_round(offset)

    def _end_round(self, end: int) -> None:
        if self._open is not None:
            self._open.end = end
            self._ended.append(self._open)
            self._open = None

    # Reading the rounds that have ended.

    async def _gather(self, offset: int, most: int) -> tuple[Sequence[Record], int]:
        """Return the messages for one bundle, which may come from many batches, and the offset at which to continue."""
        chosen: list[Record] = []
        end = self._released_end
        examined = size = 0
        while offset < end and len(chosen) < most and size < MAX_BUNDLE_BYTES:
            if examined:
                await asyncio.sleep(0)
            # Start small, because `most` may be 1, and read more while messages are left out.
            wanted = min(max(most, examined) - len(chosen), SCAN_RECORDS)
            records, following = await self._source.read(offset, end, wanted)
            if chosen and self._source.losses(offset, following):
                break  # the reader counts only the losses before the first message of a read
            kept = self._thin(records)
            chosen += kept
            size += sum(len(record[PAYLOAD]) for record in kept)
            examined += len(records) or SCAN_RECORDS
            offset = following
            if chosen:
                block = chosen[0][OFFSET] // WINDOW  # a bundle has one producer id; see `messages.Identities`
                end = min(end, (block + 1) * WINDOW)
            elif examined >= TURN_RECORDS:
                break
        if len(chosen) > most:
            return chosen[:most], chosen[most][OFFSET]
        return chosen, offset

    def _thin(self, records: Sequence[Record]) -> list[Record]:
        """Return the records that no later message replaces, and count the others."""
        kept = []
        for record in records:
            if not self._is_replaced(record):
                kept.append(record)
            elif record[OFFSET] >= self._counted_end:
                self._counted_end = record[OFFSET] + 1
                self._rounds.thinned += 1
        return kept

    def _is_replaced(self, record: Record) -> bool:
        index = bisect_right(self._ended, record[OFFSET], key=_END)
        if index == len(self._ended) or not self._ended[index].replaces(record):
            return False
        # A fetched or looped message may share its topic with thinned ones. `Outbound` accounts for it.
        return self._rounds.modes.of_record(record, self._feed.delay_ms) == "latest"
