"""How many messages a bridge or sink may hand over at once."""

GROWTH = 1 / 8  # for each window of messages that arrive; so one attempt in seven fails at a target's limit


class Window:
    """A number of messages that is halved after a failure, and grows again with those that arrive."""

    def __init__(self, most: int) -> None:
        self._most = most
        self._size = float(most)

    @property
    def size(self) -> int:
        return int(self._size)

    def shrink(self, failed: int) -> None:
        """Allow half of the `failed` messages of an attempt, and at least one."""
        self._size = max(1.0, min(failed, self._size) // 2)

    def grow(self, arrived: int) -> None:
        self._size = min(self._size + arrived * GROWTH, self._most)
