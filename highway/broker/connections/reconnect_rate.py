"""Enforce `limits.reconnect_rate`, or two devices with one client id would take over its session without end.

The excess connections of a client id wait in the order in which they were opened, because a newer login would make the
broker refuse the older ones (`Admission.check_order`). The rate is charged when a connection gets its turn. If abandoned
attempts were charged, an impatient device would stay in debt for ever.
"""

from bisect import insort
from collections.abc import Callable
from dataclasses import dataclass
from operator import attrgetter

from highway.broker.access.rates import MAX_WAIT_S
from highway.broker.access.token_bucket import TokenBuckets
from highway.broker.core import Core


@dataclass(slots=True, eq=False)
class Place:
    """A connection's place in its line."""

    opened_at: float
    go_on: Callable[[], None] | None = None

    def wait(self, go_on: Callable[[], None]) -> None:
        self.go_on = go_on


class ReconnectRate:
    """The reconnect rates of all clients, and the connections that wait for them. Keys are those of `rate_key`."""

    def __init__(self, core: Core) -> None:
        self._core = core
        self._buckets = TokenBuckets()
        self._lines: dict[str, list[Place]] = {}  # oldest first

    def admits(self, key: str) -> bool:
        """Charge a connection if it may log in now. Otherwise return False; the caller must then `join`."""
        if key in self._lines:
            return False
        core = self._core
        return not self._buckets.take(key, core.settings.reconnect_rate, 1, core.clock.monotonic(), on_credit=False)

    def join(self, key: str, opened_at: float) -> Place:
        """Put a connection in its line. The caller must `leave` after its turn has come, or if the connection ends."""
        self._core.counters.limited["reconnect_rate"] += 1
        if key not in self._lines:
            self._lines[key] = []
            self._core.scheduler.call_soon(self._serve, key)
        place = Place(opened_at)
        insort(self._lines[key], place, key=attrgetter("opened_at"))
        return place

    def leave(self, key: str, place: Place) -> None:
        self._lines[key].remove(place)
        place.go_on = None

    def _serve(self, key: str) -> None:
        core, line = self._core, self._lines[key]
        if not line:
            del self._lines[key]
            return
        delay_s = self._buckets.take(key, core.settings.reconnect_rate, 1, core.clock.monotonic(), on_credit=False)
        core.scheduler.call_later(min(delay_s, MAX_WAIT_S), self._serve, key)
        if not delay_s:
            assert line[0].go_on is not None
            line[0].go_on()
