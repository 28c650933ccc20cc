"""The margins of a search: the times before and after its period, in which only a topic's nearest reading matters."""

from highway.readings.reducers import Point
from highway.readings.selection import Period

_NEAR_MS = 86_400_000


class Margins:
    """Tracks the period that must still be searched for each topic. It narrows as the caller finds readings."""

    def __init__(self, period: Period, widest: Period) -> None:
        self._widest = widest
        # A search reads records from before this time last, because most sensors have a reading between this time and
        # the start of the period.
        self.near_ms = period.from_ms - _NEAR_MS
        self._narrowed: dict[bytes, Period] = {}

    def wanted(self, topic: bytes) -> Period:
        return self._narrowed.get(topic, self._widest)

    def narrow(self, topic: bytes, before: Point | None, after: Point | None) -> None:
        """Limit a topic's search to the time between its nearest known readings before and after the period."""
        self._narrowed[topic] = Period(
            self._widest.from_ms if before is None else before[1],
            self._widest.until_ms if after is None else after[1],
        )
