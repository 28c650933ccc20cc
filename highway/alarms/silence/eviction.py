"""Which topics leave a full device list.

The list usually fills with topics that contain a request id. Age alone can't find those, because a dead sensor's topic
is older still. So topics are ranked by how much they resemble a sensor, and the older half of the lowest rank is
evicted. The ranks follow from what the list stores anyway, so they cost a message nothing, and survive a restart.

Owner: the event loop.
"""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from enum import IntEnum, auto
from statistics import median_low
from typing import NamedTuple

from highway.broker.core import Core
from highway.broker.devices import Device
from highway.broker.topic_tables import TopicMap
from highway.config.schema import TopicSection
from highway.foundations.log_lines import about

logger = logging.getLogger("highway.server")

_FEW_TOPICS = 16  # a client with more topics is a gateway, or invents names
_LEAST_SHARE = 0.005  # evicting from a smaller rank would leave the list full again at once
# Topics with a job's id are used a few times. If they have filled the list, a much smaller rank of new sensors stays.
_LEAST_SHARE_OF_JOBS = 0.1
_MEDIAN_SAMPLES = 1000  # sorting all times would stall the event loop
_STEP_TOPICS = 500  # topics handled per turn of the event loop


class _Use(IntEnum):
    """How much a topic was used. A door that has opened and closed resembles a job, so neither counts as ONCE."""

    ONCE = auto()
    FEW_TIMES = auto()
    ESTABLISHED = auto()


_USE_IN_WORDS = {
    _Use.ONCE: "were used once",
    _Use.FEW_TIMES: "were used a few times",
    _Use.ESTABLISHED: "were used least recently",
}


class _Rank(NamedTuple):
    """The reasons to keep a topic, the strongest first. The middle three don't distinguish established topics."""

    use: _Use
    is_described: bool = False  # its entry has `fields` or `history`
    is_one_of_few: bool = False  # of its client's topics
    is_retained: bool = False
    is_of_minority: bool = False  # its client has less than half of the list


class Eviction:
    """One attempt to free space in the device list."""

    def __init__(self, core: Core, entries: Sequence[TopicSection], may_evict: Callable[[bytes], bool]) -> None:
        self._core = core
        self._may_evict = may_evict
        self._listed = list(core.devices.topics.values())
        self._by_client: Counter[str] = Counter()
        # By filter: the entry's index, because the first match applies, and whether the entry describes sensors.
        self._entries: TopicMap[tuple[int, bool]] = TopicMap()
        for place, entry in reversed(list(enumerate(entries))):
            self._entries.set(entry.topic.encode(), (place, bool(entry.fields or entry.history)))

    async def run(self) -> bool:
        """Evict the older half of the lowest rank that is large enough. If none is, use the lowest, and return False."""
        ranked = await self._ranked()
        if not ranked:
            return False
        jobs = max((len(devices) for rank, devices in ranked.items() if rank.use is _Use.FEW_TIMES), default=0)
        least_topics = max(_LEAST_SHARE * len(self._listed), _LEAST_SHARE_OF_JOBS * jobs)
        large = [rank for rank, devices in ranked.items() if len(devices) >= least_topics]
        rank = min(large or ranked)
        evicted = await self._evict_older_half(ranked[rank])
        if evicted:
            self._core.devices.mark_changed()
            example = evicted[len(evicted) // 2]
            logger.warning(
                "the device list is full, so it forgets %d topics that %s, such as this one",
                len(evicted),
                _USE_IN_WORDS[rank.use],
                extra=about(topic=example.topic_name, client=example.client_id),
            )
        return bool(large)

    async def _ranked(self) -> dict[_Rank, list[Device]]:
        async for step in _in_steps(self._listed):
            self._by_client.update(device.client_id for device in step)
        ranked = defaultdict(list)
        async for step in _in_steps(self._listed):
            for device in step:
                if self._may_evict(device.topic_name):
                    ranked[self._rank_of(device)].append(device)
        return ranked

    def _rank_of(self, device: Device) -> _Rank:
        client_topics = self._by_client[device.client_id]
        is_of_minority = not device.client_id or 2 * client_topics < len(self._listed)
        if device.is_established:
            return _Rank(_Use.ESTABLISHED, is_of_minority=is_of_minority)
        _, is_described = min(self._entries.match(device.topic_name), default=(0, False))
        return _Rank(
            _Use.ONCE if device.was_used_once else _Use.FEW_TIMES,
            is_described=is_described,
            is_one_of_few=is_of_minority and client_topics <= _FEW_TOPICS,
            is_retained=self._core.retained.get(device.topic_name) is not None,
            is_of_minority=is_of_minority,
        )

    async def _evict_older_half(self, candidates: Sequence[Device]) -> list[Device]:
        devices = self._core.devices
        sample = candidates[:: 1 + len(candidates) // _MEDIAN_SAMPLES]
        median_ms = median_low(device.heard_ms for device in sample)
        evicted: list[Device] = []
        async for step in _in_steps(candidates):
            for candidate in step:
                # Since the ranking, a message may have replaced the record, or a reload may have protected the topic.
                device = devices.topics.get(candidate.topic_name)
                if device is not None and device.heard_ms <= median_ms and self._may_evict(device.topic_name):
                    devices.forget_topic(device.topic_name)
                    evicted.append(device)
                if 2 * len(evicted) >= len(candidates):  # many topics can have exactly the median time
                    return evicted
        return evicted


async def _in_steps(devices: Sequence[Device]) -> AsyncIterator[Sequence[Device]]:
    for start in range(0, len(devices), _STEP_TOPICS):
        await asyncio.sleep(0)
        yield devices[start : start + _STEP_TOPICS]
