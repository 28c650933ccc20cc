"""Compatibility with earlier releases: their queued messages, and what they sent or stored without today's records.

Owner: the event loop.
"""

from collections.abc import Sequence
from struct import Struct

from highway.broker import Broker
from highway.broker.logs.feed import Feed
from highway.broker.message import expires
from highway.broker.publishing.requests import NO_REQUESTS
from highway.config.forwarders.bridges import TopicRule, rule_for
from highway.forwarding.positions import Positions
from highway.forwarding.sources import QueueSource
from highway.foundations.stored_keys import OLD_BRIDGE_QUEUE

from .queues import RetainedQueue, done_offsets
from .remote_values import RemoteValues

_HEAD = Struct(">BQHI")


def decode_queued(value: bytes) -> tuple[int, int, bytes, bytes, bytes]:
    """Return the flags, commit time, topic, properties and payload of a message of `LeftOver`."""
    flags, commit_ms, topic_length, properties_length = _HEAD.unpack_from(value)
    topic_end = _HEAD.size + topic_length
    payload_at = topic_end + properties_length
    return flags, commit_ms, value[_HEAD.size : topic_end], value[topic_end:payload_at], value[payload_at:]


class LeftOver:
    """The messages on `$` topics that data format 2 has for one bridge. They are sent before those of the logs.

    They can't be moved to a log, because subscribers and other bridges would then receive them a second time.

    D/<bridge> NUL <number u64>     flags u8, commit time u64, topic length u16, properties length u32, topic,
                                    properties, payload
    """

    def __init__(self, broker: Broker, name: str, positions: Positions) -> None:
        self.source = QueueSource("$topics")
        self._core = broker.core
        self._track = positions.add_queue(self.source, goes_first=True)
        self._keys: list[bytes] = []  # the stored key of each message, indexed by its offset in the queue
        for key, value in sorted(broker.core.storage.meta.items(OLD_BRIDGE_QUEUE + name.encode() + b"\0")):
            self.source.append(*decode_queued(value))
            self._keys.append(key)

    def trim(self) -> None:
        """Delete the messages that no longer need to be sent or retried."""
        done = done_offsets(self.source, self._track)
        for offset in done:
            del self.source.records[offset]
        self._core.store([(self._keys[offset], None) for offset in done])


class UnrecordedValues:
    """Reconstructs `RemoteValues` after an upgrade from a release that didn't record the retained values it sent."""

    def __init__(
        self, rules: list[TopicRule], positions: Positions, retained: RetainedQueue, values: RemoteValues
    ) -> None:
        self._rules = rules
        self._positions = positions
        self._retained = retained
        self._values = values
        if not positions.memory.peers and not positions.memory.upgraded_ms:
            values.start_keeping()  # nothing was sent so far

    async def adopt(self, addresses: Sequence[str]) -> None:
        """Reconstruct the records, unless that is already done. Call `Positions.look_for_logs` first."""
        values, memory = self._values, self._positions.memory
        if values.is_kept:
            return
        topic_names = [name for name in self._retained.matching() if rule_for(self._rules, name) is not None]
        messages = [self._retained.current(name) for name in topic_names]
        unsent = await self._retained.unsent.among(messages)
        if self._values.is_kept:  # a concurrent call has finished during the await
            return
        for address in memory.peers or addresses:
            values.select(address)
            has_all = not self._positions.debts and address not in memory.owes_retained
            for message in messages:
                if has_all and message.topic_name not in unsent:
                    values.note(message.topic_name, message.payload, expires=expires(message.properties))
                else:
                    values.doubt(message.topic_name)
        values.select("")
        values.start_keeping()
        memory.owes_retained = []


def was_stored_before_upgrade(
    broker: Broker, remote_name: str, topic_name: bytes, digest: str, *, generation: str, sequence: int
) -> bool:
    """Return whether a message of the Highway `remote_name` was stored under version 1 of the bridge protocol.

    That version's producer id was the other broker's first generation (`remote_name`) and the remote topic's `digest`.
    """
    feed = broker.logs.find(topic_name)
    if not isinstance(feed, Feed):
        return False
    earlier = NO_REQUESTS._replace(producer=f"{remote_name}/{digest}")
    is_stored = broker.dispatcher.producers.stored(feed.log.name, earlier).has(sequence)
    if is_stored is None:
        # The sequence is older than the deduplication window. Messages of one generation arrive in order, so the
        # message was already stored if it belongs to the first generation.
        return generation == remote_name
    return is_stored
