"""The memory quota that all clients share: `limits.max_held_bytes`.

The per-client limits are generous, and a device can invent client ids. So each object that holds client data (a
"holder") has a fixed allowance, whose total is bounded by the session and connection limits. Memory beyond the
allowance is charged here. A user may take at most half of what the other users leave free. Anonymous clients count as
one user.

    holder                  counts                                    if the quota is exhausted
    client id               its will                                  `publishing/wills.py`
    `Subscriptions`         filters, and positions in many logs       the filter is refused
    `Session`               packet ids of unreleased QoS 2 messages   the connection is closed
    `Inflight`              copies of messages that no log holds      the message is sent with QoS 0
    `Client`                the topic names of its aliases            the connection is closed

Stored state is always loaded, even above the limit. Sizes are estimates in bytes. Use this module only on the event
loop's thread.
"""

from collections import Counter
from collections.abc import Callable, Hashable

LIMIT = "max_held_bytes"
USUAL_BYTES = 64 * 1024  # the free allowance of each part of a session: about 70 subscriptions, or 200 packet ids


def why_refused(what: str) -> str:
    """Return the reason for a refusal, for the client and the log."""
    return f"no room for {what}: the clients of this user hold their share of limits.{LIMIT}"


class MemoryBudget(dict[Hashable, tuple[str | None, int]]):
    """Maps each object that exceeds its free allowance (a "holder") to its user and its charged bytes."""

    def __init__(self, limit: Callable[[], int], limited: Counter[str]) -> None:
        """Create an empty budget. `limit` returns the quota in bytes, and refusals are counted in `limited`."""
        super().__init__()
        self._limit = limit
        self._limited = limited
        self._by_owner: Counter[str | None] = Counter()
        self.total = 0

    def has_capacity(self, holder: Hashable, owner: str | None, size: int) -> bool:
        """Return whether the quota allows a holder to have `size` bytes. If not, count the refusal.

        A holder that doesn't grow is never refused.
        """
        _, before = self.get(holder, (None, 0))
        growth = size - before
        if growth <= 0 or self._by_owner[owner] + growth <= self._limit() - self.total - growth:
            return True
        self._limited[LIMIT] += 1
        return False

    def take(self, holder: Hashable, owner: str | None, size: int) -> bool:
        """Set a holder's charge to `size` if the quota allows it; return whether it does."""
        has_capacity = self.has_capacity(holder, owner, size)
        if has_capacity:
            self.set(holder, owner, size)
        return has_capacity

    def set(self, holder: Hashable, owner: str | None, size: int) -> None:
        """Set a holder's charge to `size`, even beyond the quota. A size of 0 or less releases the holder."""
        self.release(holder)
        if size > 0:
            self[holder] = owner, size
            self._by_owner[owner] += size
            self.total += size

    def shrink(self, holder: Hashable, size: int) -> None:
        """Lower a holder's charge to `size`. Never raise it."""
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
