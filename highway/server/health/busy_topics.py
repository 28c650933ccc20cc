"""Find out whether the built-in size limit of the log `other` cuts its time short, and which topics cause that.

Nothing is stored: a background task reads a sample of the log, and only while the log is at its limit. The sample counts
bytes before compression. Owner: the event loop.
"""

import asyncio
import json
import math
from collections import Counter
from collections.abc import Iterator
from contextlib import aclosing, suppress
from itertools import chain, count

from highway.config import Settings
from highway.config.files.units import format_duration, format_size
from highway.config.files.variables import escape
from highway.config.topics.topic_entries import OTHER_LOG, log_name
from highway.errors import StorageError
from highway.server.reloader import Reloader
from highway.storage import Log
from highway.storage_access.callbacks import scan, time_at
from highway.tasks import stop_tasks

from .finding import HealthFinding, short_name
from .kinds import ProblemKind

LOOK_S = 900.0
_FULL_SHARE = 0.75  # a size limit leaves at least this share of itself
_PLACES = 8  # the sample has this many runs of messages, spread over the log's offsets
_RUN_MESSAGES = 4000
_RUN_BYTES = 512 * 1024


class BusyTopics:
    """Reports that `other` keeps its messages for less than half of its time, until its busy topics have an entry."""

    def __init__(self, reloader: Reloader) -> None:
        self._reloader = reloader
        self._core = reloader.broker.core
        self._found: list[HealthFinding] = []
        self._examined: Settings | None = None
        self._next_at = 0.0
        self._reading: asyncio.Task[None] | None = None

    def look(self) -> None:
        """Start to read a sample if the last one is outdated."""
        log, settings = self._core.storage.logs.get(OTHER_LOG), self._reloader.settings
        now = self._core.clock.monotonic()
        if log is None or not self._is_at_limit(log):
            self._found, self._examined = [], None
        elif (settings is not self._examined or now >= self._next_at) and (not self._reading or self._reading.done()):
            self._examined, self._next_at = settings, now + LOOK_S
            self._reading = self._core.tasks.start("find the busiest topic", self._examine(log))

    async def close(self) -> None:
        await stop_tasks(self._reading)

    def findings(self) -> Iterator[HealthFinding]:
        return iter(self._found)

    def _is_at_limit(self, log: Log) -> bool:
        limit = log.settings.retention_bytes or math.inf
        is_binding = log.settings.size_is_built_in and limit < (self._core.storage.max_bytes or math.inf)
        # A trim or an erasure moves the start too, so estimate whether the deleted messages would have fitted.
        all_bytes = log.stored_bytes * log.high_watermark / max(1, log.high_watermark - log.log_start_offset)
        has_overflowed = log.log_start_offset > 0 and all_bytes > limit
        return is_binding and has_overflowed and log.stored_bytes >= _FULL_SHARE * limit

    async def _examine(self, log: Log) -> None:
        with suppress(StorageError):  # an unreadable log has a finding of its own
            half_ms = (log.settings.retention_ms or 0) / 2
            oldest_ms = await time_at(log, log.log_start_offset)
            kept_ms = half_ms if oldest_ms is None else self._core.time.age_ms(oldest_ms)
            sizes, total = await self._sample(log) if kept_ms < half_ms else (Counter(), 0)
            is_cut_short = 2 * sizes.total() > total  # otherwise the busy topics have got an entry, and left the log
            self._found = [self._finding(log, await asyncio.to_thread(busiest, sizes))] if is_cut_short else []

    async def _sample(self, log: Log) -> tuple[Counter[bytes], int]:
        """Return the sample's bytes by topic, for the topics that still go to the log, and the bytes of all topics."""
        logs, sizes, total = self._reloader.broker.logs, Counter[bytes](), 0
        offsets = range(log.log_start_offset, log.high_watermark)
        step = len(offsets) // _PLACES + 1
        for start in offsets[::step]:
            run, enough = range(start, start + min(step, _RUN_MESSAGES)), total + _RUN_BYTES
            async with aclosing(scan(log, run)) as batches:
                async for batch, unread in batches:
                    messages = batch.columns()
                    for offset, topic, payload in zip(
                        messages.offsets, messages.topics, messages.payloads, strict=True
                    ):
                        if offset in unread:
                            total += len(topic) + len(payload)
                            if topic in sizes or logs.find(topic) is logs.feeds.get(log.name):
                                sizes[topic] += len(topic) + len(payload)
                    if total >= enough:
                        break
                    await asyncio.sleep(0)
        return sizes, total

    def _finding(self, log: Log, topic_filter: str) -> HealthFinding:
        time, size = format_duration(log.settings.retention_ms or 0), format_size(log.settings.retention_bytes or 0)
        taken = {*self._core.storage.logs, *(one.name for one in self._reloader.settings.logs)}
        name = log_name(topic_filter)
        names = chain([name], (f"{name[:50]}-{number}" for number in count(2)))
        free = next(one for one in names if one not in taken)
        quoted = json.dumps(escape(topic_filter), ensure_ascii=False)
        text = (
            f"Log {log.name} deletes messages long before their {time}, at its default limit of {size}. "
            f"The busiest {'topics are' if '+' in topic_filter else 'topic is'} {topic_filter}. "
            "Add this entry after your other topic entries, and adjust its limits: "
            f'{{topic: {quoted}, log: "{free}", retention: {time}, retention_bytes: {size}}}'
        )
        return HealthFinding(ProblemKind.OTHER_CUT_SHORT, text, subject=log.name, log=log.name)


def busiest(sizes: Counter[bytes]) -> str:
    """Return the topic with the most bytes, or the common filter of many topics that share the load.

    A level keeps its name if that name has over a quarter of the bytes, and can be printed in full.
    """
    depths = Counter[int]()
    for topic, size in sizes.items():
        depths[topic.count(b"/")] += size
    [(depth, _)] = depths.most_common(1)
    matching = [(topic.decode().split("/"), size) for topic, size in sizes.items() if topic.count(b"/") == depth]
    chosen = []
    for at in range(depth + 1):
        names = Counter[str]()
        for levels, size in matching:
            names[levels[at]] += size
        [(name, most)] = names.most_common(1)
        is_busy = 4 * most > names.total()
        if is_busy:
            matching = [(levels, size) for levels, size in matching if levels[at] == name]
        chosen.append(name if is_busy and short_name(name) == name else "+")
    return "/".join(chosen)
