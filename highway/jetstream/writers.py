"""Which node has written the recent records of a log."""

from bisect import bisect_right
from collections.abc import Iterator

_MAX_RUNS = 20_000  # groups need those of the last seconds


class Writers:
    """Runs of offsets with the same writer, since this node began to follow the log."""

    def __init__(self, start: int) -> None:
        self._ends = [start]
        self._nodes = [""]  # the writer of the offsets below each end; that of the first run isn't known

    def add(self, start: int, end: int, writer: int) -> None:
        """Note the next records of the log."""
        for node, run_end in (("-", start), (f"{writer:x}", end)):  # no node has written the offsets of a gap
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
        """See `storage.interface.SharedLog.writers`."""
        index = bisect_right(self._ends, start)
        while start < end and index < len(self._ends):
            stop = min(end, self._ends[index])
            yield start, stop, self._nodes[index]
            start, index = stop, index + 1
        if start < end:
            yield start, end, "-"
