"""A queue for outgoing PUBLISH packets that can't be written yet. Later packets queue behind them, to keep the order.

A persistent session gets a QoS 2 message only once its packet id is stored. If the message had another id after a
crash, the receiver would mistake the resend for a new message. A member of a stored group gets a QoS 2 message only
once the group's position has been stored, because otherwise another member would get the message after a crash.

A message that no log holds can't wait in the log for a CONNACK or SUBACK, so it waits here.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass


@dataclass(slots=True)
class QueuedPackets:
    """Packets that are encoded and not written yet."""

    data: bytes
    count: int
    payload_bytes: int
    is_ready: bool
    give_back: Callable[[], None] | None = None  # returns the messages to their group if they are never written

    def release(self) -> None:
        """Let the packets be written as soon as all earlier ones are."""
        self.is_ready = True


class Outbox:
    """The queued packets of one connection, in their order."""

    __slots__ = ("_answer", "_queue", "queued_bytes")

    def __init__(self) -> None:
        self._queue: deque[QueuedPackets] = deque()
        self._answer: QueuedPackets | None = None  # empty entry that blocks the queue until CONNACK or SUBACK is sent
        self.queued_bytes = 0

    @property
    def is_empty(self) -> bool:
        return not self._queue

    def add(self, queued: QueuedPackets) -> None:
        self._queue.append(queued)
        self.queued_bytes += len(queued.data)

    def wait_for_answers(self) -> None:
        """Queue the next packets until `answered` is called."""
        if self._answer is None:
            self._answer = QueuedPackets(b"", 0, 0, is_ready=False)
            self.add(self._answer)

    def answered(self) -> None:
        if self._answer is not None:
            self._answer.release()
            self._answer = None

    def give_back(self) -> None:
        """Return the messages that were not written to their groups, because the session ends."""
        for queued in self._queue:
            if queued.give_back is not None:
                queued.give_back()

    def take_ready(self) -> list[QueuedPackets]:
        """Remove and return the packets that may be written now."""
        ready = []
        while self._queue and self._queue[0].is_ready:
            first = self._queue.popleft()
            self.queued_bytes -= len(first.data)
            if first.data:
                ready.append(first)
        return ready
