"""The margins of a search: the times before and after its period, in which only a topic's nearest reading matters."""

from highway.readings.selection import Period

_NEAR_MS = 86_400_000  # most sensors have a reading within a day before any period
_DOUBLINGS = 10  # up to 512 days


class Margins:
    """Tracks the period that must still be searched for each topic. It narrows as the caller finds readings."""

    def __init__(self, period: Period, widest: Period, *, is_gradual: bool = False) -> None:
        """With `is_gradual`, the search goes back in stages that double, and the caller must honour `Run.place`.

        Without stages, a machine that stood still over the weekend would have its whole year decoded, oldest first.
        """
        self._widest = widest
        starts_ms = (period.from_ms - (_NEAR_MS << count) for count in range(_DOUBLINGS if is_gradual else 1))
        # The times that divide the search into stages, newest first.
        self.stages_ms = [start_ms for start_ms in starts_ms if start_ms > widest.from_ms]
        self._narrowed: dict[bytes, Period] = {}

    def wanted(self, topic: bytes) -> Period:
        return self._narrowed.get(topic, self._widest)

    def narrow(self, topic: bytes, from_ms: int | None, until_ms: int | None) -> None:
        """Limit a topic's search to the time between its nearest known readings before and after the period."""
        self._narrowed[topic] = Period(
            self._widest.from_ms if from_ms is None else max(from_ms, self._widest.from_ms),
            self._widest.until_ms if until_ms is None else until_ms,
        )
