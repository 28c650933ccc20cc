"""The mean rate of a message counter, over a window that adapts to how often messages arrive.

A sensor sends nothing in most seconds, so its rate in the last second is usually 0. No fixed window suits both a busy
broker and a sensor that sends once an hour. So the window covers the last ten arrivals. Messages within 6 seconds count
as one arrival, so a full window is at least a minute long.
"""

from array import array
from itertools import pairwise

_ARRIVALS = 10
_ARRIVAL_S = 6.0  # messages within this time are one arrival
_STOPPED_PAUSES = 3  # the rate is 0 after a silence of this many times the longest recent pause
_YOUNG_PAUSE_S = 1200.0  # a pause of this length counts as normal until enough arrivals were observed


class Meter:
    """Computes the mean rate of one counter from samples of its value. Times are monotonic seconds."""

    __slots__ = ("_before", "_count", "_start", "_times")  # `per_topic` may need ten thousand meters

    def __init__(self, now: float, count: int) -> None:
        self._start = now
        self._count = count
        self._times = array("d")  # the start time of each recent arrival
        self._before = array("d")  # the count before each arrival

    def sample(self, now: float, count: int) -> None:
        """Note the value of the counter."""
        if count > self._count and (not self._times or now - self._times[-1] >= _ARRIVAL_S):
            self._times.append(now)
            self._before.append(self._count)
            del self._times[: -_ARRIVALS - 1], self._before[: -_ARRIVALS - 1]
        self._count = count

    def mean(self, now: float) -> dict[str, float]:
        """Return the mean rate as `per_second`, and the length of its averaging window as `seconds`."""
        times = self._times
        if not times or now <= self._start:
            return {"per_second": 0.0, "seconds": now - self._start}
        pauses = [later - earlier for earlier, later in pairwise(times)]
        if len(times) > _ARRIVALS:
            messages, seconds = self._before[-1] - self._before[0], times[-1] - times[0]
        else:
            messages, seconds = self._count - self._before[0], now - self._start
            pauses.append(_YOUNG_PAUSE_S)
        silence_s = now - times[-1]
        if silence_s > _STOPPED_PAUSES * max(pauses):
            return {"per_second": 0.0, "seconds": silence_s}
        return {"per_second": max(0.0, messages / seconds), "seconds": seconds}
