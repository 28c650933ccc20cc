"""Append readings to their logs, each exactly once.

The sink is a producer as a bridge is, and the offset of a source message is its sequence. All readings that a message has
for one log are one append, with the sequence. So a log has all of them or none, and knows which.

When topics have moved, their former log may have the readings. But that log may also have the sequence for other readings
of the same message, whose topics have stayed. So it then gets a second producer, named after the new log, whose sequence
says: this message came after the move, and its readings for the new log aren't here.

Owner: the event loop. No other task may run between `add` and `flush`, because routes change.
"""

from collections import defaultdict
from collections.abc import Collection
from typing import TypeAlias

from highway.broker import Broker
from highway.broker.core import Puts
from highway.broker.logs.feed import Feed
from highway.broker.logs.router import Route
from highway.broker.publishing.requests import WINDOW, Requests, StoredSequences, block_producer
from highway.errors import StorageError
from highway.storage import Durability

from .origins import Origin
from .readings import Reading

Routed: TypeAlias = tuple[Route, Reading]


class Writer:
    """The readings of one sink that wait for their append."""

    def __init__(self, broker: Broker) -> None:
        self._core = broker.core
        self._dispatcher = broker.dispatcher
        self._waiting: list[tuple[list[Routed], Origin, str]] = []
        self._sequences: dict[tuple[Feed, str], StoredSequences] = {}  # with those that wait, by log and producer

    def add(self, family: str, offset: int, readings: list[Routed], origin: Origin, publisher: str) -> bool:
        """Add those readings of a message that aren't stored yet; return whether there are any.

        `family` names the sink and the source's log. `publisher` is for the list of devices.
        """
        by_feed: defaultdict[Feed, list[Routed]] = defaultdict(list)
        for routed in readings:
            feed = routed[0].feed
            assert feed is not None
            by_feed[feed].append(routed)
        lacking = [feed for feed in by_feed if not self._is_stored(feed, family, offset)]
        for feed in lacking:
            self._take(feed, family, offset)
            for former in _former_logs(feed):
                if former in lacking:
                    self._take(former, _after_move(family, feed), offset)
            self._waiting.append((by_feed[feed], origin, publisher))
        return bool(lacking)

    def _is_stored(self, feed: Feed, family: str, offset: int) -> bool:
        return self._has(feed, family, offset) or any(
            self._has(former, family, offset) and not self._has(former, _after_move(family, feed), offset)
            for former in _former_logs(feed)
        )

    def _has(self, feed: Feed, family: str, offset: int) -> bool:
        requests = _requests(block_producer(family, offset // WINDOW))
        return self._dispatcher.producers.stored(feed.log.name, requests).has(offset % WINDOW) is not False

    def _take(self, feed: Feed, family: str, offset: int) -> None:
        producer = block_producer(family, offset // WINDOW)
        before = self._sequences.get((feed, producer))
        if before is None:
            before = self._dispatcher.producers.stored(feed.log.name, _requests(producer))
        if before.has(offset % WINDOW) is False:
            self._sequences[feed, producer] = before.plus(offset % WINDOW)

    def flush(self) -> None:
        """Append the readings. Raises StorageError if a log has refused its part."""
        waiting, sequences = self._waiting, self._sequences
        self._waiting, self._sequences = [], {}
        dispatcher, buffer = self._dispatcher, self._dispatcher.buffer
        appended: set[Feed | None] = set()
        for readings, origin, publisher in waiting:
            for route, (_, payload, kind) in readings:
                flags, properties, _, heard_ms, _ = origin.for_kind(kind)
                if dispatcher.add_reading(route, flags, properties, payload, publisher, heard_ms):
                    appended.add(route.feed)
        for (feed, producer), stored in sequences.items():
            puts = dispatcher.producers.set(feed.log.name, _requests(producer), stored)
            if feed in appended:
                buffer.put(feed, puts)
            else:  # a key of the topic entry has left out all readings
                self._core.store(puts)

        failures: list[Puts] = []
        buffer.watch_failures(failures.append)
        try:
            buffer.flush()
        finally:
            buffer.unwatch_failures(failures.append)
        if failures:
            raise StorageError("a log has refused the readings")


def _requests(producer: str) -> Requests:
    return Requests(Durability.FAST, producer, 0)


def _former_logs(feed: Feed) -> Collection[Feed]:
    return {former.feed for former in feed.former_logs if former.feed is not feed} if feed.former_logs else ()


def _after_move(family: str, feed: Feed) -> str:
    return f"{family}>{feed.log.name}"
