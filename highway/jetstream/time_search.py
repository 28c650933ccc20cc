"""Find the messages of a stream by the commit times of their records.

JetStream can search only by the time at which it stored a stream message. That isn't enough in two cases. Records
copied by `highway migrate` keep their earlier commit times. Some stream messages contain no records at all.
"""

from highway.foundations.log_lines import rfc3339

from .format import Stored, decode_entry
from .link import Link

_MAX_FENCES = 128  # the search for the newest record gives up after this many messages without records


class TimeSearch:
    """Searches one log's stream by time. All searches raise StorageError if the servers don't answer."""

    def __init__(self, link: Link, stream: str) -> None:
        self._link = link
        self._stream = stream

    async def oldest_ms(self, first: int) -> int | None:
        """Return the commit time of the oldest record at or after sequence number `first`, or None."""
        message = await self.read_records(seq=first)
        return None if message is None else decode_entry(message.data, self._stream).first_ms or message.time_ms

    async def newest_ms(self, first: int, last: int) -> int:
        """Return the commit time of the newest record in the stream messages [first, last].

        Only the last `_MAX_FENCES` messages are searched. Return 0 if they have no record.
        """
        for sequence in range(last, max(first - 1, last - _MAX_FENCES, 0), -1):
            message = await self.read_one(seq=sequence)
            if message is not None and decode_entry(message.data, self._stream).records:
                return self._last_ms_of(message)
        return 0

    async def first_since(self, wall_ms: int, last: int) -> Stored | None:
        """Return the first stream message with a record committed at or after `wall_ms`, or None.

        JetStream doesn't know the original times of records that `highway migrate` copied. For those records, this
        method does a binary search up to sequence number `last`.
        """
        found = await self.read_records(start_time=rfc3339(max(0, wall_ms)))
        if found is None or self._last_ms_of(found) >= wall_ms:
            return found
        before, end = found.sequence, last + 1
        found = None
        while before + 1 < end:
            middle = (before + end) // 2
            message = await self.read_records(seq=middle)
            if message is not None and self._last_ms_of(message) < wall_ms:
                before = message.sequence
            else:
                found, end = message, middle
        return found

    async def read_one(self, **start: int | str) -> Stored | None:
        """Return the first message at or after `seq` or `start_time`, or None."""
        messages = await self._link.read(f"HW_{self._stream}", limit=1, **start)
        return messages[0] if messages else None

    async def read_records(self, **start: int | str) -> Stored | None:
        """Like `read_one`, but skip stream messages that contain no records."""
        message = await self.read_one(**start)
        while message is not None and not decode_entry(message.data, self._stream).records:
            message = await self.read_one(seq=message.sequence + 1)
        return message

    def _last_ms_of(self, message: Stored) -> int:
        return decode_entry(message.data, self._stream).last_ms or message.time_ms
