"""Copies of messages that sessions still wait for, although retention has deleted them; `awaited_messages` chooses them.

Each is stored once, under `k/<log> NUL <offset, u64>`, however many sessions wait for it:

    flags u8, commit time ms u64, topic length u16, properties length u16, payload length u32,
    topic, properties, payload, and the topic filters that it is kept for, with NUL between them
"""

import struct
from bisect import bisect_left, insort
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from typing import NamedTuple

from highway.descriptions import entry_of
from highway.foundations.record_fields import TOPIC
from highway.foundations.stored_keys import MESSAGE_COPY
from highway.mqtt.topics import matches
from highway.storage import FLAG_QOS_MASK, KeyValues, Record

from .feed import Feed

_OFFSET_BYTES = 8
_HEAD = struct.Struct(">BQHHI")
_COPY_BYTES = 200  # overhead that is counted for each copy, in addition to its content


class Copy:
    """A copied message, and the filters whose readers receive it.

    To save memory, the content exists only in `value`, the same bytes object that the storage holds.
    """

    __slots__ = ("flags", "offset", "size", "topic_filters", "value")

    def __init__(self, record: Record, topic_filters: frozenset[bytes]) -> None:
        self.offset, self.flags, commit_ms, topic_name, properties, payload = record
        self.topic_filters = topic_filters
        head = _HEAD.pack(self.flags, commit_ms, len(topic_name), len(properties), len(payload))
        self.value = b"".join((head, topic_name, properties, payload, b"\0".join(sorted(topic_filters))))
        self.size = _size_of(self)

    @classmethod
    def load(cls, offset: int, value: bytes) -> Copy:
        copy = cls.__new__(cls)
        copy.flags, _, *lengths = _HEAD.unpack_from(value)
        copy.offset, copy.value = offset, value
        copy.topic_filters = frozenset(value[_HEAD.size + sum(lengths) :].split(b"\0")) - {b""}
        copy.size = _size_of(copy)
        return copy

    @property
    def record(self) -> Record:
        stream = BytesIO(self.value)
        flags, commit_ms, *lengths = _HEAD.unpack(stream.read(_HEAD.size))
        topic_name, properties, payload = map(stream.read, lengths)
        return self.offset, flags, commit_ms, topic_name, properties, payload

    @property
    def has_qos(self) -> bool:
        return bool(self.flags & FLAG_QOS_MASK)

    @property
    def commit_ms(self) -> int:
        commit_ms: int = _HEAD.unpack_from(self.value)[1]
        return commit_ms


def _size_of(copy: Copy) -> int:
    separators = max(0, len(copy.topic_filters) - 1)
    return _COPY_BYTES + len(copy.value) - _HEAD.size - separators


def stored_copy_times(meta: KeyValues, log: str) -> list[int]:
    """Return the commit time of each stored copy of a log's messages."""
    return [_HEAD.unpack_from(value)[1] for _, value in meta.items(MESSAGE_COPY + log.encode() + b"\0")]


class Amount(NamedTuple):
    """A number of copies, and their bytes."""

    copies: int = 0
    size: int = 0


NO_COPIES = Amount()


class Siblings(NamedTuple):
    """A filter's copies in the other logs of a `per_topic` entry."""

    with_qos: Amount = NO_COPIES
    qos_0: Amount = NO_COPIES


NO_SIBLINGS = Siblings()


@dataclass(slots=True)
class _OfLog:
    copies: dict[int, Copy] = field(default_factory=dict)  # offset -> copy
    offsets: dict[bytes, list[int]] = field(default_factory=dict)  # topic filter -> sorted offsets of its copies


class MessageCopies:
    """The copies of undelivered messages, for all logs."""

    def __init__(self, meta: KeyValues, feeds: Mapping[str, Feed]) -> None:
        self.size = 0  # total size of all copies, in bytes
        self._logs: dict[Feed, _OfLog] = {}
        # The copies in the single-topic logs of each `per_topic` entry, by entry, topic filter and `has_qos`.
        self._of_entries: dict[tuple[str, bytes, bool], Amount] = {}
        self._feeds = feeds
        for key, value in meta.items(MESSAGE_COPY):
            self.merge(key, value)

    def merge(self, key: bytes, value: bytes | None) -> list[tuple[bytes, bytes | None]]:
        """Apply a stored copy, or its deletion.

        If this node keeps the message for additional filters, return the merged copy to store.
        """
        log, _, number = key[len(MESSAGE_COPY) :].partition(b"\0")
        feed, offset = self._feeds.get(log.decode()), int.from_bytes(number, "big")
        if feed is None:
            return []
        if value is not None:
            merged = self.add(feed, Copy.load(offset, value))
            return [] if merged[1] == value else [merged]
        if offset in self.in_log(feed):
            self.remove(feed, offset)
        return []

    @property
    def feeds(self) -> Collection[Feed]:
        """Return the logs that have message copies."""
        return self._logs.keys()

    def in_log(self, feed: Feed) -> Mapping[int, Copy]:
        return self._logs[feed].copies if feed in self._logs else {}

    def filters(self, feed: Feed) -> list[bytes]:
        """Return the topic filters that have copies in a log."""
        return list(self._logs[feed].offsets) if feed in self._logs else []

    def of_filter(self, feed: Feed, topic_filter: bytes) -> Sequence[int]:
        """Return the sorted offsets of a filter's copies. The result is valid only until the copies change."""
        return self._logs[feed].offsets.get(topic_filter, ()) if feed in self._logs else ()

    def in_sibling_logs(self, feed: Feed, topic_filter: bytes) -> Siblings:
        """Return a filter's copies in the other logs of a log's `per_topic` entry."""
        if not feed.topic_name:
            return NO_SIBLINGS
        return Siblings(*[self._in_siblings(feed, topic_filter, has_qos=has_qos) for has_qos in (True, False)])

    def _in_siblings(self, feed: Feed, topic_filter: bytes, *, has_qos: bool) -> Amount:
        total = self._of_entries.get((entry_of(feed.log.name), topic_filter, has_qos))
        if total is None:
            return NO_COPIES
        copies = self.in_log(feed)
        own = [copies[at].size for at in self.of_filter(feed, topic_filter) if copies[at].has_qos == has_qos]
        return Amount(total.copies - len(own), total.size - sum(own))

    def _count_in_entry(self, feed: Feed, copy: Copy, sign: int) -> None:
        for topic_filter in copy.topic_filters if feed.topic_name else ():
            key = entry_of(feed.log.name), topic_filter, copy.has_qos
            before = self._of_entries.pop(key, NO_COPIES)
            if before.copies + sign:
                self._of_entries[key] = Amount(before.copies + sign, before.size + sign * copy.size)

    def holds_below(self, feed: Feed, end: int) -> bool:
        """Return whether any message below offset `end` may still exist, in the log or as a copy."""
        return feed.log.log_start_offset < end or any(offset < end for offset in self.in_log(feed))

    def record(self, feed: Feed, offset: int) -> Record | None:
        copy = self.in_log(feed).get(offset)
        return None if copy is None else copy.record

    def offsets(self, feed: Feed, topic_filters: Iterable[bytes], start: int = 0, most: int | None = None) -> list[int]:
        """Return the sorted offsets of the copies for `topic_filters`, from `start` on. `most` limits their number."""
        if feed not in self._logs:
            return []
        found: set[int] = set()
        for offsets in filter(None, map(self._logs[feed].offsets.get, topic_filters)):
            first = bisect_left(offsets, start)
            found.update(offsets[first : None if most is None else first + most])
        return sorted(found)[:most]

    def count(self, feed: Feed, topic_filters: Iterable[bytes], start: int, end: int) -> int:
        """Return the number of copies for `topic_filters` in [start, end); an upper bound if the filters overlap."""
        if feed not in self._logs:
            return 0
        of_log = self._logs[feed]
        lists = filter(None, map(of_log.offsets.get, topic_filters))
        return min(len(of_log.copies), sum(bisect_left(one, end) - bisect_left(one, start) for one in lists))

    def add(self, feed: Feed, copy: Copy) -> tuple[bytes, bytes]:
        """Add a copy, and merge its filters with those of an existing copy; return the change to store."""
        offset = copy.offset
        if (before := self.in_log(feed).get(offset)) is not None:
            copy = Copy(copy.record, copy.topic_filters | before.topic_filters)
            self.remove(feed, offset)
        of_log = self._logs.setdefault(feed, _OfLog())
        of_log.copies[offset] = copy
        for topic_filter in copy.topic_filters:
            insort(of_log.offsets.setdefault(topic_filter, []), offset)
        self.size += copy.size
        self._count_in_entry(feed, copy, 1)
        return _key(feed, offset), copy.value

    def share(self, topic_filter: bytes, others: Collection[bytes]) -> list[tuple[bytes, bytes | None]]:
        """Keep a filter's copies also for those of the `others` that match them; return the changes to store."""
        puts: list[tuple[bytes, bytes | None]] = []
        for feed in list(self.feeds):
            for copy in [self.in_log(feed)[offset] for offset in self.of_filter(feed, topic_filter)]:
                record = copy.record
                matching = frozenset(other for other in others if matches(other, record[TOPIC]))
                if not matching <= copy.topic_filters:
                    puts.append(self.add(feed, Copy(record, matching)))
        return puts

    def remove(self, feed: Feed, offset: int) -> tuple[bytes, None]:
        """Delete a message copy; return the change to store."""
        of_log = self._logs[feed]
        copy = of_log.copies.pop(offset)
        for topic_filter in copy.topic_filters:
            offsets = of_log.offsets[topic_filter]
            del offsets[bisect_left(offsets, offset)]
            if not offsets:
                del of_log.offsets[topic_filter]
        if not of_log.copies:
            del self._logs[feed]
        self.size -= copy.size
        self._count_in_entry(feed, copy, -1)
        return _key(feed, offset), None


def _key(feed: Feed, offset: int) -> bytes:
    return b"%b%b\0%b" % (MESSAGE_COPY, feed.log.name.encode(), offset.to_bytes(_OFFSET_BYTES, "big"))
