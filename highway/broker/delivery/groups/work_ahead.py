"""The small window of a group's member, with `limits.share_ahead`.

A member gets a few messages, and as many more as it acknowledges in that time. The others wait in the log for the members
that are quicker, or that join later. Only the group's own messages count, so the client's other subscriptions neither
fill this window nor enlarge it.

It is not the default, because a worker that acknowledges only after more than `MIN_AHEAD` messages would wait for ever.
"""

from highway.broker.sessions.recipient import Recipient

MIN_AHEAD = 20


class _Rate:
    """About how many messages were counted in the second before the last count."""

    __slots__ = ("_counted_at", "per_second")

    def __init__(self) -> None:
        self.per_second = self._counted_at = 0.0

    def count(self, messages: int, now: float) -> None:
        share_kept = max(0, 1 - (now - self._counted_at))
        self.per_second = self.per_second * share_kept + messages
        self._counted_at = now


class WorkAhead:
    """What one member has got from its group on this connection, and how quickly it works."""

    __slots__ = ("_acknowledged", "_ahead_s", "_packet_ids", "_recipient", "_without_id")

    def __init__(self, recipient: Recipient, ahead_ms: int) -> None:
        self._recipient = recipient
        self._ahead_s = ahead_ms / 1000
        self._packet_ids: set[int] = set()  # of the group's unacknowledged messages
        self._acknowledged = _Rate()
        self._without_id = _Rate()  # messages with QoS 0

    @property
    def room(self) -> int:
        """Return how many more unacknowledged messages of the group the member may have."""
        return MIN_AHEAD + int(self._ahead_s * self._acknowledged.per_second) - len(self._packet_ids)

    @property
    def expected_without_id(self) -> int:
        """Return how many messages with QoS 0 the member is likely to take in addition, which need no room."""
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
