"""A broker with a history on a simulated disk, and the readings that a reader would find in it."""

import asyncio
from collections import Counter
from contextlib import aclosing
from functools import partial

from highway.broker import Broker
from highway.broker.settings import BrokerSettings, TopicEntry
from highway.config.schema import TopicSection
from highway.config.topics.history import history_settings
from highway.descriptions import Description
from highway.history.histories import Histories
from highway.history.running import read_coverage
from highway.readings.blocks import Block
from highway.readings.decoding import Decoder, parse_payloads
from highway.readings.selection import Period, Selection
from highway.storage import Durability, LogSettings
from highway.storage_access.callbacks import scan
from tests.harness.authenticator import EveryoneAuthenticator
from tests.storage.harness import StorageHarness

DAY_S = 86_400
LOG, HISTORY = "site", "_history-site"
TIMED = Description(time_field="ts")


def plain(content):
    """Return a form of a payload in which 21 equals 21.0, and the order of keys doesn't matter."""
    if isinstance(content, dict):
        return frozenset((key, plain(value)) for key, value in content.items())
    return tuple(map(plain, content)) if isinstance(content, list) else content


def readings_in(messages, description, wall_ms=int):
    """Return (topic, time, content) for the readings of some messages."""
    found = []
    for part in Selection(b"", range(1 << 62), Period(), description, wall_ms).in_period(messages):
        times = Decoder(description=description).decode(part).times
        found += zip(part.topics, times, map(plain, parse_payloads(part.payloads)), strict=True)
    return found


class Site(StorageHarness):
    """Time passes only in `pass_time`, and the writers work only while the test awaits something."""

    def __init__(self, *, history="3650d", history_bytes="1GiB", **options):
        super().__init__(**options)
        self.description = TIMED
        self.entries = []  # the topic entries that the HTTP API sees
        self.log_keys = {"retention_ms": 4 * DAY_S * 1000, "segment_bytes": 4096, "flush_bytes": 1024}
        self.history_keys = {"history": history, "history_bytes": history_bytes}
        self.broker = self.histories = None

    def _logs(self):
        has_history = self.history_keys["history"] is not None
        logs = [LogSettings(LOG, Durability.BALANCED, is_held=has_history, **self.log_keys)]
        if has_history:
            logs.append(history_settings(TopicSection(topic="#", log=LOG, **self.history_keys)))
        return logs

    def _broker_settings(self):
        return BrokerSettings((TopicEntry(b"#", LOG),), descriptions={LOG: self.description}, sys_interval_s=3600)

    def start(self):
        self.open(self._logs())
        self.scheduler.call_soon = partial(self.scheduler.call_later, 0)
        self.broker = Broker(self._broker_settings(), self.storage, self.scheduler, self.clock, EveryoneAuthenticator())
        self.histories = Histories(self.broker)
        self.histories.use_entries()
        return self

    def reload(self):
        self.storage.change_logs(self._logs(), [] if self.history_keys["history"] else [HISTORY])
        self.broker.reconfigure(self._broker_settings())
        self.histories.use_entries()

    async def stop_writers(self):
        await self.histories.close()

    def pass_time(self, seconds):
        """Let time pass at once, and retention do all that it may."""
        for step_s in seconds, 6, 6, 6, 6, 31:
            self.advance(step_s, step=step_s)

    async def turns(self, count):
        for _ in range(count):
            await asyncio.sleep(0)
            self.settle()

    async def finish(self, work):
        task = asyncio.ensure_future(work)
        while not task.done():
            await self.turns(1)
        return task.result()

    async def look(self, turns=60):
        """Let the writer look for work, and do some."""
        self.histories.wake()
        await self.turns(turns)

    async def until(self, is_done):
        for _ in range(5000):
            await self.look(turns=10)
            if is_done():
                return
        raise AssertionError(self.state)

    async def write_all(self):
        await self.look()
        writing = asyncio.ensure_future(self.histories.write_below(LOG, self.log(LOG).high_watermark))
        await self.until(lambda: not self.state["lag_records"])
        self.histories.wake()
        await self.turns(10)
        writing.cancel()

    @property
    def state(self):
        (state,) = self.histories.status()
        return state

    async def readings(self):
        """Return how often a reader finds each reading: in blocks, and in messages."""
        return await self.finish(self._readings())

    async def _readings(self):
        log, in_blocks, in_messages = self.log(LOG), Counter(), Counter()
        coverage = await read_coverage(self.broker.core, log)
        if coverage.blocks:
            async for messages in self._scan(self.log(HISTORY), coverage.blocks):
                for offset, _, _, topic, _, payload in messages.records():
                    if coverage.counts(offset, topic, payload):
                        block = Block(payload)
                        rows = zip(block.times(), block.contents(), strict=True)
                        in_blocks.update((topic, time_ms, plain(content)) for time_ms, content in rows)
        for offsets in coverage.uncovered(range(log.log_start_offset, log.high_watermark)):
            async for messages in self._scan(log, offsets):
                in_messages.update(readings_in(messages, self.description, self.storage.time.wall_ms))
        return in_blocks, in_messages

    @staticmethod
    async def _scan(log, offsets):
        async with aclosing(scan(log, offsets)) as batches:
            async for batch, unread in batches:
                wanted = [index for index, offset in enumerate(batch.columns().offsets) if offset in unread]
                if wanted:
                    yield batch.columns().select(wanted)
