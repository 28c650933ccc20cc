"""Count the messages that an MQTT 5 client has in flight to the broker."""

from collections.abc import Iterable


class ReceiveWindow:
    """The Receive Maximum that the broker grants to an MQTT 5 client. 5.0 [MQTT-3.3.4-7]

    A QoS 1 message is in flight until its PUBACK is written, a QoS 2 message until its PUBREL arrives. Each connection
    starts with the full quota (section 4.9).
    """

    __slots__ = ("_limit", "_qos_2_ids", "_unacknowledged")

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._qos_2_ids: set[int] = set()  # packet ids of the QoS 2 messages in flight
        self._unacknowledged = 0  # QoS 1 messages whose PUBACK is not written

    def take(self, count: int, qos_2_ids: Iterable[int]) -> bool:
        """Count `count` QoS 1 messages, and QoS 2 messages with these packet ids; return False above the limit."""
        self._unacknowledged += count
        self._qos_2_ids.update(qos_2_ids)
        return self._unacknowledged + len(self._qos_2_ids) <= self._limit

    def released(self, packet_ids: Iterable[int]) -> None:
        """Remove QoS 2 messages that were released or refused."""
        self._qos_2_ids.difference_update(packet_ids)

    def written(self, count: int) -> None:
        """Remove `count` QoS 1 messages whose PUBACK was written."""
        self._unacknowledged -= count
