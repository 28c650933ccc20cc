"""Track at which node each recent message was published. Shared subscriptions prefer to deliver it at that node."""

from bisect import bisect_right
from collections.abc import Iterator

_MAX_RUNS = 20_000  # how many offset ranges to remember; shared subscriptions need only the last few seconds


class Writers:
    """Ranges of consecutive offsets that were written by the same node. The log must call `add` for every batch."""

    def __init__(self, start: int) -> None:
        self._ends = [start]
        # For each end offset in `_ends`, the node that wrote the range; "" means unknown, and "-" a gap.
        self._nodes = [""]

    def add(self, start: int, end: int, writer: int) -> None:
        """Record that the node with the id `writer` stored the offsets [start, end)."""
        for node, run_end in (("-", start), (f"{writer:x}", end)):  # "-" marks a gap, which no node wrote
            if run_end <= self._ends[-1]:
                continue
            if node == self._nodes[-1]:
                self._ends[-1] = run_end
            else:
                self._ends.append(run_end)
                self._nodes.append(node)
        if len(self._ends) > _MAX_RUNS:
            del self._ends[: _MAX_RUNS // 2]
            self._nodes[: _MAX_RUNS // 2 + 1] = [""]

    def runs(self, start: int, end: int) -> Iterator[tuple[int, int, str]]:
        """Yield (start, end, node) for each range within [start, end). See `storage.interface.SharedLog.writers`."""
        index = bisect_right(self._ends, start)
        while start < end and index < len(self._ends):
            stop = min(end, self._ends[index])
            yield start, stop, self._nodes[index]
            start, index = stop, index + 1
        if start < end:
            yield start, end, "-"
