"""What a bridge sends besides the logs: the broker's own values, and retained messages that the other broker lacks.

Owner: the event loop.
"""

import asyncio
from collections.abc import Iterable
from itertools import takewhile

from highway.broker import Broker
from highway.broker.extensions.bridge_properties import RESTORING
from highway.broker.message import FLAG_PUBLISHER, Message, mark_publisher
from highway.broker.publishing import sparkplug_births
from highway.config.forwarders.bridges import TopicRule, rule_for
from highway.forwarding.positions import Positions
from highway.forwarding.readers import SourceTrack
from highway.forwarding.sources import QueueSource
from highway.foundations.record_fields import FLAGS, OFFSET, PAYLOAD, TOPIC
from highway.storage import FLAG_RETAIN, Record

from .messages import retained_now
from .remote_values import RemoteValues
from .unsent_values import UnsentValues, is_unsent

MAX_QUEUED = 10_000  # if more of the broker's own values wait to be sent, the oldest are dropped
TURN_MESSAGES = 200  # retained messages to examine in one turn of the event loop


class OwnValues:
    """Queues the messages that the broker generates without a log, such as `$SYS` values and alarm corrections.

    While the bridge is disconnected, or a value waits for `send_interval`, only the newest message of each topic is
    kept. The queue is only in memory.
    """

    def __init__(self, broker: Broker, rules: list[TopicRule], positions: Positions) -> None:
        self.source = QueueSource("$topics")
        self._time = broker.core.storage.time
        self.track = positions.add_queue(self.source)
        # Begin with the present values, because the broker republishes a `$SYS` value only when it changes, and Sparkplug
        # birth certificates survive a restart and may still be unsent.
        retained = broker.core.retained
        certificates = [retained[name] for name in retained.find(sparkplug_births.PREFIX + b"#")]
        present = [*certificates, *broker.dispatcher.retained.sys_values]
        self._missed = {one.topic_name: one for one in present if rule_for(rules, one.topic_name) is not None}
        # This number is added to MAX_QUEUED, because a large plant's birth certificates alone may exceed that limit.
        self._initial_count = len(self._missed)

    def add(self, message: Message, *, waits: bool) -> None:
        """Take a new value on a topic that the bridge forwards. If it `waits`, it is sent after `queue_missed`."""
        if waits:
            self._missed[message.topic_name] = message
        else:
            self._missed.pop(message.topic_name, None)
            self._queue([message])

    def queue_missed(self) -> None:
        """Queue the values that have waited for a connection, or for the end of an interval."""
        self._queue(self._missed.values())
        self._missed.clear()

    def _queue(self, messages: Iterable[Message]) -> None:
        while len(self.source.records) > MAX_QUEUED + self._initial_count:
            self.source.records.popitem(last=False)
        for message in messages:
            _append(self.source, message, self._time.now_ms())

    def withdraw_if_refused(self, offset: int, topic_name: bytes) -> str:
        """Drop a queued message if it was refused, and return the reason; otherwise return ""."""
        refusals = self.track.refusals
        reason = refusals.waiting.reason(offset) or refusals.dead_letters.reason(offset)
        if reason:
            refusals.done(offset, topic_name)
            self.track.notify(self.track.retry)  # which unblocks the topic
        return reason

    def trim(self) -> None:
        """Remove the queued values that no longer need to be sent or retried."""
        for offset in done_offsets(self.source, self.track):
            del self.source.records[offset]


class RetainedQueue:
    """The retained messages and deletions that the other broker lacks.

    A value is lacking if it wasn't delivered (`RemoteValues`) and won't be sent from a log (`UnsentValues`). A broker
    that is new or has lost its data gets these values at once. Otherwise the bridge looks for them after a start, a
    failover, or skipped messages. That search waits until the backlog is sent, because the backlog may contain older
    values and further gaps.
    """

    def __init__(
        self,
        broker: Broker,
        rules: list[TopicRule],
        positions: Positions,
        others: list[QueueSource],
        values: RemoteValues,
    ) -> None:
        """`others` are the other queues of the bridge."""
        self._broker = broker
        self._rules = rules
        self._positions = positions
        self._others = others
        self._values = values
        self._source = QueueSource(RESTORING)
        self._track = positions.add_queue(self._source)
        self.unsent = UnsentValues(positions)
        self._address = ""  # the address of the last connection that supported retained messages
        self._offsets: dict[bytes, int] = {}  # maps each topic to the offset of its value in the queue
        self._queued_debts = -1  # the value of `Positions.debts` at the last search for lacking values
        # For the next search: `Positions.debts`, and the offset that each log must reach first.
        self._backlog: tuple[int, dict[SourceTrack, int]] | None = None

    async def fill(self, address: str, highway: str, *, has_lost_state: bool) -> None:
        """Prepare a new connection, and queue the retained messages if the other broker has lost its state.

        No message may be in flight. `highway` is the name of another Highway, which identifies it across addresses.
        """
        peers, self._address = self._positions.memory.peers, address
        first = next((other for other, name in peers.items() if name and name == highway), address)
        if first == self._values.address and not has_lost_state:
            return  # continue where the last connection has ended
        self._values.select(first)
        self._track.ranges[0].skip_to(self._source.end)
        self._track.refusals.remove_range(0, self._source.end)
        self._offsets, self._queued_debts, self._backlog = {}, -1, None
        if has_lost_state:
            for topic_name in list(self._values):
                self._values.note(topic_name, b"")
            await self._queue_differences(self._positions.debts)
            if self._positions.filters.last_added_ms:
                self._positions.owe_retained()  # a value in the backlog is skipped if it is older than its filter

    async def make_up(self, address: str) -> None:
        """Once the backlog is sent, queue the retained values that the other broker lacks. Call about once a second."""
        positions = self._positions
        if address != self._address or self._queued_debts == positions.debts:
            return
        if self._backlog is None:
            self._backlog = positions.debts, {track: track.source.end for track in positions.logs.values()}
        debts, ends = self._backlog
        readers = [reader for track in ends for reader in track.ranges if reader not in positions.unreadable]
        if all(reader.position >= min(reader.end, ends[reader.track]) for reader in readers):
            self._backlog = None
            await self._queue_differences(debts)

    async def _queue_differences(self, debts: int) -> None:
        queued = {
            record[TOPIC] for other in self._others for record in other.records.values() if record[FLAGS] & FLAG_RETAIN
        }
        lacking = []
        for number, topic_name in enumerate(dict.fromkeys([*self.matching(), *self._values]), 1):
            if number % TURN_MESSAGES == 0:
                await asyncio.sleep(0)
            message = self.current(topic_name)
            if rule_for(self._rules, topic_name) is None:
                if not message.payload:
                    self._values.note(topic_name, b"")
            elif topic_name not in queued and self._lacks(message):
                lacking.append(message)
        unsent = await self.unsent.among(lacking)
        for number, message in enumerate(lacking, 1):
            if number % TURN_MESSAGES == 0:
                await asyncio.sleep(0)
            topic_name = message.topic_name
            # The value may have been replaced or delivered during an await.
            if topic_name not in unsent and message == self.current(topic_name) and self._lacks(message):
                record = _append(self._source, message, self._broker.core.time.now_ms())
                self._offsets[topic_name] = record[OFFSET]
        self._queued_debts = debts

    def current(self, topic_name: bytes) -> Message:
        """Return the retained message of a topic, or a deletion (an empty payload) if the topic has none."""
        return retained_now(self._broker.core, topic_name) or Message(topic_name, b"", 1, True, b"")

    def _lacks(self, message: Message) -> bool:
        return not self._values.has(message.topic_name, message.payload) and not self._is_queued(message)

    def _is_queued(self, message: Message) -> bool:
        offset = self._offsets.get(message.topic_name, -1)
        return is_unsent(self._track, offset) and self._source.records[offset][PAYLOAD] == message.payload

    def is_on_its_way(self, message: Message) -> bool:
        """Return whether a retained message is known to be unsent or unacknowledged, in this queue or in its log."""
        if self._track.is_pending(self._offsets.get(message.topic_name, -1)):
            return True
        feed = self._broker.logs.feeds.get(message.log)
        return feed in self._positions.logs and self._positions.logs[feed].is_pending(message.offset)

    def matching(self) -> list[bytes]:
        """Return the retained topics that match an outbound filter, including topics that `exclude` removes."""
        retained = self._broker.core.retained
        return [name for rule in self._rules for name in retained.find(rule.topic_filter)]

    def trim(self) -> None:
        """Remove the queued messages that no longer need to be sent or retried."""
        for offset in done_offsets(self._source, self._track):
            topic_name = self._source.records.pop(offset)[TOPIC]
            if self._offsets.get(topic_name) == offset:
                del self._offsets[topic_name]


def _append(queue: QueueSource, message: Message, now_ms: int) -> Record:
    flags, properties = FLAG_RETAIN * message.retain, message.properties
    if message.publisher:
        flags |= FLAG_PUBLISHER
        properties = mark_publisher(message.publisher, b"") + properties
    commit_ms = message.stored_ms or now_ms  # the broker's own messages have no time
    return queue.append(flags, commit_ms, message.topic_name, properties, message.payload)


def done_offsets(queue: QueueSource, track: SourceTrack) -> list[int]:
    """Return the offsets of the messages that a queue no longer needs."""
    position, refusals = track.ranges[0].position, track.refusals
    answered = takewhile(lambda offset: offset < position, queue.records)
    return [offset for offset in answered if offset not in refusals.waiting and offset not in refusals.dead_letters]
