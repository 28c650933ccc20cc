"""Detect rows that may repeat published readings under slightly different timestamps.

While Highway runs in parallel with an older system, each system timestamps a reading on arrival. The timestamps in the
old system's export then differ slightly from Highway's, so an import would store those readings twice.
"""

MAX_SKEW_MS = 5000  # how far apart two systems are assumed to stamp the same reading


class Overlap:
    """Detects whether one sensor's new rows overlap in time with published readings that match no row.

    Call `add_published` and `add_new_row` in timestamp order.
    """

    def __init__(self) -> None:
        self._first_published_ms: int | None = None
        self._last_published_ms = 0
        # The new rows that are nearest to the first published reading.
        self._row_before_ms: int | None = None
        self._row_after_ms: int | None = None

    def add_published(self, time_ms: int) -> None:
        if self._first_published_ms is None:
            self._first_published_ms = time_ms
        self._last_published_ms = time_ms

    def add_new_row(self, time_ms: int) -> None:
        if self._first_published_ms is None:
            self._row_before_ms = time_ms
        elif self._row_after_ms is None:
            self._row_after_ms = time_ms

    @property
    def until_ms(self) -> int | None:
        """The value of --until that avoids the overlap, or None if no published reading lies among the new rows."""
        before_ms, published_ms, after_ms = self._row_before_ms, self._first_published_ms, self._row_after_ms
        if published_ms is None or after_ms is None:
            return None
        if before_ms is None:
            return published_ms if after_ms <= self._last_published_ms else None
        # If the old system stamped first, its copy of the first published reading is the row just before that reading.
        is_copy = published_ms - before_ms < min(after_ms - published_ms, MAX_SKEW_MS)
        return before_ms if is_copy else published_ms
