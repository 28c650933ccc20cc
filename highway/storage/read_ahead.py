"""Read a log for a single pass over many records, in the fastest way that the log offers."""

from collections.abc import Callable
from typing import Protocol, TypeGuard

from highway.errors import StorageError

from .interface import Log
from .segment.records import RecordBatch

BatchesDone = Callable[[list[RecordBatch] | StorageError], None]


class _Scannable(Protocol):
    """A log that offers `scan`, which is faster than `load` for a single pass over many records."""

    def scan(self, offset: int, topics: frozenset[bytes], done: BatchesDone) -> None:
        """Like `Log.load`, but call `done` with one or more batches, which are neither decoded nor cached."""


def _can_scan(log: Log) -> TypeGuard[_Scannable]:
    return hasattr(log, "scan")  # `isinstance` with a protocol would be as slow as a small read


def load_ahead(log: Log, offset: int, topics: frozenset[bytes], done: BatchesDone) -> None:
    """Like `Log.load`, but call `done` with one or more batches."""
    if _can_scan(log):
        log.scan(offset, topics, done)
    else:
        log.load(offset, lambda found: done([found] if isinstance(found, RecordBatch) else found), topics)
