"""One log: appending, reading, its offsets, and its tail in memory.

    log_start_offset   the first offset that may be readable. Only retention moves it.
    high_watermark     readers see the records below it. Appends (FAST), skips and commits move it.
    log_end_offset     the offset of the next record. Only `append` and `skip_to` move it.
    recovery_point     the first offset that isn't synced: a power cut now could take it.

    log_start_offset <= high_watermark <= log_end_offset, and recovery_point <= log_end_offset.

A record becomes visible when all records before it are visible and it has reached its own durability: FAST after the
append, BALANCED when the journal is written, SAFE when the journal is synced. A power cut can take FAST and BALANCED
records that readers have seen, so these are visible only below a durable ceiling: see `ceiling`.

The tail has the batches that aren't in a segment yet. A batch is written to a segment ("drained") when it is visible
and the journal is synced up to it, so that after a power cut no segment has a record that the journal has lost.

Only the loop thread uses this module.
"""

import logging
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import NamedTuple, TypeVar

from highway.errors import (
    CorruptionError,
    OffsetCorruptError,
    OffsetGapError,
    OffsetNotFoundError,
    OutOfResourcesError,
    RecordTooLargeError,
    StorageError,
)
from highway.storage.checkpoint.checkpoint import NO_SEGMENT, LogState, encode_log_state
from highway.storage.core import Core
from highway.storage.disk.filesystem import storage_error
from highway.storage.disk.pool import Handle, answer_to, run
from highway.storage.gaps import CORRUPTION, SKIPPED, Gap, add_gap, find_gap, pass_gaps, skip_gaps
from highway.storage.journal.commit import BATCH_BYTES
from highway.storage.journal.format import encode_skip
from highway.storage.recovery.log_recovery import RecoveredLog
from highway.storage.segment.format import FRAME_RECORDS, MAX_FRAME_BYTES
from highway.storage.segment.records import (
    MAX_DELTA_MS,
    JoinedBatch,
    Record,
    RecordBatch,
    encode_columns,
    record_lengths,
)
from highway.storage.segment.segment import Segment
from highway.storage.settings import BALANCED, SAFE, Durability, LogSettings

from .ceiling import OffsetCeiling
from .deletions import AGE
from .faults import LogFaults, is_local, refusal_put
from .last_block import copy_last_block
from .reader import Loaded, Lost, find_time, load_at, load_before, load_run
from .writer import SETTLING_CHECKPOINTS, LogWriter, Written, roll_age_ms

_BASE_AGE_MS = 1000  # a base time is used for this long, because batches in one frame must have the same

_SHORT_MS = 600_000  # with a longer retention, an eighth of it is more than the delay of deleting files
_MIN_WAIT_MS = 50  # between two runs of the timer for expired messages

_logger = logging.getLogger(__name__)
_base_offset = attrgetter("base_offset")
_end_offset = attrgetter("end_offset")


T = TypeVar("T")
BatchDone = Callable[[RecordBatch | StorageError], None]
Topics = frozenset[bytes]

_ANY_TOPIC: Topics = frozenset()

# A tail often has thousands of batches with a single message each. Readers get up to _JOINED_BATCHES of them joined,
# which takes a millisecond in the loop thread. Fewer than _FEW_BATCHES aren't joined.
_JOINED_BATCHES = 1024
_JOINED_BYTES = 1024 * 1024
_FEW_BATCHES = 32


class LogTotals(NamedTuple):
    """The totals of a log's segments; its newest records may be only in memory and in the journal.

    `oldest_ms` is the commit time of the log's oldest record, wherever it is.
    """

    segments: int = 0
    records: int = 0
    raw_bytes: int = 0
    stored_bytes: int = 0
    oldest_ms: int | None = None
    end_offset: int = 0  # the offset after the last record in a segment


class Log:
    """One log. `interface.Log` describes the methods without a docstring."""

    def __init__(self, core: Core, recovered: RecoveredLog, settings: LogSettings) -> None:
        state = recovered.state
        self.name = state.name
        self.log_id = state.log_id
        self.gaps: list[Gap] = list(state.gaps)
        self.corrupt_records = 0  # number of offsets found damaged since the start of the broker
        self.read_error: StorageError | None = None  # the last read error
        self.read_error_ms = 0  # commit time of the last read error
        self.log_start_offset = state.log_start
        self.start_ms = 0  # no record that can be read was committed before this time
        self.high_watermark = self.log_end_offset = state.next_offset
        self.writer = LogWriter(core, state, settings, recovered.segments)
        self._committer = core.committer
        self._pool = core.pool
        self._cache = core.cache
        self._core = core
        self._time = core.time
        self._tail: list[RecordBatch] = []  # the batches that aren't in a segment yet
        self.segment_end = state.durable_end  # offset after the last record in a segment
        self._loading: dict[tuple[int, Topics], list[BatchDone]] = {}
        self._state_bytes: bytes | None = None  # the encoded state for checkpoints; None after it has changed
        self.uuid = state.uuid
        self.settings = settings
        self.epoch = state.epoch
        self.on_visible: Callable[[], None] | None = None
        self.tail_bytes = 0
        self._entries: list[int] = []  # number of the last journal entry of each batch in the tail
        self._durable = (state.active_base, state.durable_length, state.durable_end)
        # Journal entry of the first batch that isn't durable in a segment; 0 if there is none.
        self.undurable_entry = recovered.tail[0][0] if recovered.tail else 0
        # (end offset, journal entry, durability) of the appends that aren't visible yet.
        self._pending: deque[tuple[int, int, Durability]] = deque()
        self._pending_ends = [0, 0, 0]  # end offset of the last one of them, by durability
        self.waiting = False  # whether the log needs the next commit
        self.last_ms = state.last_ms
        self._base_ms = 0  # base time of the next append; 0: begin a new one
        self._ceiling = OffsetCeiling(
            state.log_id, state.ceiling, core.committer, core.time, needed=settings.durability != Durability.SAFE
        )
        self._flush: tuple[int, Callable[[], None]] | None = None  # (offset, callback) of the running flush
        self._expiry: Handle | None = None  # the timer of `_expire`
        self._is_expiring = False
        for entry, batch in recovered.tail:
            self._tail.append(batch)
            self._entries.append(entry)
            self.tail_bytes += len(batch.data)
        self._committer.tail_bytes += self.tail_bytes + len(self._tail) * BATCH_BYTES
        self._copied_block = (NO_SEGMENT, 0)  # (base offset, durable length) for which the journal has the last block
        self.faults = LogFaults(state.name, recovered.error)
        self.fault: StorageError | None = None
        self._stuck_bytes = 0  # memory of a tail that can't be written
        self._update_fault()
        self._expire()  # a crash may have restored messages that had expired

    # Appending.

    def _delta_ms(self) -> int:
        """Return the delta for the records of an append: the time since the current base time."""
        now = self.last_ms = self._time.now_ms()
        if now - self._base_ms > MAX_DELTA_MS or not self._base_ms:
            self._base_ms = now
        return now - self._base_ms

    def append(
        self,
        topics: Sequence[bytes],
        flags: Sequence[int],
        properties: Sequence[bytes],
        payloads: Sequence[bytes],
        durability: Durability = Durability.FAST,
        puts: Sequence[tuple[bytes, bytes | None]] = (),
        placed: Callable[[int], None] | None = None,  # noqa: ARG002  the result has the offset
    ) -> int:
        committer = self._committer
        if committer.fault is not None:
            raise committer.fault
        if self.fault is not None:
            raise self.fault.with_traceback(None)
        base, count, delta_ms = self.log_end_offset, len(payloads), self._delta_ms()
        if count <= FRAME_RECORDS or puts:
            data = encode_columns(topics, flags, properties, payloads, delta_ms)
            if len(data) > committer.max_record_bytes:
                self._refuse_large(data)
            self._take(RecordBatch(base, count, self._base_ms, self.last_ms, data, tuple(topics)), durability, puts)
            return base
        batches = []  # divide the append, because a batch is always written in one frame of a segment
        for start in range(0, count, FRAME_RECORDS):
            part = slice(start, start + FRAME_RECORDS)
            data = encode_columns(topics[part], flags[part], properties[part], payloads[part], delta_ms)
            if len(data) > committer.max_record_bytes:
                self._refuse_large(data)
            size = min(FRAME_RECORDS, count - start)
            batches.append(RecordBatch(base + start, size, self._base_ms, self.last_ms, data, topics[part]))
        for batch in batches:
            self._take(batch, durability, ())
        return base

    def append_batch(self, batch: RecordBatch) -> None:
        is_first = not self.last_ms
        self.skip_to(batch.base_offset)
        if is_first:
            self.move_start(batch.base_offset)
            self.gaps = []  # the source of the copy has deleted the messages before this batch
        self.last_ms = batch.last_ms
        if batch.count:
            self._take(batch, Durability.FAST, ())

    def _take(self, batch: RecordBatch, durability: Durability, puts: Sequence[tuple[bytes, bytes | None]]) -> None:
        """Add a batch to the tail and to the queue of the journal."""
        committer = self._committer
        self.log_end_offset = end = batch.base_offset + batch.count
        extra: Sequence[bytes] = ()
        entry = committer.entry + 1
        if puts:
            extra = committer.put(puts)
            entry += len(extra)
        committer.entry = entry
        committer.journal.queue.append((self.log_id, batch, extra))
        size = len(batch.data)
        committer.backlog_bytes += size
        committer.tail_bytes += size + BATCH_BYTES
        self.tail_bytes += size
        self._state_bytes = None
        self._tail.append(batch)
        self._entries.append(entry)
        if not self.undurable_entry:
            self.undurable_entry = entry
        if not self.waiting:
            self.waiting = True
            committer.touch(self)
            if self._expiry is None:
                self._expire()
        ceiling = self._ceiling
        if end > ceiling.reserve_at:
            ceiling.reserve(end)
        level = max(durability, self.settings.durability)
        committer.require(level, self.settings.flush_interval_ms, self.settings.sync_interval_ms)
        if level or self._pending or end > ceiling.offset:
            self._pending.append((end, entry, level))
            self._pending_ends[level] = end
            return
        self.high_watermark = end
        assert self.log_start_offset <= end <= self.log_end_offset
        if self.on_visible is not None:
            self.on_visible()

    def skip_to(self, offset: int) -> None:
        start = self.log_end_offset
        if offset <= start:
            return
        committer = self._committer
        entry = committer.hand_over([encode_skip(self.log_id, start, offset)])
        committer.journal.want_synced(entry)
        self.log_end_offset = offset
        self.gaps = add_gap(self.gaps, Gap(start, offset, SKIPPED, self._time.now_ms()))
        self._state_bytes = None
        if self._pending:
            self._pending.append((offset, entry, Durability.SAFE))
            self._pending_ends[Durability.SAFE] = offset
            return
        self.high_watermark = offset
        if self.on_visible is not None:
            self.on_visible()

    def _refuse_large(self, data: bytes) -> None:
        """Raise RecordTooLargeError if one record is above the limit, or all of them are too large for one frame."""
        limit = self._committer.max_record_bytes
        if len(data) > MAX_FRAME_BYTES:
            raise RecordTooLargeError(
                f"log {self.name}: {len(data)} B in one append; a frame holds {MAX_FRAME_BYTES} B"
            )
        for length in record_lengths(data):
            if length > limit:
                raise RecordTooLargeError(f"log {self.name}: a record of {length} B; the limit is {limit} B")

    @property
    def acknowledge_at(self) -> Durability:
        """The durability after which the last append may be acknowledged.

        It is higher than the log's while the last append waits for a reservation of offsets or behind more durable
        records: a client that has an acknowledgement must find its message below the high watermark.
        """
        visible, (_, balanced_end, safe_end) = self.high_watermark, self._pending_ends
        durability = self.settings.durability
        if durability == SAFE or safe_end > visible or self.log_end_offset > self._ceiling.offset:
            return SAFE
        return BALANCED if balanced_end > visible else durability

    # Commits.

    def committed(self, written: int, synced: int) -> bool:
        """Move the high watermark after a commit of the journal; return whether it moved.

        `written` and `synced` are the numbers of the last entries that were written and synced.
        """
        reservations = self._ceiling.reservations
        if reservations and self._ceiling.committed(synced):
            self._state_bytes = None
        ceiling = self._ceiling.offset
        pending = self._pending
        before = watermark = self.high_watermark
        while pending:
            end, entry, level = pending[0]
            if entry > synced and (level == SAFE or end > ceiling or (level and entry > written)):
                break
            watermark = end
            pending.popleft()
        self.high_watermark = watermark
        assert self.log_start_offset <= watermark <= self.log_end_offset
        is_large = self.faults.writing is None and (
            self.tail_bytes >= self.settings.flush_bytes or watermark - self.segment_end >= self.settings.flush_records
        )
        if is_large:
            self.drain()
        # A large tail may have to wait for a sync before it can be drained, so this log needs the next commits too.
        self.waiting = is_large or bool(pending or reservations or (self._entries and self._entries[-1] > written))
        return watermark > before

    @property
    def recovery_point(self) -> int:
        """The first offset that isn't synced, so that a power cut now could take it."""
        index = bisect_right(self._entries, self._committer.synced)
        return self._tail[index].base_offset if index < len(self._tail) else self.log_end_offset

    # Into segments.

    def drain(self) -> bool:
        """Write the first batches of the tail to a segment, about `flush_bytes`; return whether a job was started."""
        return self.faults.writing is None and self._start_drain()

    def _start_drain(self) -> bool:
        if self.writer.busy or not self._committer.can_write:
            return False
        count = self._drainable()
        if not count:
            return False
        if self.last_ms - self._base_ms > _BASE_AGE_MS:
            self._base_ms = 0
        self.writer.busy = True
        run(self._write(self._tail[:count]))
        return True

    async def _write(self, batches: list[RecordBatch]) -> None:
        is_protected = await self._protect_last_block()
        roll = not is_protected or self._is_active_damaged()
        self._pool.submit(partial(self.writer.write, batches, self._time.now_ms(), roll=roll), self._drained)

    async def _protect_last_block(self) -> bool:
        """Return whether a write to the active segment puts no durable frame at risk; see `last_block`."""
        base, length, _ = self._durable
        active = self.writer.segments[-1] if self.writer.segments else None
        if active is None or active.sealed or active.base_offset != base or self._copied_block == (base, length):
            return True
        if not await copy_last_block(self._core, self.log_id, active, length):
            return False
        if self.undurable_entry:  # then checkpoints keep the copy, because it comes after this entry
            self._copied_block = base, length
        return True

    def _is_active_damaged(self) -> bool:
        """Return whether the active segment has lost records. It must get no new ones: a backup may replace the file."""
        base = self.writer.segments[-1].base_offset if self.writer.segments else self.segment_end
        lost = [gap for gap in self.gaps if gap.reason == CORRUPTION]
        return any(gap.to_offset > base and gap.from_offset < self.segment_end for gap in lost)

    def _drainable(self) -> int:
        """Return how many batches at the start of the tail may be drained now, up to about `flush_bytes`."""
        tail = self._tail
        usable = min(
            bisect_right(self._entries, self._committer.synced),
            bisect_right(tail, self.high_watermark, key=_end_offset),
        )
        size = 0
        for index in range(usable):
            if size >= self.settings.flush_bytes:
                return index
            size += len(tail[index].data)
        return usable

    def _drained(self, outcome: Written | Exception) -> None:
        self.writer.busy = False
        if isinstance(outcome, Exception):
            self.segment_failed(outcome)
            self._continue_flush(failed=True)
            return
        if self.faults.writing is not None and not self.faults.needs_restart:
            self._resume()
        count = outcome.batches
        size = sum(len(frame.data) for frame in outcome.frames)
        self.segment_end = self._tail[count - 1].end_offset
        self._take_active(outcome.segment)
        del self._tail[:count], self._entries[:count]
        self.tail_bytes -= size
        if self.faults.writing is not None:
            self._update_fault()  # a sync failed during this job, so these batches count as stuck
        for frame in outcome.frames:
            if frame.end_offset > self.log_start_offset:
                self._cache.add(self.log_id, frame)
        if self._flush is not None:
            self._continue_flush()
        elif self.tail_bytes >= self.settings.flush_bytes:
            self.drain()
        self._committer.drained(count, size)

    def _take_active(self, segment: Segment) -> None:
        """Add the active segment if it is new. Before it was created, the segment before it was synced."""
        segments = self.writer.segments
        if segments and segments[-1] is segment:
            return
        if segments and segments[-1].path == segment.path:
            # The new segment has replaced an empty one. If that stayed in the list, retention would delete the file.
            segments.pop()
        elif segments:
            segments[-1].settled_at = self._committer.checkpoints + SETTLING_CHECKPOINTS
        segments.append(segment)

    def roll(self, done: Callable[[], None], *, at_once: bool = False) -> None:
        """Create a new active segment if the active one has records, then call `done`.

        Without `at_once`, a log with a tail leaves this to its next write.
        """
        segments = self.writer.segments
        has_records = segments and segments[-1].next_offset > segments[-1].base_offset
        if self.writer.busy or self.faults.writing or not has_records or (self._tail and not at_once):
            done()
            return

        def rolled(outcome: Segment | Exception) -> None:
            self.writer.busy = False
            if isinstance(outcome, Exception):
                self.segment_failed(outcome)
            else:
                self._take_active(outcome)
            self._continue_flush()
            done()

        self.writer.busy = True
        base_offset = max(self.segment_end, segments[-1].next_offset)
        work = partial(self.writer.roll, base_offset, self._time.now_ms())
        # Sealing cuts the remains of a crash, which changes the last block.
        run(self._protect_last_block(), lambda _: self._pool.submit(work, rolled))

    @property
    def unsynced(self) -> bool:
        """Whether a checkpoint must sync the active segment, because it has new frames or is new itself."""
        segments = self.writer.segments
        if not segments or self.faults.writing is not None:
            return False
        return self.segment_end > self._durable[2] or not segments[-1].named

    def flush(self, done: Callable[[], None], *, everything: bool) -> None:
        """Prepare the active segment for a sync; with `everything`, write the visible part of the tail to it first.

        `done` is called at the end, also after a disk error. From then on, no frame is written until `synced`.
        """
        self._flush = self.high_watermark if everything else self.segment_end, done
        self._continue_flush()

    def _continue_flush(self, *, failed: bool = False) -> None:
        if self._flush is None or self.writer.busy:
            return
        target, done = self._flush
        if self.segment_end < target and not failed and self.drain():
            return
        self._flush = None
        self.writer.busy = True
        done()

    def synced(self) -> None:
        """Continue after a flush, whether the active segment was synced or not."""
        self.writer.busy = False
        segments = self.writer.segments
        if self.faults.writing is not None:
            return
        if segments and segments[-1].named and 0 < segments[-1].length == segments[-1].durable_length:
            self._durable = (segments[-1].base_offset, segments[-1].length, self.segment_end)
            self.undurable_entry = self._entries[0] if self._entries else 0
            self._state_bytes = None
        if self.tail_bytes >= self.settings.flush_bytes:
            self.drain()  # publishers may wait for it

    # Faults.

    def segment_failed(self, error: Exception) -> None:
        """Handle a failed job. The tail stays in memory and the journal until another job or start writes it."""
        if not is_local(error):
            self._committer.report(storage_error(error, f"log {self.name}: can't write its segment"))
            return
        is_new = self.faults.writing is None
        fault = self.faults.write_failed(error)
        self._update_fault()
        if is_new:
            self._committer.report(fault)

    def try_again(self) -> None:
        """Continue after a failed write if the tail can be written now."""
        if self.faults.writing is None or self.faults.needs_restart:
            return
        if self._tail:
            self._start_drain()
        else:
            self._resume()

    def _resume(self) -> None:
        self.faults.writing = None
        self._update_fault()
        _logger.warning("log writes its segments again: log=%s", self.name)

    def _update_fault(self) -> None:
        faults = self.faults
        faults.check_damage(self.settings, self.gaps, self._committer.meta)
        self.fault = faults.reading or faults.writing
        # A tail that can't be written doesn't count towards the memory budget: the other logs would wait for ever.
        stuck_bytes = 0 if faults.writing is None else self.tail_bytes + len(self._tail) * BATCH_BYTES
        change = stuck_bytes - self._stuck_bytes
        self._stuck_bytes = stuck_bytes
        if change:
            self._committer.set_aside(change)

    def _check_readable(self) -> None:
        if self.faults.reading is not None:
            raise self.faults.reading.with_traceback(None)

    # Reading: at once from the tail and the cache, or through the pool from segments.

    @property
    def stored_bytes(self) -> int:
        segments = self.writer.segments
        return segments[0].length if len(segments) == 1 else sum(segment.length for segment in segments)

    def count_tail(self) -> int:
        """Return the number of records that aren't in a segment yet. Their offsets may have gaps."""
        return sum(batch.count for batch in self._tail)

    def totals(self) -> LogTotals:
        records = raw_bytes = stored_bytes = end_offset = 0
        oldest_ms = None
        segments = list(self.writer.segments)
        for segment in segments:
            try:
                index = segment.index
            except (CorruptionError, FileNotFoundError):
                continue  # damaged, which readers report, or deleted meanwhile
            end_offset = segment.next_offset
            records += index.records
            raw_bytes += index.raw_bytes
            stored_bytes += segment.length
            if oldest_ms is None and index.frames:
                oldest_ms = max(index.min_ms, self.start_ms)
        if oldest_ms is None and (first := self._tail[:1]):
            oldest_ms = first[0].last_ms
        return LogTotals(len(segments), records, raw_bytes, stored_bytes, oldest_ms, end_offset)

    def read(self, offset: int) -> RecordBatch | None:
        """Return the first batch that ends after `offset` if it is in memory; else None, and `load` may find it.

        Small batches of the tail are joined. Otherwise a thousand readers that read a tail of thousands of messages
        would need millions of calls.
        """
        if self.faults.reading is not None:
            return None
        if self.gaps:
            offset = self._skip(offset)
        tail = self._tail
        if tail:
            last = tail[-1]
            if offset >= last.base_offset:
                return last if offset < last.end_offset else None
            if offset >= self.segment_end:
                index = max(bisect_right(tail, offset, key=_base_offset) - 1, 0)
                index += tail[index].end_offset <= offset
                return tail[index] if len(tail) - index < _FEW_BATCHES else self._join_tail(index)
        return self._cache.find(self.log_id, offset) if offset >= self.log_start_offset else None

    def _join_tail(self, index: int) -> RecordBatch:
        """Return batch `index` of the tail, joined with the batches after it if they are small."""
        batch = self._tail[index]
        known = self._cache.find(self.log_id, batch.base_offset)
        if known is not None:
            return known
        parts = _small_ones(self._tail[index : index + _JOINED_BATCHES])
        if len(parts) < _FEW_BATCHES:
            return batch
        joined = JoinedBatch(parts)
        self._cache.add(self.log_id, joined)
        return joined

    async def _read_segments(self, read: Callable[[list[Segment]], T], offset: int = 0) -> T:
        """Run `read(segments)` in the pool, with the segments from the one that holds `offset` on; return its result.

        Raises StorageError if the disk can't read them now.
        """
        while True:
            current = self.writer.segments
            segments = current[max(bisect_right(current, offset, key=_base_offset) - 1, 0) :]
            outcome: T | Exception = await answer_to(partial(self._core.readers.submit, partial(read, segments)))
            self._check_readable()
            if any(segment.stale for segment in segments):
                continue  # a file was replaced during the read, so the result is meaningless
            if isinstance(outcome, Exception):
                raise self._read_failed(outcome)
            return outcome

    def load(self, offset: int, done: BatchDone, topics: Topics = _ANY_TOPIC, *, wide: bool = False) -> None:  # noqa: ARG002
        key = self._skip(offset), topics
        waiting = self._loading.setdefault(key, [])
        waiting.append(done)

        async def load_once() -> RecordBatch:
            try:
                return await self._load(*key)
            finally:
                del self._loading[key]

        def loaded(result: RecordBatch | StorageError) -> None:
            for callback in waiting:
                callback(result)

        if len(waiting) == 1:
            run(load_once(), loaded)

    async def _load(self, offset: int, topics: Topics) -> RecordBatch:
        wanted, batch = offset, self.read(offset)
        if batch is not None or offset >= self.segment_end:
            await self._core.readers.call(_nothing)
        while batch is None or batch.end_offset <= self.log_start_offset:
            offset, end = self._skip(offset), self.segment_end
            batch = self.read(offset)
            if self.faults.reading is not None:
                await self._core.readers.call(_nothing)
                self._check_readable()
                continue
            if batch is None and offset >= end:
                raise self._not_found(wanted)
            if batch is None:
                read = partial(load_at, offset=offset, end_offset=end, topics=topics)
                batch = self._take_loaded(await self._read_segments(read, offset))
                if batch is None:
                    offset = end
        return batch

    def scan(self, offset: int, topics: Topics, done: Callable[[list[RecordBatch] | StorageError], None]) -> None:
        run(self._scan(self._skip(offset), topics), done)

    async def _scan(self, offset: int, topics: Topics) -> list[RecordBatch]:
        end = self.segment_end
        if offset < end:
            results = await self._read_segments(partial(load_run, offset=offset, end_offset=end, topics=topics), offset)
            self.lose([lost for loaded in results for lost in loaded.lost])
            self._check_readable()
            if batches := [loaded.batch for loaded in results if loaded.batch is not None]:
                return batches
        return [await self._load(max(offset, end), topics)]

    def _take_loaded(self, loaded: Loaded) -> RecordBatch | None:
        """Record the damage that a read has found, and return the batch, which is cached from now on."""
        self.lose(loaded.lost)
        self._check_readable()
        if loaded.batch is not None and loaded.batch.end_offset > self.log_start_offset:
            self._cache.add(self.log_id, loaded.batch)
        return loaded.batch

    def _skip(self, offset: int) -> int:
        """Return the first offset from `offset` on that isn't below the log start or in a gap."""
        return skip_gaps(self.gaps, max(offset, self.log_start_offset))

    def _read_failed(self, error: Exception) -> StorageError:
        """Return the error for a reader after a read failed without damage; the reader tries again later."""
        if isinstance(error, StorageError):
            return error
        fault = storage_error(error, f"log {self.name} can't be read now")
        hint = (
            fault.hint if isinstance(fault, OutOfResourcesError) else "nothing is lost; check the disk if this persists"
        )
        self.read_error = StorageError(fault.detail, hint)
        self.read_error_ms = self._time.now_ms()
        return self.read_error

    def lose(self, lost: list[Lost]) -> None:
        """Record damaged ranges as gaps, and report them."""
        for start, to_offset, error in lost:
            from_offset = max(start, self.log_start_offset)
            if to_offset <= from_offset:
                continue
            gaps = add_gap(self.gaps, Gap(from_offset, to_offset, CORRUPTION, self._time.wall_ms(self._time.now_ms())))
            if gaps == self.gaps:
                continue  # the range is already in gaps
            self.corrupt_records += _size(gaps) - _size(self.gaps)
            self.gaps = gaps
            self._state_bytes = None
            _logger.error("log %s: offsets %d to %d are lost: %s", self.name, from_offset, to_offset - 1, error)
            self._committer.report(error)
            if self.settings.on_corruption == "refuse":
                self._refuse(from_offset, to_offset)

    def _refuse(self, from_offset: int, to_offset: int) -> None:
        """Stop the log because of damage, also after a restart."""
        committer = self._committer
        put = refusal_put(committer.meta, self.name, from_offset, to_offset)
        if committer.can_write:
            committer.journal.want_synced(committer.hand_over(committer.put([put])))
        else:
            committer.meta.apply(*put)  # the gap isn't stored either, so the next run finds the damage again
        self._update_fault()
        _logger.error("%s", self.fault)

    def read_before(self, offset: int) -> RecordBatch | None:
        if self.faults.reading is not None:
            return None
        tail = self._tail
        if tail and offset > tail[0].base_offset:
            return tail[bisect_left(tail, offset, key=_base_offset) - 1]
        batch = self._cache.find(self.log_id, offset - 1) if offset > self.log_start_offset else None
        return batch if batch is not None and batch.begins_before(offset) else None

    def load_before(self, offset: int, done: BatchDone, topics: Topics = _ANY_TOPIC) -> None:
        run(self._load_before(offset, topics), done)

    async def _load_before(self, offset: int, topics: Topics) -> RecordBatch:
        batch = self.read_before(offset)
        if batch is None:
            read = partial(load_before, offset=offset, end_offset=self.segment_end, topics=topics)
            batch = self._take_loaded(await self._read_segments(read))
        else:
            await self._core.readers.call(_nothing)
        if batch is None or batch.end_offset <= self.log_start_offset:
            raise self._not_found(offset - 1)
        return batch

    def offset_at(self, wall_ms: int, done: Callable[[int | StorageError], None]) -> None:
        self._time.look()
        run(self._find(self._time.commit_ms(wall_ms)), done)

    def offset_younger_than(self, age_ms: int, done: Callable[[int | StorageError], None]) -> None:
        run(self._find(self._time.younger_than(age_ms)), done)

    async def _find(self, timestamp_ms: int) -> int:
        """Return the first offset committed at or after a time; the end of the log if there is none."""
        found, end = None, -1
        while found is None and self.segment_end > end:  # records may have moved from the tail to a segment meanwhile
            end = self.segment_end
            found = await self._read_segments(partial(find_time, timestamp_ms=timestamp_ms))
        if found is None:
            later = (batch.offset_at(timestamp_ms) for batch in self._tail if batch.last_ms >= timestamp_ms)
            found = next((offset for offset in later if offset is not None), self.log_end_offset)
        return max(found, self.log_start_offset)

    def fetch(self, offset: int, done: Callable[[Record | StorageError], None]) -> None:
        run(self._fetch(offset), done)

    async def _fetch(self, offset: int) -> Record:
        if self.log_start_offset <= offset < self.high_watermark:
            outcome = await answer_to(partial(self.load, offset))
            if isinstance(outcome, StorageError) and not isinstance(outcome, OffsetNotFoundError):
                raise outcome
            record = outcome.record_at(offset) if isinstance(outcome, RecordBatch) else None
            if record is not None:
                return record
        else:
            await self._core.readers.call(_nothing)
        start, watermark = self.log_start_offset, self.high_watermark
        if not start <= offset < watermark:
            raise self._not_found(offset)
        gap = find_gap(self.gaps, offset)
        is_damaged = gap is not None and gap.reason == CORRUPTION
        raise (OffsetCorruptError if is_damaged else OffsetGapError)(self.name, offset, start, watermark)

    def _not_found(self, offset: int) -> OffsetNotFoundError:
        return OffsetNotFoundError(self.name, offset, self.log_start_offset, self.high_watermark)

    # For Storage.

    @property
    def is_empty(self) -> bool:
        """Whether the log has no records, neither in memory nor on the disk, and no job is running.

        A log that has lost records to damage isn't empty, because only its gaps tell readers which offsets are lost.
        """
        if self.fault is not None or any(gap.reason == CORRUPTION for gap in self.gaps):
            return False
        start = self.log_start_offset
        if self._tail or (start < self.log_end_offset and skip_gaps(self.gaps, start) < self.log_end_offset):
            return False
        writer = self.writer
        is_at_rest = not (self._pending or self.undurable_entry or self._flush or writer.busy)
        if not is_at_rest or len(writer.segments) > 1:
            return False
        return all(not segment.sealed and segment.next_offset == segment.base_offset for segment in writer.segments)

    def change(self, settings: LogSettings) -> None:
        """Use other settings from the next append on; running jobs keep the old ones."""
        if settings.cleanup != self.settings.cleanup:
            for segment in self.writer.segments:
                segment.tidy = False  # compaction and merging of frames each decide this for themselves
        self.settings = self.writer.settings = settings
        self._update_fault()
        self._ceiling.change(needed=settings.durability != Durability.SAFE)
        if self._expiry is not None:
            self._expiry.cancel()
        self._expiry = self._committer.scheduler.call_later(_MIN_WAIT_MS / 1000, self._expire)

    def _expire(self) -> None:
        """Make expired messages unreadable if the retention is short, and start a timer for the next ones.

        Deleting files takes a minute or more: a quiet log writes its newest messages to a segment after some checkpoints,
        the segment is sealed an eighth of the retention later, and the next round of retention deletes it. This delay
        doesn't matter with a retention of days.
        """
        self._expiry = None
        time, retention_ms = self._time, self.settings.retention_ms
        if retention_ms is None or retention_ms > _SHORT_MS or self.log_start_offset == self.log_end_offset:
            return
        if not self._is_expiring:
            expired_ms = time.younger_than(retention_ms)
            run(self._expire_before(expired_ms))
        left_ms = retention_ms - time.age_ms(self.last_ms)
        wait_ms = max(min(roll_age_ms(self.settings), left_ms), _MIN_WAIT_MS)
        self._expiry = self._committer.scheduler.call_later(wait_ms / 1000, self._expire)

    async def _expire_before(self, expired_ms: int) -> None:
        self._is_expiring = True
        try:
            offset = min(await self._find(expired_ms), self.high_watermark)
            if offset > self.log_start_offset and await self._core.deletions.announce([(self.name, offset, AGE)]):
                self.move_start(offset, expired_ms)
        except StorageError:
            pass  # the segments can't be read now; the timer tries again
        finally:
            self._is_expiring = False

    def move_start(self, offset: int, last_ms: int = 0) -> None:
        """Move the log start up to `offset`, so that records below it can't be read any more.

        `last_ms` is a commit time that no remaining record is older than.
        """
        if offset <= self.log_start_offset:
            return
        self.start_ms = max(self.start_ms, last_ms)
        self.log_start_offset = offset
        self._core.deletions.moved_starts += 1
        assert self.log_start_offset <= self.high_watermark <= self.log_end_offset
        self.gaps = pass_gaps(self.gaps, offset)
        self._update_fault()
        self._cache.discard_below(self.log_id, offset)
        self._state_bytes = None

    def remove_segments(self, offset: int) -> list[Segment]:
        """Remove and return the sealed segments that lie completely below `offset`, which the log start has passed."""
        segments = self.writer.segments
        count = 0
        while count + 1 < len(segments) and segments[count + 1].base_offset <= offset:
            count += 1
        gone = segments[:count]
        del segments[:count]
        return gone

    def replace_segment(self, new: Segment) -> None:
        """Use a segment whose file has replaced that of an old one."""
        segments = self.writer.segments
        for index, old in enumerate(segments):
            if old.path == new.path:  # otherwise retention has removed it meanwhile, and will delete the file
                segments[index] = new
        self._cache.discard_below(self.log_id, new.next_offset)

    def encoded_state(self, *, clean: bool) -> bytes:
        """Return the encoded `state` for a checkpoint."""
        if clean:
            return encode_log_state(self.state(clean=True))
        if self._state_bytes is None:
            self._state_bytes = encode_log_state(self.state(clean=False))
        return self._state_bytes

    def state(self, *, clean: bool) -> LogState:
        base, length, end = self._durable
        return LogState(
            self.log_id,
            self.name,
            self.uuid,
            base,
            length,
            end,
            self.log_end_offset if clean else self.recovery_point,
            self.log_start_offset,
            self.epoch,
            0 if clean else self._ceiling.offset,
            self.last_ms,
            self.gaps,
        )


def _nothing() -> None:
    """Do nothing in the pool. An answer from memory waits for this, so that no callback runs during the call."""


def _small_ones(batches: Sequence[RecordBatch]) -> list[RecordBatch]:
    """Return the first batches as long as their offsets are consecutive and they are small together."""
    found: list[RecordBatch] = []
    count = size = 0
    for batch in batches:
        count += batch.count
        size += len(batch.data)
        if count > 2 * _JOINED_BATCHES or size > _JOINED_BYTES or (found and batch.base_offset != found[-1].end_offset):
            break
        found.append(batch)
    return found


def _size(gaps: Sequence[Gap]) -> int:
    return sum(gap.to_offset - gap.from_offset for gap in gaps)
