"""A subscriber that keeps its session across all crashes and must receive its messages of the SAFE log."""

import socket
import threading
import time
from collections import deque

from paho.mqtt.client import topic_matches_sub

from tests.harness import packets
from tests.harness.log_checker import LogChecker
from tests.harness.log_reader import StoredRecord
from tests.harness.raw_client import PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL, RawClient
from tests.harness.timing import PATIENCE_S

__all__ = ["PersistentSubscriber"]

_REMEMBERED_CHECKS = 50  # a crash may move the position back, but not further than this


class PersistentSubscriber:
    """One session over many connections. A thread acknowledges every message at once.

    At QoS 1, the broker may repeat messages after a crash. At QoS 2 it must not: the subscriber remembers the packet ids
    between PUBREC and PUBCOMP, as the specification requires from a receiver.
    """

    def __init__(self, topic_filter: str, qos: int, *, sleeps: bool = False) -> None:
        """One that `sleeps` is offline during the traffic, so it gets all messages from the disk."""
        self.sleeps = sleeps
        self._repeated_at_qos_2 = 0
        self._topic_filter = topic_filter
        self._qos = qos
        self._packet_ids: set[int] = set()  # QoS 2: between PUBREC and PUBCOMP
        self._new: dict[bytes, None] = {}  # received since the last check, in the order of the first arrival
        self._checked: deque[set[bytes]] = deque(maxlen=_REMEMBERED_CHECKS)
        self._changed = threading.Condition()
        self._client: RawClient | None = None
        self._thread: threading.Thread | None = None
        self._last_end_marker = b""
        self._is_durable = False  # whether the session must survive a crash

    def connect(self, port: int) -> None:
        """Connect, check that the broker still has the session, and start to receive."""
        assert self._client is None
        client = self._client = RawClient.connected(port, f"subscriber-{self._qos}-{self._topic_filter}", clean=False)
        if self._is_durable:
            assert client.session_present, "the broker lost a durable session"
        else:
            assert client.subscribe((self._topic_filter, self._qos)) == [self._qos]
            end_topic = self._topic_filter.partition("/")[0] + "/end"
            if not topic_matches_sub(self._topic_filter, end_topic):
                assert client.subscribe((end_topic, self._qos)) == [self._qos]
        self._thread = threading.Thread(target=self._read, args=(client,), daemon=True)
        self._thread.start()

    def _read(self, client: RawClient) -> None:
        try:
            while (found := client.read_packets()) is not None:
                acks = self._handle(found)
                if acks:
                    client.socket.sendall(acks)
        except OSError:
            return

    def _handle(self, found: list[tuple[int, bytes]]) -> bytes:
        acks = []
        with self._changed:
            for first_byte, body in found:
                if first_byte & 0xF0 == PUBLISH:
                    message = packets.parse_publish(first_byte, body)
                    acks.append(packets.ack(PUBACK if message.qos == 1 else PUBREC, message.packet_id))
                    if message.packet_id not in self._packet_ids:
                        self._add(message.payload, message.qos)
                    if message.qos == 2:
                        self._packet_ids.add(message.packet_id)
                elif first_byte & 0xF0 == PUBREL:
                    packet_id = int.from_bytes(body[:2], "big")
                    self._packet_ids.discard(packet_id)
                    acks.append(packets.ack(PUBCOMP, packet_id))
            self._changed.notify_all()
        return b"".join(acks)

    def _add(self, payload: bytes, qos: int) -> None:
        if payload in self._new or any(payload in payloads for payloads in self._checked):
            self._repeated_at_qos_2 += qos == 2
        else:
            self._new[payload] = None

    def drop(self) -> None:
        """End the connection without a DISCONNECT."""
        assert self._client is not None
        self._client.socket.shutdown(socket.SHUT_RDWR)
        self.disconnected()

    def disconnected(self) -> None:
        """Receive what the broker sent before its connection ended, and close the client."""
        assert self._client is not None
        assert self._thread is not None
        self._thread.join(PATIENCE_S)
        assert not self._thread.is_alive(), "the connection is still open although the broker has ended"
        self._client.close()
        self._client = None

    def check(self, records: list[StoredRecord], end_marker: StoredRecord, checker: LogChecker) -> None:
        """Wait for the end marker, disconnect, and compare the messages since the last check with the log's records."""
        deadline = time.monotonic() + PATIENCE_S
        with self._changed:
            while end_marker.payload not in self._new and time.monotonic() < deadline:
                self._changed.wait(0.1)
        assert self._client is not None
        self._client.socket.sendall(packets.DISCONNECT)
        self.disconnected()
        got = list(self._new)
        topics = {
            topic for topic in {record.topic for record in records} if topic_matches_sub(self._topic_filter, topic)
        }
        matching = [record for record in records if record.topic in topics or record.topic == end_marker.topic]
        expected = [record.payload for record in matching if record.payload != self._last_end_marker]
        expected.append(end_marker.payload)
        if got != expected:
            missing, extra = set(expected) - set(got), set(got) - set(expected)
            checker.add_fault(
                f"the QoS {self._qos} subscriber of {self._topic_filter} got {len(got)} of {len(expected)} messages: "
                f"missing {sorted(missing)[:3]}, never stored {sorted(extra)[:3]}"
            )
        if self._repeated_at_qos_2:
            checker.add_fault(f"the subscriber got {self._repeated_at_qos_2} messages twice at QoS 2")
            self._repeated_at_qos_2 = 0
        self._checked.append(set(expected))
        self._new = {}
        self._last_end_marker = end_marker.payload
        self._is_durable = True  # the marker was stored in the SAFE log after the SUBSCRIBE
