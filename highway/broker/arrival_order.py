"""The order of arrival: one number for each message, by which a reader merges the messages of several logs.

It is the commit time, followed by a counter. The counter isn't stored. So messages from disk have only their time, and
those of one millisecond in different logs may come in any order.
"""

from collections.abc import Callable

COUNTER_BITS = 20
NO_BOUND = 1 << 80  # higher than the arrival order of any message


class ArrivalOrder:
    """Numbers the messages of all logs."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._next = 0

    def take(self, count: int) -> range:
        """Return the numbers of the next `count` messages."""
        first = max(self._next, self._now_ms() << COUNTER_BITS)
        self._next = first + count
        return range(first, self._next)
