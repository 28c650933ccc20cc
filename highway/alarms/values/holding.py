"""Let `for` run by the clock for the values that hold until the next one: those of `only_changes`, and of wills.

The clock of a topic runs only as far as no other reading can have come. One may be in the log and not checked yet, or
still at a gateway. If it comes, it finds the same alarms by its time that the clock would have found.

Owner: the event loop, at the node that checks.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from highway.broker import Broker
from highway.broker.logs.feed import Feed

from .gateway_progress import GatewayProgress
from .rules import EntryRules
from .sensors import Sensors

RETRY_MS = 500  # after which a topic that had to wait is looked at again
_IN_STEP_MS = 2000  # a check that is further behind may lack a backlog that has arrived since


class Place(NamedTuple):
    """Where the messages of a topic go."""

    log: str  # of the entry
    entry: EntryRules
    feed: Feed | None  # None if the topic would begin a log of its own


class HeldValues:
    """Finds the sensors whose time has come."""

    def __init__(
        self,
        broker: Broker,
        place_of: Callable[[bytes], Place | None],
        checked_until: Callable[[Feed | None], Awaitable[int]],
    ) -> None:
        self._core = broker.core
        self._gateways = GatewayProgress(broker)
        self._place_of = place_of
        self._checked_until = checked_until

    def watch_gateways(self, *, is_needed: bool) -> None:
        """Begin or end to follow the backlogs of gateways, for which a broker without rules doesn't pay."""
        self._core.devices.watch_dated(self._gateways.note if is_needed else None)

    def _now_ms(self) -> int:
        return self._core.time.wall_ms(self._core.time.now_ms())

    def due(self, sensors: Sensors) -> list[bytes]:
        """Return the topics to look at now; none while publishers have to wait for the storage."""
        storage, now_ms = self._core.storage, self._now_ms()
        if storage.outage or storage.is_behind:
            return []
        return [topic_name for topic_name, look_ms in sensors.waiting.items() if look_ms <= now_ms]

    async def run_clocks(self, sensors: Sensors, topic_names: Sequence[bytes]) -> None:
        """Store the alarms of some topics whose `for` has passed. Raises StorageError."""
        now_ms = self._now_ms()
        places: dict[bytes, Place] = {}
        for topic_name in topic_names:
            place = self._place_of(topic_name)
            due_ms = None if place is None else sensors.topics[topic_name].due_ms(place.entry)
            if place is None or due_ms is None:
                del sensors.waiting[topic_name]
            elif due_ms > now_ms:
                sensors.waiting[topic_name] = due_ms
            else:
                sensors.waiting[topic_name] = now_ms + RETRY_MS
                places[topic_name] = place
        if not places:
            return
        origins = {topic_name: sensors.topics[topic_name].clock.origin for topic_name in places}
        heard = await self._gateways.heard_until(origins)
        checked = {feed: await self._checked_until(feed) for feed in {place.feed for place in places.values()}}
        topics = []
        for topic_name, (log, entry, feed) in places.items():
            until_ms = checked[feed]
            if topic_name in heard:
                is_in_step = now_ms - until_ms <= _IN_STEP_MS + (0 if feed is None else feed.delay_ms)
                until_ms = min(until_ms, heard[topic_name]) if is_in_step else 0
            topics.append((topic_name, log, entry, until_ms))
        sensors.run_clocks(topics)
