"""Remember which single-topic logs were removed, for readers that keep their position outside this broker.

A bridge's bookmark, a program's offset, or a sink's position in a restored database may be older than the removal. These
records show which messages such a reader has missed.

    N/<number u64>      JSON: `Removed`
    N/                  u64: the commit time of the newest removal whose record was dropped at `MAX_REMOVED`
"""

import json
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import chain, takewhile
from typing import NamedTuple

from highway.broker.core import Core, Puts
from highway.broker.topic_tables import TopicMap
from highway.foundations.stored_keys import REMOVED_LOG

from .feed import Feed

MAX_REMOVED = 10_000


class Removed(NamedTuple):
    """A removed log, which had the offsets [origin, end)."""

    log: str
    origin: int
    end: int
    last_ms: int  # commit time of its last message
    removed_ms: int

    @property
    def topic_name(self) -> bytes:
        return self.log.partition("/")[2].encode()


class RemovedLogs:
    """The last `MAX_REMOVED` removals."""

    def __init__(self, core: Core) -> None:
        self._core = core
        stored = dict(core.storage.meta.items(REMOVED_LOG))
        self.forgotten_ms = int.from_bytes(stored.pop(REMOVED_LOG, b""), "big")
        self._removed = deque(
            (int.from_bytes(key[len(REMOVED_LOG) :], "big"), Removed(*json.loads(stored[key])))
            for key in sorted(stored)
        )
        self._by_topic: TopicMap[list[Removed]] = TopicMap()  # the same records, also oldest first
        for _, removed in self._removed:
            self._index(removed)

    def _index(self, removed: Removed) -> None:
        self._by_topic.set(removed.topic_name, self._by_topic.get(removed.topic_name) or [])
        self._by_topic[removed.topic_name].append(removed)

    def add(self, feeds: Iterable[Feed]) -> Puts:
        """Record logs that are about to be removed; return the changes to store."""
        puts: Puts = []
        now_ms = self._core.time.now_ms()
        for feed in feeds:
            log, number = feed.log, self._removed[-1][0] + 1 if self._removed else 0
            removed = Removed(log.name, feed.origin, log.log_end_offset, log.last_ms or now_ms, now_ms)
            self._removed.append((number, removed))
            self._index(removed)
            puts.append((_key(number), json.dumps(removed).encode()))
        while len(self._removed) > MAX_REMOVED:
            number, removed = self._removed.popleft()
            of_topic = self._by_topic[removed.topic_name]
            del of_topic[0]
            if not of_topic:
                self._by_topic.delete(removed.topic_name)
            self.forgotten_ms = removed.removed_ms
            puts += [(_key(number), None), (REMOVED_LOG, self.forgotten_ms.to_bytes(8, "big"))]
        return list(dict(puts).items())

    @property
    def last_ms(self) -> int:
        """The commit time of the newest message that these logs had."""
        return max((one.last_ms for _, one in self._removed), default=0)

    def of(self, topic_filter: bytes) -> list[Removed]:
        """Return the logs of the topics that match a filter."""
        return list(chain.from_iterable(self._by_topic.match(topic_filter)))

    def since(self, commit_ms: int) -> Iterator[Removed]:
        """Yield the logs that were removed at or after `commit_ms`, the most recent first."""
        return takewhile(lambda one: one.removed_ms >= commit_ms, (one for _, one in reversed(self._removed)))


def _key(number: int) -> bytes:
    return REMOVED_LOG + number.to_bytes(8, "big")
