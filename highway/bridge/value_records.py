"""Store which retained value last crossed a bridge on each incoming topic. Owner: the event loop.

    v/<bridge> NUL <local topic>    a digest of the payload, and `r` if it was retained here. If the value expires on
                                    either broker, a `Lifetime` follows: commit time u64, interval u32

A record outlasts the local retained message, because the other broker may keep a value that has expired here.
"""

from collections import OrderedDict
from hashlib import blake2b
from struct import Struct
from typing import NamedTuple

from highway.broker.core import Core
from highway.broker.message import expires, expiry_interval_s
from highway.config.forwarders.bridges import BridgeSection, rule_for
from highway.foundations.stored_keys import BRIDGE_FETCHED_VALUE
from highway.storage import Durability

DIGEST_BYTES = 8
MAX_EXPIRING = 100_000  # limits the records of expiring values, because each command may have a topic of its own
MIN_SWEEP = 1000  # obsolete records are deleted only if there are more records of expiring values than this
SWEEP_DELAY_MS = 60_000  # keep a record this long after its value expires, as the value may still be in transit
ROUNDING_MS = 2000  # tolerance for comparing two expiry intervals, each rounded to whole seconds
# Two clocks may drift apart by 200 ppm. Elapsed times are multiplied by this factor, so that no age is overestimated.
SLOWEST_CLOCK = 0.9998

# Special expiry intervals: MQTT 3.1.1 doesn't report the expiry, and an MQTT 5 message may never expire.
_UNKNOWN, _NEVER = 0, 0xFFFF_FFFF
_LIFETIME = Struct(">QI")


class Lifetime(NamedTuple):
    """When a value crossed the bridge, and for how much longer the other broker was going to retain it."""

    crossed_ms: int
    interval_s: int


def fingerprint(payload: bytes, *, is_retained: bool) -> bytes:
    """Return the part of a record that identifies the value."""
    return blake2b(payload, digest_size=DIGEST_BYTES).digest() + (b"r" if is_retained else b"")


def _decode(record: bytes) -> tuple[bytes, Lifetime | None]:
    if len(record) < DIGEST_BYTES + _LIFETIME.size:
        return record, None
    return record[: -_LIFETIME.size], Lifetime(*_LIFETIME.unpack(record[-_LIFETIME.size :]))


class ValueRecords:
    """The records of one bridge, across all its connections. All topic names are local."""

    def __init__(self, core: Core, bridge: str, section: BridgeSection) -> None:
        self._core = core
        self._prefix = BRIDGE_FETCHED_VALUE + bridge.encode() + b"\0"
        self._has_properties = section.protocol == 5
        self._inbound_rules = [rule for rule in section.rules() if rule.inbound]
        self._outbound_rules = [rule for rule in section.rules() if not rule.inbound]
        stored = core.storage.meta.items(self._prefix)
        oldest_first = sorted((lifetime, key) for key, record in stored if (lifetime := _decode(record)[1]))
        self._lifetimes = OrderedDict((key.removeprefix(self._prefix), lifetime) for lifetime, key in oldest_first)
        self._sweep_at = MIN_SWEEP

    def get(self, topic_name: bytes) -> bytes | None:
        """Return the `fingerprint` of a topic's last value; None if the topic has no record."""
        record = self._core.storage.meta.get(self._prefix + topic_name)
        return None if record is None else _decode(record)[0]

    def put(self, topic_name: bytes, value: bytes, properties: bytes, *, expires_here: bool) -> None:
        """Record the `fingerprint` of a value that has just crossed the bridge with these properties."""
        self._lifetimes.pop(topic_name, None)
        if expires_here or expires(properties):
            lifetime = self._lifetimes[topic_name] = Lifetime(self._core.time.now_ms(), self._interval_s(properties))
            value += _LIFETIME.pack(*lifetime)
        self._store(topic_name, value)
        if len(self._lifetimes) > self._sweep_at:
            self._sweep()
        if len(self._lifetimes) > MAX_EXPIRING:
            self.forget(next(iter(self._lifetimes)))

    def forget(self, topic_name: bytes) -> None:
        self._lifetimes.pop(topic_name, None)
        self._store(topic_name, None)

    def note_delivered(self, topic_name: bytes, payload: bytes, properties: bytes, *, expires_here: bool) -> None:
        """Record that a value or deletion from this broker has replaced the other broker's retained value."""
        if payload and expires_here and self._can_return(topic_name):
            self.put(topic_name, fingerprint(payload, is_retained=True), properties, expires_here=True)
        else:
            self.forget(topic_name)  # a value that doesn't expire is recognised by the local retained message

    def is_newer(self, topic_name: bytes, properties: bytes, *, max_transit_ms: int) -> bool:
        """Return whether a retained message's expiry interval proves that it was published after the recorded value.

        For example, the recorded value arrived 40 s ago with 60 s left. A message with 20 s left is that same value,
        and one with 50 s left is newer.
        """
        lifetime, interval_s = self._lifetimes.get(topic_name), self._interval_s(properties)
        if lifetime is None or _UNKNOWN in (lifetime.interval_s, interval_s):
            return False
        if _NEVER in (lifetime.interval_s, interval_s):
            return interval_s != lifetime.interval_s
        return interval_s * 1000 > self._left_ms(lifetime) + max_transit_ms + ROUNDING_MS

    def _can_return(self, topic_name: bytes) -> bool:
        """Return whether the bridge fetches a topic that it sends, under the same local name."""
        outbound = rule_for(self._outbound_rules, topic_name)
        if outbound is None:
            return False
        remote_name = outbound.rename(topic_name)
        inbound = rule_for(self._inbound_rules, remote_name)
        return inbound is not None and inbound.rename(remote_name) == topic_name

    def _interval_s(self, properties: bytes) -> int:
        if not self._has_properties:
            return _UNKNOWN
        return expiry_interval_s(properties) if expires(properties) else _NEVER

    def _left_ms(self, lifetime: Lifetime) -> float:
        return lifetime.interval_s * 1000 - self._core.time.age_ms(lifetime.crossed_ms) * SLOWEST_CLOCK

    def _sweep(self) -> None:
        """Delete the records of the values that have expired on the other broker."""
        obsolete = [
            topic_name
            for topic_name, lifetime in self._lifetimes.items()
            if lifetime.interval_s != _UNKNOWN and self._left_ms(lifetime) < -SWEEP_DELAY_MS
        ]
        for topic_name in obsolete:
            del self._lifetimes[topic_name]
        self._core.store([(self._prefix + topic_name, None) for topic_name in obsolete], Durability.FAST)
        self._sweep_at = max(MIN_SWEEP, 2 * len(self._lifetimes))

    def _store(self, topic_name: bytes, record: bytes | None) -> None:
        key = self._prefix + topic_name
        if self._core.storage.meta.get(key) != record:
            self._core.store([(key, record)], Durability.FAST)
