"""Limit the number of messages that a bridge or sink has in flight."""

# The window grows by this much per delivered message. If the target limits how many messages it accepts at once, about
# one attempt in seven then exceeds that limit and fails.
GROWTH = 1 / 8


class Window:
    """A limit on messages in flight, which is halved after a failure and grows with each delivered message."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._size = float(most)

    @property
    def size(self) -> int:
        return int(self._size)

    def shrink(self, failed: int) -> None:
        """After a failure, shrink to half of `failed` (a message count) or half the current size, whichever is less.

        The size never falls below 1.
        """
        self._size = max(1.0, min(failed, self._size) // 2)

    def grow(self, arrived: int) -> None:
        self._size = min(self._size + arrived * GROWTH, self._most)
