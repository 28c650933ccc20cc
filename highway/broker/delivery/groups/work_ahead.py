"""The reduced in-flight window of a group member, which `limits.share_ahead` enables.

A member gets `MIN_AHEAD` messages, plus as many as it acknowledges within `share_ahead`. Further messages wait in the
log for the members that are quicker, or that join later. Only the group's own messages count, so the client's other
subscriptions neither fill this window nor enlarge it.

The limit is off by default, because a worker that acknowledges only after more than `MIN_AHEAD` messages would wait for
ever.
"""

from highway.broker.sessions.recipient import Recipient

MIN_AHEAD = 20


class MessageRate:
    """A moving estimate of messages per second. `per_second` is its value at the last `count`."""

    __slots__ = ("_counted_at", "per_second")

    def __init__(self) -> None:
        self.per_second = self._counted_at = 0.0

    def count(self, messages: int, now: float) -> None:
        self.per_second = self.at(now) + messages
        self._counted_at = now

    def at(self, now: float) -> float:
        """Return the estimate at a monotonic time. It falls to 0 within a second of the last `count`."""
        share_kept = max(0, 1 - (now - self._counted_at))
        return self.per_second * share_kept


class Prefetch:
    """Tracks a member's unacknowledged group messages on this connection, and its acknowledgement rate."""

    __slots__ = ("_acknowledged", "_ahead_s", "_packet_ids", "_recipient", "_without_id")

    def __init__(self, recipient: Recipient, ahead_ms: int) -> None:
        self._recipient = recipient
        self._ahead_s = ahead_ms / 1000
        self._packet_ids: set[int] = set()  # packet ids of the member's unacknowledged messages from this group
        self._acknowledged = MessageRate()
        self._without_id = MessageRate()  # the rate of QoS 0 messages, which have no packet id

    @property
    def capacity(self) -> int:
        """Return how many more unacknowledged messages of the group the member may have."""
        return MIN_AHEAD + int(self._ahead_s * self._acknowledged.per_second) - len(self._packet_ids)

    @property
    def expected_without_id(self) -> int:
        """Estimate how many QoS 0 messages the member takes within `share_ahead`. They don't use its window."""
        return int(self._ahead_s * self._without_id.per_second)

    def note_given(self, packet_id: int) -> None:
        """Count a message of the group; its packet id is 0 if it needs no acknowledgement."""
        if packet_id:
            self._packet_ids.add(packet_id)
        self._without_id.count(not packet_id, self._recipient.monotonic())

    def note_acknowledgements(self) -> None:
        """Count the messages of the group that are no longer in flight."""
        done = self._recipient.inflight.unused_among(self._packet_ids)
        if done:
            self._packet_ids -= done
            self._acknowledged.count(len(done), self._recipient.monotonic())
