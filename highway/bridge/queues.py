"""What a bridge sends besides the logs: the broker's own values, and retained messages that the other broker lacks.

Owner: the event loop.
"""

import asyncio
from itertools import takewhile
from struct import Struct

from highway.broker import Broker
from highway.broker.extensions.bridging import RESTORING
from highway.broker.message import FLAG_PUBLISHER, Message, mark_publisher
from highway.broker.publishing import certificates
from highway.config.bridges import TopicRule, rule_for
from highway.forwarding.positions import Positions
from highway.forwarding.readers import Track
from highway.forwarding.sources import QueueSource
from highway.storage import FLAG_RETAIN, Record

MAX_QUEUED = 10_000  # own values that the other broker hasn't taken; beyond this, the oldest ones are lost
TURN_MESSAGES = 200  # retained messages to examine in one turn of the event loop
_HEAD = Struct(">BQHI")


class OwnValues:
    """The retained values that the broker publishes itself, such as `$SYS` statistics. No log has them.

    Without a connection, only the newest value of each topic waits. Nothing is stored.
    """

    def __init__(self, broker: Broker, rules: list[TopicRule], positions: Positions) -> None:
        self.source = QueueSource("$topics")
        self._time = broker.core.storage.time
        self._track = positions.add_queue(self.source)
        # Certificates outlast a restart, and may not have been sent before it. The broker publishes the others again.
        retained = broker.core.retained
        names = retained.find(certificates.PREFIX + b"#")
        self._missed = {name: retained[name] for name in names if rule_for(rules, name) is not None}
        self._certificates = len(self._missed)  # a large plant has more than the limit allows

    def add(self, message: Message, *, is_connected: bool) -> None:
        """Take a new value on a topic that the bridge forwards."""
        self._missed[message.topic_name] = message
        if is_connected:
            self.queue_missed()

    def queue_missed(self) -> None:
        """Queue the values that have waited for a connection."""
        while len(self.source.records) > MAX_QUEUED + self._certificates:
            self.source.records.popitem(last=False)
        for message in self._missed.values():
            _append(self.source, message, self._time.now_ms())
        self._missed.clear()

    def trim(self) -> None:
        """Remove the values that are done."""
        for offset in _done(self.source, self._track):
            del self.source.records[offset]


class LeftOver:
    """The messages on `$` topics that release 0.2.0 has stored for one bridge. They are sent before those of the logs.

    They can't be moved to a log, because subscribers and other bridges have had them.

    D/<bridge> NUL <number u64>     flags u8, commit time u64, topic length u16, properties length u32, topic,
                                    properties, payload
    """

    def __init__(self, broker: Broker, name: str, positions: Positions) -> None:
        self.source = QueueSource("$topics")
        self._core = broker.core
        self._track = positions.add_queue(self.source, goes_first=True)
        self._keys: list[bytes] = []  # by offset in the queue
        for key, value in sorted(broker.core.storage.meta.items(b"D/%b\0" % name.encode())):
            flags, commit_ms, topic_length, properties_length = _HEAD.unpack_from(value)
            topic_end = _HEAD.size + topic_length
            payload_at = topic_end + properties_length
            parts = value[_HEAD.size : topic_end], value[topic_end:payload_at], value[payload_at:]
            self.source.append(flags, commit_ms, *parts)
            self._keys.append(key)

    def trim(self) -> None:
        """Delete the messages that are done."""
        done = _done(self.source, self._track)
        for offset in done:
            del self.source.records[offset]
        self._core.store([(self._keys[offset], None) for offset in done])


class RetainedQueue:
    """The retained messages of this broker, for another one that is new or has lost its state."""

    def __init__(self, broker: Broker, rules: list[TopicRule], positions: Positions, others: list[QueueSource]) -> None:
        """`others` are the other queues of the bridge."""
        self._broker = broker
        self._rules = rules
        self._positions = positions
        self._others = others
        self._source = QueueSource(RESTORING)
        self._track = positions.add_queue(self._source)
        self._address: str | None = None  # that the queued messages are for
        self._offsets: dict[bytes, int] = {}  # in the queue, by topic

    async def fill(self, address: str, *, has_lost_state: bool) -> None:
        """Queue the retained messages if the broker at `address` lacks them. Nothing may be on its way."""
        owed = self._positions.memory.owes_retained
        if has_lost_state and address not in owed:
            owed.append(address)
        if address == self._address and not has_lost_state:
            return  # continue where the last connection has ended
        self._address = None
        self._track.ranges[0].skip_to(self._source.end)
        for offsets in (self._track.refusals.waiting, self._track.refusals.aside):
            offsets.remove_range(0, self._source.end)
        if address not in owed:
            return
        queued = {record[3] for other in self._others for record in other.records.values() if record[1] & FLAG_RETAIN}
        for number, message in enumerate(self._matching(), 1):
            if number % TURN_MESSAGES == 0:
                await asyncio.sleep(0)
            if message.topic_name not in queued and not await self._is_pending(message):
                record = _append(self._source, message, self._broker.core.storage.time.now_ms())
                self._offsets[message.topic_name] = record[0]
        self._address = address

    def is_on_its_way(self, message: Message) -> bool:
        """Return whether a retained message is known to be unsent or unacknowledged, in this queue or in its log."""
        if self._track.is_pending(self._offsets.get(message.topic_name, -1)):
            return True
        feed = self._broker.logs.feeds.get(message.log)
        return feed in self._positions.logs and self._positions.logs[feed].is_pending(message.offset)

    def _matching(self) -> list[Message]:
        """Return the retained messages that a filter matches. Those that a rule excludes are left out later."""
        retained = self._broker.core.retained
        names = dict.fromkeys(name for rule in self._rules for name in retained.find(rule.topic_filter))
        return [retained[name] for name in names]

    async def _is_pending(self, message: Message) -> bool:
        """Return whether the message is still to be sent from its log, so that it would arrive twice."""
        logs = self._broker.logs
        for feed in logs.holding([message.topic_name]) & self._positions.logs.keys():
            track = self._positions.logs[feed]
            if message.offset >= 0:
                if message.log == feed.log.name:
                    return message.offset >= track.source.start and track.is_pending(message.offset)
            elif len(track.ranges) == 1 and not track.refusals.waiting:
                # After a restart, only its time is known. If in doubt, a repetition is better than a missing value.
                oldest_ms = await track.oldest_ms()
                return oldest_ms is not None and message.stored_ms > oldest_ms
        return False

    def trim(self) -> None:
        """Remove the messages that are done, and note when all are."""
        for offset in _done(self._source, self._track):
            del self._source.records[offset]
        owed = self._positions.memory.owes_retained
        if self._address in owed and not self._track.lag:
            owed.remove(self._address)
            self._offsets = {}


def _append(queue: QueueSource, message: Message, now_ms: int) -> Record:
    flags, properties = FLAG_RETAIN * message.retain, message.properties
    if message.publisher:
        flags |= FLAG_PUBLISHER
        properties = mark_publisher(message.publisher, b"") + properties
    commit_ms = message.stored_ms or now_ms  # the broker's own messages have no time
    return queue.append(flags, commit_ms, message.topic_name, properties, message.payload)


def _done(queue: QueueSource, track: Track) -> list[int]:
    position, refusals = track.ranges[0].position, track.refusals
    answered = takewhile(lambda offset: offset < position, queue.records)
    return [offset for offset in answered if offset not in refusals.waiting and offset not in refusals.aside]
