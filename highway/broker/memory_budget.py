"""One budget for what clients make the broker keep beyond the usual: `limits.max_held_bytes`.

The limits of one client are wide, and a device can invent client ids. So each holder has a usual size, which the limits
of sessions and connections bound, and all that exceeds it counts here. A user gets no more than it leaves free: alone
that is half of the budget, so that others still find room. Anonymous clients count as one user.

    holder                  counts                                    without room
    client id               its will                                  `publishing/wills.py`
    `Subscriptions`         filters, and positions in many logs       the filter is refused
    `Session`               packet ids of unreleased QoS 2 messages   the connection is closed
    `Inflight`              copies of messages that no log holds      the message is sent with QoS 0
    `Client`                the topic names of its aliases            the connection is closed

Stored state is always loaded, also above the limit. Sizes are estimates in bytes. Owner: the event loop.
"""

from collections import Counter
from collections.abc import Callable, Hashable

LIMIT = "max_held_bytes"
USUAL_BYTES = 64 * 1024  # of each part of a session: 70 subscriptions, or 200 packet ids


def why_refused(what: str) -> str:
    """Return the reason for a refusal, for the client and the log."""
    return f"no room for {what}: the clients of this user hold their share of limits.{LIMIT}"


class MemoryBudget(dict[Hashable, tuple[str | None, int]]):
    """The user and the counted size of each holder that has more than is usual."""

    def __init__(self, limit: Callable[[], int], limited: Counter[str]) -> None:
        """`limited` counts the refusals."""
        super().__init__()
        self._limit = limit
        self._limited = limited
        self._by_owner: Counter[str | None] = Counter()
        self.total = 0

    def has_room(self, holder: Hashable, owner: str | None, size: int) -> bool:
        """Return whether a holder may have this size. One that doesn't grow always may."""
        _, before = self.get(holder, (None, 0))
        growth = size - before
        if growth <= 0 or self._by_owner[owner] + growth <= self._limit() - self.total - growth:
            return True
        self._limited[LIMIT] += 1
        return False

    def take(self, holder: Hashable, owner: str | None, size: int) -> bool:
        """Set the size of a holder if there is room; return whether there is."""
        has_room = self.has_room(holder, owner, size)
        if has_room:
            self.set(holder, owner, size)
        return has_room

    def set(self, holder: Hashable, owner: str | None, size: int) -> None:
        """Set the size of a holder, whether there is room or not. With 0 or less, it isn't counted any more."""
        self.release(holder)
        if size > 0:
            self[holder] = owner, size
            self._by_owner[owner] += size
            self.total += size

    def shrink(self, holder: Hashable, size: int) -> None:
        """Lower the size of a holder, if it is counted with more."""
        owner, before = self.get(holder, (None, 0))
        if before > max(size, 0):
            self.set(holder, owner, size)

    def release(self, holder: Hashable) -> None:
        """Stop counting a holder. Idempotent."""
        if holder in self:
            owner, size = self.pop(holder)
            self.total -= size
            self._by_owner[owner] -= size
            if not self._by_owner[owner]:
                del self._by_owner[owner]
