"""Measure the lead (`readings/leads.py`) of each log with timestamps, in the background.

Every search reads the last day, so only older messages are measured, and each of them once. Only when retention has
deleted the readings that gave a log its lead, the others are measured again.

Owner: the event loop. In a cluster, only the leader measures.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Sequence
from contextlib import aclosing, suppress
from functools import partial
from operator import sub

from highway.broker.core import Core
from highway.broker.history_logs import is_history_log, message_log_of
from highway.descriptions import Description, entry_of
from highway.errors import StorageError
from highway.foundations.turns import GentleTurns
from highway.readings.bad_messages import BadMessages
from highway.readings.blocks import UnreadableBlockError
from highway.readings.decoding import Decoder, as_columns
from highway.readings.imports import block_in, imported_readings
from highway.readings.leads import CLOCK_LEAD_MS, Lead, encode_lead, has_timestamps, lead_key, read_lead
from highway.readings.runs import Run
from highway.readings.selection import NO_END, Period, Selection
from highway.storage import Log, Record
from highway.storage_access.callbacks import result_of, scan

from .topic_blocks import STEP_BYTES, STEP_READINGS, in_steps

logger = logging.getLogger("highway.history")

# A reading that is dated further ahead comes from a wrong clock, and would make each search read the whole log.
MAX_LEAD_MS = 400 * 86_400_000
_SAVED_RECORDS = 100_000  # progress is stored this often, so that a gateway with short runs finishes too
_INTERVAL_S = 3600
_AGE_MS = CLOCK_LEAD_MS - 2 * 1000 * _INTERVAL_S


async def watch_leads(core: Core) -> None:
    """Measure the leads now, and then every hour."""
    while True:
        if core.storage.cluster is None or core.storage.cluster.leads:
            await measure_leads(core)
        await asyncio.sleep(_INTERVAL_S)


async def measure_leads(core: Core) -> None:
    """Bring the stored lead of each topic entry up to date."""
    by_entry: defaultdict[str, list[Log]] = defaultdict(list)
    for name, log in core.storage.logs.items():
        by_entry[entry_of(message_log_of(name) if is_history_log(name) else name)].append(log)
    for name, logs in by_entry.items():
        if has_timestamps(description := core.description_of(name)):
            try:
                await _Measurement(core, name, description).run(logs)
            except StorageError as error:
                logger.warning("log %s can't be searched for forecasts, so its charts read more: %s", name, error)


async def _has_expired(lead: Lead, logs: list[Log]) -> bool:
    """Return whether retention has deleted the messages and blocks that gave the logs their lead."""
    if lead.lead_ms <= CLOCK_LEAD_MS:
        return False
    for log in logs:
        if await result_of(partial(log.offset_at, lead.seen_ms + 1)) > log.log_start_offset:
            return False
    return True


class _Measurement:
    def __init__(self, core: Core, name: str, description: Description) -> None:
        self._core = core
        self._name = name
        self._description = description
        self._selection = Selection(b"", range(NO_END), Period(), description, core.storage.time.wall_ms)
        self._pace = GentleTurns(core.counters, lambda: False)
        self._lead_ms = self._seen_ms = 0

    async def run(self, logs: list[Log]) -> None:
        now_ms, state = self._core.clock.now_ms(), self._core.storage.meta
        lead = read_lead(state, self._name, self._description, now_ms)
        from_ms, self._lead_ms, self._seen_ms = Lead(0) if await _has_expired(lead, logs) else lead
        until_ms = max(from_ms, now_ms - _AGE_MS)
        must_store = not from_ms and state.get(lead_key(self._name)) is not None  # replace a void key
        # The progress in the last log holds for the whole entry, so the longest log comes last.
        logs.sort(key=lambda log: log.high_watermark - log.log_start_offset)
        for log in logs:
            start = await result_of(partial(log.offset_at, from_ms))
            offsets = range(max(start, log.log_start_offset), await result_of(partial(log.offset_at, until_ms)))
            must_store |= bool(offsets)
            await self._read(log, offsets, is_last=log is logs[-1])
        if must_store:
            self._store(until_ms)

    def _store(self, until_ms: int) -> None:
        lead = Lead(until_ms, self._lead_ms, self._seen_ms)
        self._core.store([(lead_key(self._name), encode_lead(lead, self._description))])

    async def _read(self, log: Log, offsets: range, *, is_last: bool) -> None:
        note = self._note_blocks if is_history_log(log.name) else self._note_messages
        bad = BadMessages()
        saved = offsets.start
        async with aclosing(scan(log, offsets)) as batches:
            async for batch, _ in batches:
                for step in in_steps(batch.columns(), STEP_READINGS, STEP_BYTES):
                    bad.sift(log.name, step.records(), note, self._description)
                    if self._pace.is_turn_over:
                        await self._pace.give_way()
                if is_last and batch.end_offset >= saved + _SAVED_RECORDS:
                    saved = batch.end_offset
                    self._store(self._core.storage.time.wall_ms(batch.last_ms))

    def _note_messages(self, records: Sequence[Record]) -> None:
        for readings in self._selection.readings_of(as_columns(records)) if records else ():
            leads_ms = map(sub, Decoder(description=self._description).decode(readings).times, readings.times)
            self._note(max(filter(MAX_LEAD_MS.__ge__, leads_ms), default=0), max(readings.times, default=0))

    def _note_blocks(self, records: Sequence[Record]) -> None:
        for _, _, commit_ms, _, _, payload in records:
            stored_ms = self._core.storage.time.wall_ms(commit_ms)
            ahead = Period(stored_ms + self._lead_ms // 2, stored_ms + MAX_LEAD_MS + 1)
            with suppress(UnreadableBlockError):  # such as a mark
                if run := Run.in_block(block_in(payload) if imported_readings(payload) else payload, ahead):
                    self._note(run.times[-1] - stored_ms, stored_ms)

    def _note(self, lead_ms: int, stored_ms: int) -> None:
        # Half the lead renews it, or a log of regular forecasts would be measured again whenever one of them expires.
        if lead_ms >= self._lead_ms // 2:
            self._lead_ms = max(self._lead_ms, lead_ms)
            self._seen_ms = max(self._seen_ms, stored_ms)
