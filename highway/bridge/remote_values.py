"""Record which retained values a bridge has delivered to each remote broker. Owner: the event loop.

    R/<bridge>                              marks that the bridge keeps these records; earlier releases had none
    R/<bridge> NUL <address> NUL <topic>    the last value delivered: a digest of the remote topic name and the
                                            payload, plus `e` if the value expires; or `?` if the value is unknown

The records are stored together with the positions, so the two agree even after a crash or a restore.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple

from highway.broker.core import Puts
from highway.broker.extensions.bridge_properties import RESTORING
from highway.broker.message import expires
from highway.broker.special_topics import SYS_TOPICS
from highway.config.forwarders.bridges import TopicRule, rule_for
from highway.errors import StorageError
from highway.forwarding.positions import Positions
from highway.forwarding.readers import SourceTrack
from highway.foundations.stored_keys import BRIDGE_SENT_VALUES
from highway.storage import Durability

from .messages import MessageHead
from .value_records import ValueRecords

_UNKNOWN = b"?"
_EXPIRES = b"e"
_DIGEST_BYTES = 8
MIN_SWEEP = 1000  # records of expired values are deleted only if there are more records than this


class _Sent(NamedTuple):
    track: SourceTrack
    offset: int
    payload: bytes
    head: MessageHead


class RemoteValues:
    """The last retained value that a bridge has delivered on each topic, for each remote broker.

    Lookups and updates apply to the broker chosen with `select`.
    """

    def __init__(
        self, positions: Positions, name: str, rules: Sequence[TopicRule], incoming: ValueRecords | None = None
    ) -> None:
        self.address = ""
        self.on_their_way: dict[bytes, _Sent] = {}  # each topic's newest unacknowledged value on this connection
        self._positions = positions
        self._core = positions.broker.core
        self._rules = rules
        self._incoming = incoming
        self._key = BRIDGE_SENT_VALUES + name.encode()
        self.is_kept = self._core.storage.meta.get(self._key) is not None
        self._records: dict[str, dict[bytes, bytes]] = defaultdict(dict)  # by address and topic
        for key, record in self._core.storage.meta.items(self._key + b"\0"):
            address, _, topic_name = key[len(self._key) + 1 :].partition(b"\0")
            self._records[address.decode()][topic_name] = record
        self._changed: set[tuple[str, bytes]] = set()
        self._sweep_at = MIN_SWEEP

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._records[self.address])

    def has_any(self, address: str) -> bool:
        """Return whether the broker at `address` has been sent retained values."""
        return bool(self._records.get(address))

    def select(self, address: str) -> None:
        """Make the following calls refer to the broker at `address`; to none if it is empty."""
        self.address = address

    def start_keeping(self) -> None:
        """Mark the records as complete, so that `UnrecordedValues` doesn't reconstruct them again."""
        self.is_kept = True

    def _digest(self, topic_name: bytes, payload: bytes) -> bytes:
        rule = rule_for(self._rules, topic_name)
        remote_name = b"" if rule is None else rule.rename(topic_name)
        return blake2b(remote_name + b"\0" + payload, digest_size=_DIGEST_BYTES).digest()

    def _set(self, topic_name: bytes, record: bytes | None) -> None:
        self._changed.add((self.address, topic_name))
        if record is None:
            self._records[self.address].pop(topic_name, None)
        else:
            self._records[self.address][topic_name] = record

    def has(self, topic_name: bytes, payload: bytes) -> bool:
        """Return whether `payload` is the last value delivered on a topic.

        For an empty payload, return whether the other broker needs no deletion.
        """
        record = self._records[self.address].get(topic_name)
        if record is None:
            return not payload
        if not payload:
            return record[_DIGEST_BYTES:] == _EXPIRES  # the value expires without a deletion
        return record[:_DIGEST_BYTES] == self._digest(topic_name, payload)

    def doubt(self, topic_name: bytes) -> None:
        """Record that the other broker's retained value on a topic is unknown."""
        self._set(topic_name, _UNKNOWN)

    def sent(self, topic_name: bytes, track: SourceTrack, offset: int, payload: bytes, head: MessageHead) -> None:
        """Record a message with RETAIN that is about to be sent."""
        self.doubt(topic_name)
        self.on_their_way[topic_name] = _Sent(track, offset, payload, head)

    def accepted(self, topic_name: bytes, track: SourceTrack, offset: int) -> None:
        """Handle an acknowledged message: if it is the topic's newest retained value, record that as delivered."""
        sent = self.on_their_way.get(topic_name)
        if sent is not None and (sent.track, sent.offset) == (track, offset):
            del self.on_their_way[topic_name]
            _, _, payload, head = sent
            self.note(topic_name, payload, expires=expires(head.properties))
            # Leave the incoming record alone for a deletion from the retained queue, such as that of an expired value.
            # The other broker may be sending that value back right now, and the record is needed to recognise it.
            if self._incoming is not None and (payload or track.source.name != RESTORING):
                self._incoming.note_delivered(topic_name, payload, head.properties, expires_here=head.expires_here)

    def note(self, topic_name: bytes, payload: bytes, *, expires: bool = False) -> None:
        """Record a value that needn't be sent to the other broker again. An empty payload removes the record."""
        self._set(topic_name, self._digest(topic_name, payload) + _EXPIRES * expires if payload else None)

    def _sweep(self) -> None:
        """Forget the values that have expired."""
        for topic_name in [one for one in self if one not in self._core.retained and self.has(one, b"")]:
            self._set(topic_name, None)
        self._sweep_at = max(MIN_SWEEP, 2 * len(self._records[self.address]))

    def store(self) -> None:
        """Store the changed records. `Positions` calls this first, so no stored position is ahead of the records."""
        if len(self._records[self.address]) > self._sweep_at:
            self._sweep()
        storage = self._core.storage
        wanted: Puts = [(self._key, b"1")] if self.is_kept else []
        for address, topic_name in self._changed:
            record = self._records[address].get(topic_name)
            if record is not None and topic_name.startswith(SYS_TOPICS):
                record = _UNKNOWN  # `$SYS` values keep changing, and an idle gateway must not write to disk
            wanted.append((b"%b\0%b\0%b" % (self._key, address.encode(), topic_name), record))
        self._changed = set()
        if puts := [(key, record) for key, record in wanted if storage.meta.get(key) != record]:
            sync_ms = max((feed.log.settings.sync_interval_ms for feed in self._positions.logs), default=None)
            with suppress(StorageError):  # the disk has failed, and the broker is about to stop
                storage.put(puts, Durability.FAST, sync_ms=sync_ms)
