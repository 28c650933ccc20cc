"""Find the sensors whose values change while their timestamp doesn't, which puts a whole chart on one instant.

Eclipse Tahu's Python library does that by default: it stamps each metric with the start time of the program.

Owner: the event loop. Nothing is stored, because the next readings show the problem again.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from highway.broker.devices import MAX_TOPICS

# Both thresholds must be reached, because a working clock with one-second resolution also repeats timestamps in a
# burst.
MIN_CHANGES = 5
MIN_SPAN_MS = 5000


@dataclass(slots=True)
class _Run:
    """Consecutive messages of a topic with the same timestamp."""

    time_ms: int
    first_arrival_ms: int
    hashes: dict[str, int]  # the hash of each field's last value, because values may be long texts
    changes: int


class StoppedClocks:
    """The clocks of the sensors of one sink."""

    def __init__(self) -> None:
        self.topics: set[bytes] = set()  # the topics whose timestamp has stopped advancing
        self._runs: dict[bytes, _Run] = {}

    def note(
        self, topic_name: bytes, time_ms: int, arrival_ms: int, values: Mapping[str, object], *, is_change: bool
    ) -> None:
        """Note a message's newest reading. `is_change` is False for a birth, which reports unchanged values too."""
        hashes = dict(zip(values, map(hash, values.values()), strict=True))
        run = self._runs.get(topic_name)
        if run is None or run.time_ms != time_ms:
            self.topics.discard(topic_name)
            if run is not None or len(self._runs) < MAX_TOPICS:
                self._runs[topic_name] = _Run(time_ms, arrival_ms, hashes, int(is_change))
            return
        has_changed = any(run.hashes.get(name, value) != value for name, value in hashes.items())
        if not is_change:
            run.hashes.clear()  # a birth may declare other metrics
        run.hashes.update(hashes)
        run.changes += has_changed
        if has_changed and run.changes >= MIN_CHANGES and arrival_ms - run.first_arrival_ms >= MIN_SPAN_MS:
            self.topics.add(topic_name)

    def forget(self, topic_name: bytes) -> None:
        self.topics.discard(topic_name)
        self._runs.pop(topic_name, None)
