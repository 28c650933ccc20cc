"""How many messages a bridge or sink may hand over at once."""

# The window grows by this much per delivered message, so about one attempt in seven fails at a target's limit.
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
        """Shrink to half of the `failed` messages of an attempt, or half the window if that is less; at least 1."""
        self._size = max(1.0, min(failed, self._size) // 2)

    def grow(self, arrived: int) -> None:
        self._size = min(self._size + arrived * GROWTH, self._most)
