"""Decide whether a retained value from the other broker has already crossed the bridge. Owner: the event loop.

The local retained message is not enough to decide that: it may have expired, a client may have replaced or deleted it,
and `retain: drop` keeps none. `value_records` covers these cases.

With MQTT 3.1.1, a broker that refuses the bridge bit clears the RETAIN flag of new messages. Any message from such a
broker is therefore treated as a possible new retained value if its topic has had a retained message.
"""

from collections import OrderedDict

from highway.broker import Broker
from highway.config.forwarders.bridges import BridgeSection, rule_for

from .local_client import Command, client_prefix
from .messages import retained_now
from .value_records import DIGEST_BYTES, ValueRecords, fingerprint

MAX_RECENT = 1000


class FetchedValues:
    """The retained values that have come from the other broker, as one connection knows them."""

    def __init__(self, broker: Broker, bridge: str, section: BridgeSection, records: ValueRecords) -> None:
        self._core = broker.core
        self._logs = broker.logs
        self._records = records
        self._publisher = client_prefix(bridge)
        self._keeps_retain = section.retain == "keep"
        self._outbound_rules = [rule for rule in section.rules() if not rule.inbound]
        self._connected_ms = self._core.time.now_ms()
        # Maps topics to the fingerprints of this connection's latest values, including values that aren't stored yet.
        self._recent: OrderedDict[bytes, bytes] = OrderedDict()

    def would_change(self, topic_name: bytes, payload: bytes) -> bool:
        """Return whether a topic is known to have had a retained value, and its last value differs from `payload`."""
        has_value = (
            topic_name in self._recent
            or self._core.retained.get(topic_name) is not None
            or self._records.get(topic_name) is not None
        )
        return has_value and not self.is_last(topic_name, payload)

    def arrived(self, topic_name: bytes, payload: bytes, *, has_flag: bool) -> None:
        """Note a value that is about to be published here. `has_flag` tells whether it came with RETAIN."""
        self._recent[topic_name] = self._fingerprint(payload, has_flag=has_flag)
        self._recent.move_to_end(topic_name)
        if len(self._recent) > MAX_RECENT:
            self._recent.popitem(last=False)

    def stored(self, command: Command, *, has_flag: bool) -> None:
        """Record a value or a deletion, after this broker has stored its message."""
        if not command.payload:
            self._records.forget(command.topic_name)
            return
        value = self._fingerprint(command.payload, has_flag=has_flag)
        expires_here = self._logs.expiring_entry(command.topic_name) is not None
        self._records.put(command.topic_name, value, command.properties, expires_here=expires_here)

    def _fingerprint(self, payload: bytes, *, has_flag: bool = True) -> bytes:
        """Return a payload's fingerprint, which also says whether this broker retains the value.

        After the `retain` setting changes to `keep`, an unchanged value therefore counts as new, and is stored again.
        """
        return fingerprint(payload, is_retained=self._keeps_retain and has_flag)

    def has_just_arrived(self, topic_name: bytes, payload: bytes) -> bool:
        """Return whether a payload is the last value of a topic on this connection."""
        return self._recent.get(topic_name) == self._fingerprint(payload)

    def is_republished(self, topic_name: bytes, payload: bytes, properties: bytes) -> bool:
        """Return whether a retained message from a SUBSCRIBE was published again with an unchanged payload.

        This is detected from its Message Expiry Interval.
        """
        if topic_name in self._recent or self._records.get(topic_name) != self._fingerprint(payload):
            return False
        # Allow for a transit time as long as this connection's age. The expiry interval doesn't decrease while the
        # message waits on a slow link.
        return self._records.is_newer(topic_name, properties, max_transit_ms=self._core.time.age_ms(self._connected_ms))

    def is_last(self, topic_name: bytes, payload: bytes) -> bool:
        """Return whether a payload is the last value that has crossed the bridge on a topic, or is retained here."""
        if topic_name in self._recent:
            return self.has_just_arrived(topic_name, payload)
        own = self._core.retained.get(topic_name)
        is_fetched = own is not None and own.publisher.startswith(self._publisher)
        record = self._records.get(topic_name)
        if own is not None and own.payload == payload:
            last_was_not_retained = is_fetched and record is not None and len(record) == DIGEST_BYTES
            return not last_was_not_retained or record == fingerprint(payload, is_retained=False)
        if self._keeps_retain and (is_fetched or self._has_outgoing_value(topic_name)):
            # The local value is more reliable than the record, which is written later and may be lost in a crash.
            return False
        return record == self._fingerprint(payload)

    def _has_outgoing_value(self, topic_name: bytes) -> bool:
        """Return whether the bridge sends a topic, and this broker retains an unexpired value on that topic."""
        is_sent = rule_for(self._outbound_rules, topic_name) is not None
        return is_sent and retained_now(self._core, topic_name) is not None
