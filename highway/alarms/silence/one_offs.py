"""Which topics the device list forgets by itself: those that were used once, such as replies with a request id.

Owner: the event loop.
"""

from collections.abc import Iterable, Sequence

from highway.broker import Broker
from highway.broker.devices import SAME_MESSAGE_MS, Device
from highway.broker.logs.feed import Feed
from highway.broker.topic_tables import TopicMap
from highway.config.schema import TopicSection
from highway.forwarding.sources import LogSource

_LISTED_MS = 32 * 86_400_000  # a meter that reports monthly sends its second message within this time


class OneOffSweep:
    """One pass over the device list."""

    def __init__(self, broker: Broker, entries: Sequence[TopicSection]) -> None:
        self._core = broker.core
        self._logs = broker.logs
        self._oldest_ms: dict[Feed, int] = {}  # the commit time of each log's first message; 0 if it can't be read
        # By filter: the entry's index, because the first match applies, and whether the entry needs its topics listed.
        self._entries: TopicMap[tuple[int, bool]] = TopicMap()
        for place, entry in reversed(list(enumerate(entries))):
            is_needed = bool(entry.silent_after or entry.history or entry.alarms())
            self._entries.set(entry.topic.encode(), (place, is_needed))

    async def forget_expired(self, devices: Iterable[Device]) -> None:
        """Forget those of the topics whose only message is old and deleted, unless something else needs them."""
        listed = self._core.devices
        for device in filter(self._is_unused, devices):
            is_stored = await self._may_be_stored(device)
            # A message may have arrived while a log was read.
            if not is_stored and listed.topics.get(device.topic_name) is device and self._is_unused(device):
                listed.forget_topic(device.topic_name)
                listed.mark_changed()

    def _is_unused(self, device: Device) -> bool:
        has_more_messages = device.packed_intervals or device.count
        if has_more_messages or self._core.time.age_ms(device.heard_ms) < _LISTED_MS:
            return False
        topic_name = device.topic_name
        _, is_needed = min(self._entries.match(topic_name), default=(0, False))
        return not is_needed and self._core.retained.get(topic_name) is None

    async def _may_be_stored(self, device: Device) -> bool:
        feeds = [feed for feed in self._logs.holding([device.topic_name]) if not feed.log.is_empty]
        for feed in feeds:
            if feed not in self._oldest_ms:
                self._oldest_ms[feed] = await LogSource(feed).time_at(feed.log.log_start_offset) or 0
        return any(self._oldest_ms[feed] <= device.heard_ms + SAME_MESSAGE_MS for feed in feeds)
