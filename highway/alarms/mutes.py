"""Mutes: for a while, the alarms of some sensors cause no notifications. All nodes of a cluster know the mutes.

    M/ NUL <topic filter>    JSON: when the mute began, and when it ends

An expired mute stays stored. A sink that wasn't running when the mute expired can then still report the open alarms
that the mute suppressed.

Owner: the event loop.
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from pydantic_core import from_json, to_json

from highway.broker.access.synced_keys import SyncedKeys
from highway.broker.core import Core
from highway.broker.topic_tables import TopicMap
from highway.errors import HighwayError
from highway.foundations.stored_keys import MUTE

MAX_MUTES = 1000
MAX_MUTE_MS = 366 * 86_400_000
_ENDED_KEPT_MS = 30 * 86_400_000  # how long an expired mute is kept; equal to the retention of the alarm log


class Mute(NamedTuple):
    """One mute. The times are Unix times."""

    topic_filter: bytes
    since_ms: int
    until_ms: int


class MutedSensors:
    """Looks up which sensors a set of mutes covers."""

    def __init__(self, mutes: Iterable[Mute]) -> None:
        self._ends_ms: TopicMap[int] = TopicMap()
        for mute in mutes:
            self._ends_ms.set(mute.topic_filter, mute.until_ms)

    def until_ms(self, sensor: bytes) -> int:
        """Return the end of a sensor's last mute; 0 if it has none. `#` means all sensors, as in `alarm.selects`."""
        if not self._ends_ms:
            return 0
        return max([self._ends_ms.get(b"#", 0), *self._ends_ms.match(sensor)])


class Mutes:
    """The stored mutes. They can be changed while the disk is full."""

    def __init__(self, core: Core) -> None:
        self._clock = core.clock
        self._state = SyncedKeys(core.storage, MUTE + b"\0")
        self.watchers: set[Callable[[], None]] = set()  # called when this node or another node changes a mute
        core.peers.follow(MUTE, lambda _: self._announce())

    def _announce(self) -> None:
        for watcher in self.watchers:
            watcher()

    def all(self) -> list[Mute]:
        """Return all stored mutes, including the expired ones."""
        stored = ((name, self._state.get(name)) for name in self._state.names())
        return [Mute(name.encode(), *from_json(times)) for name, times in stored if times is not None]

    def current(self) -> list[Mute]:
        """Return the mutes that haven't ended."""
        now_ms = self._clock.now_ms()
        return [mute for mute in self.all() if mute.until_ms > now_ms]

    def add(self, topic_filter: bytes, duration_ms: int) -> Mute:
        """Start a mute, replacing any with the same filter. Raises TooManyMutesError or StorageError."""
        now_ms = self._clock.now_ms()
        others = [mute for mute in self.all() if mute.topic_filter != topic_filter]
        others.sort(key=lambda mute: mute.until_ms, reverse=True)
        dropped = others[MAX_MUTES - 1 :]
        if dropped and dropped[0].until_ms > now_ms:
            raise TooManyMutesError(f"there are {MAX_MUTES:,} mutes", "end some, or mute their topics with one filter")
        dropped += [mute for mute in others if mute.until_ms < now_ms - _ENDED_KEPT_MS]
        added = Mute(topic_filter, now_ms, now_ms + duration_ms)
        self._store(added, dropped)
        return added

    def end(self, topic_filter: bytes) -> bool:
        """End the mute with exactly this filter now; return whether there was one. Raises StorageError."""
        found = next((mute for mute in self.current() if mute.topic_filter == topic_filter), None)
        if found is not None:
            self._store(found._replace(until_ms=self._clock.now_ms()))
        return found is not None

    def _store(self, mute: Mute, dropped: Iterable[Mute] = ()) -> None:
        values: dict[str, bytes | None] = {one.topic_filter.decode(): None for one in dropped}
        values[mute.topic_filter.decode()] = to_json([mute.since_ms, mute.until_ms])
        self._state.put(values)
        self._announce()


class TooManyMutesError(HighwayError):
    """`MAX_MUTES` mutes are already active."""
