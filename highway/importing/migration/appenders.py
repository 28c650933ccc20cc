"""Append copied batches to a log of the target. All methods raise StorageError."""

from functools import partial

from highway.errors import StorageError
from highway.storage import Engine, RecordBatch, Storage
from highway.storage.segment.records import SparseBatch
from highway.storage_access.callbacks import called_back, result_of

from .engines import store


class Appender:
    """Appends through the storage interface."""

    def __init__(self, engine: Engine, log: str) -> None:
        self._engine = engine
        self._name = log

    async def append(self, batch: RecordBatch) -> None:
        """Append a batch, and wait if too many are in memory."""
        self._engine.logs[self._name].append_batch(batch)
        if self._engine.is_behind:
            await store(self._engine)

    async def sync(self) -> None:
        """Wait until the appended batches are durable."""
        await store(self._engine)


class _DirectoryAppender(Appender):
    """Bypasses the journal from a log's first hole on. It never switches back, because each switch takes checkpoints.

    It also seals segments by the times of their messages, because retention deletes only whole segments. The engine
    goes by the clock, and would put the messages of months into one segment.
    """

    def __init__(self, storage: Storage, log: str) -> None:
        super().__init__(storage, log)
        self._storage = storage
        self._log = storage.logs[log]
        self._bypasses_journal = False
        self._segment_first_ms: int | None = None  # the time of the first message since this appender last sealed

    async def append(self, batch: RecordBatch) -> None:
        log = self._log
        await self._seal_if_old(batch)
        if not self._bypasses_journal and not isinstance(batch, SparseBatch):
            await super().append(batch)
            return
        if not self._bypasses_journal or batch.base_offset > log.log_end_offset:
            await self.sync()
            # An empty batch records the start of the log, or the gap before `batch`.
            log.append_batch(RecordBatch(batch.base_offset, 0, batch.base_ms, batch.base_ms, b""))
            await self._checkpoint()
            self._bypasses_journal = True
        await self._drain()
        await result_of(partial(log.append_unjournalled, batch))

    async def _seal_if_old(self, batch: RecordBatch) -> None:
        """Start a new segment if the active one would span too much time with `batch`."""
        if self._segment_first_ms is None:
            self._segment_first_ms = batch.base_ms
            return
        # Messages far beyond their retention would otherwise need thousands of segments.
        age_ms = self._storage.time.now_ms() - self._segment_first_ms
        longest_ms = max(self._log.settings.segment_age_ms, age_ms // 8)
        if batch.last_ms - self._segment_first_ms > longest_ms:
            self._segment_first_ms = batch.base_ms
            await self.sync()
            await self._drain()
            await called_back(self._log.drainer.roll)

    async def _drain(self) -> None:
        """Wait until all appended batches are in segments."""
        while self._log.tail.batches or self._log.drainer.is_busy:
            self._log.drain()
            await self._checkpoint()

    async def sync(self) -> None:
        await super().sync()
        if self._bypasses_journal:
            await self._checkpoint()

    async def _checkpoint(self) -> None:
        is_durable = await result_of(self._storage.checkpoint)
        if fault := self._storage.fault or self._log.fault:
            raise fault
        if not is_durable:
            raise StorageError("can't write a checkpoint", "check the disk, and run the command again")


def appender_for(engine: Engine, log: str) -> Appender:
    """Return the appender for one log of the target."""
    return _DirectoryAppender(engine, log) if isinstance(engine, Storage) else Appender(engine, log)
