"""A field gateway that publishes at QoS 2 through all crashes. Every message must be stored exactly once and in order."""

import threading
from collections.abc import Iterable

from tests.harness import packets
from tests.harness.log_checker import LogChecker
from tests.harness.log_reader import StoredRecord
from tests.harness.raw_client import PUBCOMP, PUBREC, RawClient
from tests.harness.timing import PATIENCE_S

__all__ = ["Gateway"]


class Gateway:
    """Publishes messages 0, 1, 2, ... to one topic, with up to `window` unfinished QoS 2 exchanges.

    After a reconnect it resends as the specification requires: PUBREL for messages with a PUBREC, and PUBLISH with DUP for
    all others. It reuses each packet id as soon as it is free.
    """

    def __init__(self, topic: str, *, window: int) -> None:
        self.topic = topic
        self.received = 0  # messages that the broker answered with PUBREC
        self._window = window
        self._next_number = 0
        self._next_stored = 0  # the number of the next message in the log
        # Packet id -> (number, whether PUBREC has come), in the order of sending.
        self._inflight: dict[int, tuple[int, bool]] = {}
        self._client: RawClient | None = None
        self._thread: threading.Thread | None = None
        self._is_durable = False  # whether the session must survive a crash

    def connect(self, port: int) -> None:
        """Connect, and check that the broker still has the session."""
        client = self._client = RawClient.connected(port, "gateway", clean=False)
        assert client.session_present or not self._is_durable, "the broker lost a durable session"

    def start(self) -> None:
        """Resend unfinished messages, then publish until the connection ends."""
        assert self._client is not None
        self._thread = threading.Thread(target=self._run, args=(self._client,), daemon=True)
        self._thread.start()

    def _run(self, client: RawClient) -> None:
        try:
            client.send(b"".join([*self._resent_packets(), *self._new_packets()]))
            while (found := client.read_packets()) is not None:
                client.send(b"".join([*self._answers(found), *self._new_packets()]))
        except OSError:
            return

    def _resent_packets(self) -> Iterable[bytes]:
        for packet_id, (number, received) in self._inflight.items():
            if received:
                yield packets.ack(0x62, packet_id)
            else:
                yield packets.publish(self.topic, b"%d" % number, qos=2, packet_id=packet_id, dup=True)

    def _new_packets(self) -> Iterable[bytes]:
        while len(self._inflight) < self._window:
            packet_id = next(number for number in range(1, 65536) if number not in self._inflight)
            self._inflight[packet_id] = (self._next_number, False)
            yield packets.publish(self.topic, b"%d" % self._next_number, qos=2, packet_id=packet_id)
            self._next_number += 1

    def _answers(self, found: list[tuple[int, bytes]]) -> Iterable[bytes]:
        for first_byte, body in found:
            packet_id = int.from_bytes(body[:2], "big")
            if first_byte & 0xF0 == PUBREC:
                number, received = self._inflight[packet_id]
                self.received += not received
                self._inflight[packet_id] = (number, True)
                yield packets.ack(0x62, packet_id)
            elif first_byte & 0xF0 == PUBCOMP:
                del self._inflight[packet_id]

    def disconnected(self) -> None:
        """Handle what the broker sent before its connection ended, and close the client."""
        if self._client is None or self._thread is None:
            return
        self._thread.join(PATIENCE_S)
        assert not self._thread.is_alive(), "the connection is still open although the broker has ended"
        self._client.close()
        self._client = None

    def check(self, records: list[StoredRecord], checker: LogChecker) -> None:
        """Compare the records since the last check with the messages that were sent."""
        for record in records:
            if record.topic != self.topic:
                continue
            if record.payload != b"%d" % self._next_stored:
                checker.add_fault(f"{record}: message {self._next_stored} of the gateway should be here")
            self._next_stored = int(record.payload) + 1
        unanswered = {number for number, received in self._inflight.values() if not received}
        received = [number for number in range(self._next_stored, self._next_number) if number not in unanswered]
        if received:
            checker.add_fault(f"message {received[0]} of the gateway has a PUBREC but is not stored")
        self._is_durable = self._is_durable or self._next_stored > 0
