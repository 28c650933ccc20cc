"""Know the last retained value that a bridge has fetched on each topic. Owner: the event loop.

    v/<bridge> NUL <topic here>     a digest of the payload, and `r` if the bridge has retained it

The retained message of this broker doesn't always tell it: `retain: drop` keeps none, and a client may replace or
delete it. And with MQTT 3.1.1, a broker that refuses the bridge bit clears the RETAIN flag of a new message. So there,
each message counts on a topic that has had a retained one.
"""

from collections import OrderedDict
from hashlib import blake2b

from highway.broker.core import Core
from highway.broker.message import expires
from highway.config.bridges import BridgeSection, rule_for
from highway.storage import Durability
from highway.stored_keys import BRIDGE_FETCHED_VALUE

from .local_client import Command, client_prefix

MAX_RECENT = 1000
_DIGEST_BYTES = 8


def _digest(payload: bytes) -> bytes:
    return blake2b(payload, digest_size=_DIGEST_BYTES).digest()


class FetchedValues:
    """The retained values that have come from the other broker, as one connection knows them."""

    def __init__(self, core: Core, bridge: str, section: BridgeSection) -> None:
        self._core = core
        self._prefix = BRIDGE_FETCHED_VALUE + bridge.encode() + b"\0"
        self._publisher = client_prefix(bridge)
        self._keeps_retain = section.retain == "keep"
        self._outbound_rules = [rule for rule in section.rules() if not rule.inbound]
        # Records by topic, also of values that aren't stored yet.
        self._recent: OrderedDict[bytes, bytes] = OrderedDict()

    def would_change(self, topic_name: bytes, payload: bytes) -> bool:
        """Return whether a topic is known to have had a retained value, and its last value is another one."""
        has_value = (
            topic_name in self._recent
            or self._core.retained.get(topic_name) is not None
            or self._core.storage.meta.get(self._prefix + topic_name) is not None
        )
        return has_value and not self.is_last(topic_name, payload)

    def arrived(self, topic_name: bytes, payload: bytes, *, has_flag: bool) -> None:
        """Note a value that is about to be published here. `has_flag` tells whether it came with RETAIN."""
        self._recent[topic_name] = self._record(payload, has_flag=has_flag)
        self._recent.move_to_end(topic_name)
        if len(self._recent) > MAX_RECENT:
            self._recent.popitem(last=False)

    def stored(self, command: Command, *, has_flag: bool) -> None:
        """Record a value, after this broker has taken it."""
        # Nothing would remove the record of a value that expires.
        is_lasting = bool(command.payload) and not expires(command.properties)
        key = self._prefix + command.topic_name
        record = self._record(command.payload, has_flag=has_flag) if is_lasting else None
        if self._core.storage.meta.get(key) != record:
            self._core.store([(key, record)], Durability.FAST)

    def _record(self, payload: bytes, *, has_flag: bool = True) -> bytes:
        """Return the record of a value. After a change to `retain: keep` it differs, so that the value comes again."""
        return _digest(payload) + (b"r" if self._keeps_retain and has_flag else b"")

    def has_just_arrived(self, topic_name: bytes, payload: bytes) -> bool:
        """Return whether a payload is the last value of a topic on this connection."""
        return self._recent.get(topic_name) == self._record(payload)

    def is_last(self, topic_name: bytes, payload: bytes) -> bool:
        """Return whether a payload is the last value that this broker has got on a topic."""
        if topic_name in self._recent:
            return self.has_just_arrived(topic_name, payload)
        own = self._core.retained.get(topic_name)
        is_fetched = own is not None and own.publisher.startswith(self._publisher)
        record = self._core.storage.meta.get(self._prefix + topic_name)
        if own is not None and own.payload == payload:
            last_was_not_retained = is_fetched and record is not None and len(record) == _DIGEST_BYTES
            return not last_was_not_retained or record == _digest(payload)
        if self._keeps_retain:
            # A retained message is stored in one step with its message. The record follows, so a crash may take it.
            goes_both_ways = rule_for(self._outbound_rules, topic_name) is not None  # so a newer value may have left
            if is_fetched or goes_both_ways:
                return False
        return record == self._record(payload)
