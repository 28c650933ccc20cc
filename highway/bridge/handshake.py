"""Log in to the other broker, with less if it refuses what is optional, and learn its limits."""

import asyncio
import logging
from dataclasses import dataclass, replace

from highway.broker.extensions.ages import CLOCK
from highway.broker.extensions.bridge_properties import VERSION, number_in
from highway.config.bridges import BridgeSection
from highway.mqtt import MAX_PACKET_BYTES, ConnackPacket, ConnectPacket, PropertyId, ReasonCode

from .connection import Connection, ConnectionFailedError, NoAnswerError, connect

logger = logging.getLogger("highway.bridge")

# An outage looks like a slow link. The time for connecting grows up to the longest `backoff`, but at least by this factor.
MIN_GROWTH = 8
MAX_ABANDONED = 3  # older attempts are taken for lost


@dataclass(frozen=True, slots=True)
class Peer:
    """What the other broker has said about itself in its CONNACK."""

    has_session: bool = False
    highway: str = ""  # the name of another Highway
    is_current: bool = False  # it is a Highway with this version of `highway.broker.extensions.bridge_properties`
    keep_alive_s: int | None = None  # 5.0 [MQTT-3.2.2-21]
    receive_maximum: int = 65_535  # 5.0 [MQTT-3.3.4-7]
    max_packet_bytes: int = MAX_PACKET_BYTES  # 5.0 [MQTT-3.2.2-15]
    max_qos: int = 1  # 5.0 [MQTT-3.2.2-11]
    has_retain: bool = True  # 5.0 [MQTT-3.2.2-14]
    has_wildcards: bool = True
    time_ms: int = 0  # the Unix time of another Highway; 0 if it has told none
    clock_ms: int | None = None  # of a Highway that tells the ages of messages

    @property
    def has_bookmarks(self) -> bool:
        return self.clock_ms is not None


def _peer_of(connack: ConnackPacket) -> Peer:
    granted, unlimited = connack.properties, Peer()
    highway = granted.first_user_property("highway") or ""
    clock = granted.first_user_property(CLOCK) if highway else None
    return Peer(
        has_session=connack.session_present,
        highway=highway,
        is_current=bool(highway) and granted.first_user_property("bridge") == VERSION,
        keep_alive_s=granted.server_keep_alive,
        receive_maximum=granted.receive_maximum or unlimited.receive_maximum,
        max_packet_bytes=granted.maximum_packet_size or unlimited.max_packet_bytes,
        max_qos=granted.get(PropertyId.MAXIMUM_QOS, 1),
        has_retain=granted.retain_available != 0,
        has_wildcards=granted.get(PropertyId.WILDCARD_SUBSCRIPTION_AVAILABLE) != 0,
        clock_ms=None if clock is None else number_in(clock),
        time_ms=number_in(granted.first_user_property("time") or "") if highway else 0,
    )


class Handshake:
    """Opens the connections of one bridge."""

    def __init__(self, section: BridgeSection) -> None:
        self.timeout_s = section.connect_timeout / 1000  # for each step of the next attempt
        self._abandoned = 0  # attempts whose CONNECT may still arrive
        self._section = section
        self._plain: set[str] = set()  # addresses that refuse the bridge bit

    async def connect(self, address: str, packet: ConnectPacket) -> tuple[Connection, Peer]:
        """Connect, with the password as its file has it now. Raises HighwayError."""
        if self._section.password is not None:
            password = await asyncio.to_thread(self._section.password.read)
            packet = replace(packet, password=password.encode())
        plain = replace(packet, is_bridge=False)
        if not packet.is_bridge or address in self._plain:
            return await self._log_in(address, plain)
        try:
            return await self._log_in(address, packet)
        except ConnectionFailedError as error:
            is_refused = error.reason_code == ReasonCode.UNSUPPORTED_PROTOCOL_VERSION
            if not is_refused and not error.by_peer:
                raise
        connection, peer = await self._log_in(address, plain)
        if not is_refused:
            # Some brokers close without an answer, but so does a bad link. Now that the link works, try once more.
            # `peer` stays, because only the first answer tells whether the session was lost.
            connection.close()
            try:
                connection, _ = await self._log_in(address, packet)
            except ConnectionFailedError:
                connection, _ = await self._log_in(address, plain)
            else:
                return connection, peer
        self._plain.add(address)
        logger.warning("%s refuses the bridge bit: using plain MQTT 3.1.1, in which it may send messages back", address)
        return connection, peer

    def explains_takeover(self) -> bool:
        """Return whether the CONNECT of an abandoned attempt may have arrived after all. Each explains one takeover."""
        was_abandoned = self._abandoned > 0
        self._abandoned -= was_abandoned
        return was_abandoned

    async def _log_in(self, address: str, packet: ConnectPacket) -> tuple[Connection, Peer]:
        """Connect, with a will that the other broker supports: 5.0 [MQTT-3.2.2-12], [MQTT-3.2.2-13]."""
        while True:
            try:
                connection, connack = await connect(address, self._section, packet, self.timeout_s)
            except NoAnswerError:
                self._abandoned = min(self._abandoned + 1, MAX_ABANDONED)
                longest_s = max(self._section.backoff[1], MIN_GROWTH * self._section.connect_timeout) / 1000
                self.timeout_s = min(2 * self.timeout_s, longest_s)
                raise
            except ConnectionFailedError as error:
                will = packet.will
                if will is not None and will.retain and error.reason_code == ReasonCode.RETAIN_NOT_SUPPORTED:
                    packet = replace(packet, will=replace(will, retain=False))
                elif will is not None and will.qos and error.reason_code == ReasonCode.QOS_NOT_SUPPORTED:
                    packet = replace(packet, will=replace(will, qos=0))
                else:
                    raise
            else:
                # TLS takes up to two round trips.
                self.timeout_s = max(self._section.connect_timeout / 1000, 3 * connection.round_trip_s)
                return connection, _peer_of(connack)
